//! A bank ledger with a choice of planted bugs.

use std::{
    collections::BTreeMap,
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use quorate_core::{Entry, Frozen, Index, LogId, Sink, Source, StateError, StateMachine};
use quorate_sim::workload::Random;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Bug {
    FreezeOmitsFees,
    FreezeSharesState,
    FreezeResetsFees,
    WriteFails,
    RestoreMerges,
    RestoreFails,
    RestorePanics,
    UnheardSkipsFees,
    TidyClosesReopenedAccounts,
    TidyNeverEnds,
    FlushFails,
    FlushChargesFees,
    AppliedIsAhead,
    AppliedHasNoTerm,
    AppliedIsBehind,
    AppliedBeforeDurable,
    HashOmitsFees,
    HashIncludesInstance,
    AuditInHashOrder,
    ApplyPanics,
    ClosingIsUnknown,
    UnheardAfterRestoreSkipsFees,
}

/// The replicated state.
#[derive(Clone, Default, PartialEq, Hash, Debug, Serialize, Deserialize)]
pub(super) struct Book {
    pub(super) balances: BTreeMap<String, u64>,
    pub(super) fees: u64,
}

/// The optional parts of `StateMachine` that a ledger implements.
#[derive(Clone, Copy, Default)]
pub(super) struct Features {
    pub(super) hash: bool,
    pub(super) durable: bool,
    pub(super) no_snapshots: bool,
}

pub(super) struct Ledger {
    bug: Option<Bug>,
    features: Features,
    instance: u64,
    book: Arc<Mutex<Book>>,
    /// Closed accounts, which `tidy` forgets.
    closed: Vec<String>,
    /// The last command, and the one before it.
    last: [LogId; 2],
    flushes: u64,
    restored: bool,
    /// What survives a crash, if the ledger is durable.
    disk: (Book, [LogId; 2]),
}

pub(super) fn command(rng: &mut Random) -> String {
    let account = rng.below(6);
    match rng.below(10) {
        0..=4 => format!("deposit {account} {}", rng.between(1, 100)),
        5 | 6 => format!("close {account}"),
        7 => "charge".to_owned(),
        _ => "audit".to_owned(),
    }
}

impl Ledger {
    pub(super) fn new(bug: Option<Bug>, features: Features) -> Self {
        static INSTANCES: AtomicU64 = AtomicU64::new(0);
        let instance = INSTANCES.fetch_add(1, Ordering::Relaxed);
        let last = [LogId::ZERO; 2];
        let disk = (Book::default(), last);
        Self {
            bug,
            features,
            instance,
            book: Arc::default(),
            closed: Vec::new(),
            last,
            flushes: 0,
            restored: false,
            disk,
        }
    }

    pub(super) fn reopen(self) -> Self {
        let (book, last) = self.disk.clone();
        Self { book: Arc::new(Mutex::new(book)), last, closed: Vec::new(), ..self }
    }

    pub(super) fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap()
    }

    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    #[expect(clippy::disallowed_types, reason = "the planted bug")]
    fn audit(&self) -> String {
        let Book { balances, fees } = self.book().clone();
        if self.has(Bug::AuditInHashOrder) {
            return format!("{:?}", balances.into_iter().collect::<std::collections::HashMap<_, _>>());
        }
        format!("total {}", balances.values().sum::<u64>() + fees)
    }
}

impl PartialEq for Ledger {
    fn eq(&self, other: &Self) -> bool {
        *self.book() == *other.book() && self.closed == other.closed
    }
}

impl fmt::Debug for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.book(), f)
    }
}

impl StateMachine for Ledger {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.last = [entry.id, self.last[0]];
        let words: Vec<&str> = std::str::from_utf8(&entry.payload).unwrap().split(' ').collect();
        match words[..] {
            ["deposit", account, amount] => {
                let amount: u64 = amount.parse().unwrap();
                assert!(!self.has(Bug::ApplyPanics) || amount < 90, "amount\x1b too large");
                *self.book().balances.entry(account.to_owned()).or_default() += amount;
            }
            ["close", account] => {
                self.book().balances.remove(account);
                self.closed.push(account.to_owned());
            }
            ["charge"] => self.book().fees += 1,
            _ => return self.audit().into(),
        }
        "ok".into()
    }

    fn apply_unheard(&mut self, entry: &Entry) {
        let skips =
            self.has(Bug::UnheardSkipsFees) || self.has(Bug::UnheardAfterRestoreSkipsFees) && self.restored;
        if entry.payload == "audit" || skips && entry.payload == "charge" {
            self.last = [entry.id, self.last[0]];
        } else {
            self.apply(entry);
        }
    }

    fn apply_error(&self) -> Option<StateError> {
        (self.has(Bug::ClosingIsUnknown) && !self.closed.is_empty()).then(|| "unknown command".into())
    }

    fn applied(&self) -> LogId {
        let [last, previous] = self.disk.1;
        match self.bug {
            Some(Bug::AppliedIsAhead) if last != LogId::ZERO => {
                LogId::new(last.term, Index(last.index.0 + 1))
            }
            Some(Bug::AppliedHasNoTerm) => LogId { index: last.index, ..LogId::ZERO },
            Some(Bug::AppliedIsBehind) => previous,
            _ => last,
        }
    }

    fn flush(&mut self) -> Result<(), StateError> {
        self.flushes += 1;
        if self.has(Bug::FlushFails) && self.flushes > 10 {
            return Err("the disk\nis full".into());
        }
        if self.has(Bug::FlushChargesFees) {
            self.book().fees += 1;
        }
        // Only every third flush is durable, which is allowed.
        if self.features.durable && self.flushes.is_multiple_of(3) {
            let book = self.book().clone();
            self.disk = (book, self.last);
        } else if self.has(Bug::AppliedBeforeDurable) {
            self.disk.1 = self.last;
        }
        Ok(())
    }

    fn is_tidy(&self) -> bool {
        self.closed.is_empty()
    }

    fn tidy(&mut self) {
        if !self.has(Bug::TidyNeverEnds)
            && let Some(account) = self.closed.pop()
            && self.has(Bug::TidyClosesReopenedAccounts)
        {
            self.book().balances.remove(&account);
        }
    }

    fn state_hash(&self) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        match self.bug {
            Some(Bug::HashOmitsFees) => self.book().balances.hash(&mut hasher),
            Some(Bug::HashIncludesInstance) => (&*self.book(), self.instance).hash(&mut hasher),
            _ => self.book().hash(&mut hasher),
        }
        (self.features.hash && self.is_tidy()).then(|| hasher.finish())
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        if self.features.no_snapshots {
            return None;
        }
        let copy = self.book().clone();
        let mut book = Arc::new(Mutex::new(copy));
        match self.bug {
            Some(Bug::FreezeOmitsFees) => book.lock().unwrap().fees = 0,
            Some(Bug::FreezeResetsFees) => self.book().fees = 0,
            Some(Bug::FreezeSharesState) => book = Arc::clone(&self.book),
            _ => {}
        }
        Some(Box::new(FrozenLedger { book, last: self.last, fails: self.has(Bug::WriteFails) }))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        assert!(!self.has(Bug::RestorePanics), "not implemented");
        let mut bytes = [0; 1024];
        let length = state.read(&mut bytes)? - usize::from(self.has(Bug::RestoreFails));
        let (mut book, last): (Book, _) = serde_json::from_slice(&bytes[..length])?;
        if self.has(Bug::RestoreMerges) {
            book.balances = self.book().balances.clone().into_iter().chain(book.balances).collect();
        }
        *self.book() = book;
        (self.last, self.restored) = (last, true);
        self.closed.clear();
        Ok(())
    }
}

struct FrozenLedger {
    book: Arc<Mutex<Book>>,
    last: [LogId; 2],
    fails: bool,
}

impl Frozen for FrozenLedger {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        if self.fails {
            return Err("key must be a string".into());
        }
        out.put(&serde_json::to_vec(&(&*self.book.lock().unwrap(), self.last))?)
    }
}
