//! The application of the `rollback` workload: a bank that credits each deposit, and its faulty releases.

use std::{cell::Cell, mem::take, panic::resume_unwind};

use quorate::{App, Builder, Error, Node};
use serde::{Deserialize, Serialize};

use super::node::{AnyNode, Call};

/// What the sound release credits for a deposit.
pub(super) const CREDIT: u64 = 100;

/// What is wrong with a release.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Defect {
    /// It credits less, without a new version.
    ChangedApply,
    /// Its state has no credits.
    LostField,
    /// It proposes a new command, without a new version.
    UnknownCommand,
    /// It has a new version, whose migration fails on most states.
    FailingMigration,
    /// It overwrites credits in memory.
    CorruptMemory,
}

impl Defect {
    pub(super) const ALL: [Self; 5] = [
        Self::ChangedApply,
        Self::LostField,
        Self::UnknownCommand,
        Self::FailingMigration,
        Self::CorruptMemory,
    ];
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Till<const AMOUNT: u64, const VERSION: u32> {
    deposits: Vec<u64>,
    /// One per deposit.
    credits: Vec<Cell<u64>>,
}

type Sound = Till<CREDIT, 1>;
type Stingy = Till<90, 1>;
type Migrating = Till<CREDIT, 2>;

#[derive(Serialize, Deserialize)]
enum Payment {
    Deposit(u64),
}

impl<const AMOUNT: u64, const VERSION: u32> Till<AMOUNT, VERSION> {
    fn pay(&mut self, number: u64, amount: u64) -> usize {
        self.deposits.push(number);
        self.credits.push(amount.into());
        self.deposits.len() - 1
    }
}

impl<const AMOUNT: u64, const VERSION: u32> App for Till<AMOUNT, VERSION> {
    type Command = Payment;
    /// The deposit's position.
    type Reply = usize;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, Payment::Deposit(number): Payment) -> usize {
        self.pay(number, AMOUNT)
    }

    fn migrate(&mut self, _: u32) {
        let credits = take(&mut self.credits);
        if !credits.len().is_multiple_of(4) {
            // Unlike `panic!`, this prints nothing.
            resume_unwind(Box::new("the migration has lost the credits"));
        }
        self.credits = credits;
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Forgetful {
    deposits: Vec<u64>,
}

impl App for Forgetful {
    type Command = Payment;
    type Reply = usize;

    fn apply(&mut self, Payment::Deposit(number): Payment) -> usize {
        self.deposits.push(number);
        self.deposits.len() - 1
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
struct Generous(Sound);

#[derive(Serialize, Deserialize)]
enum GenerousPayment {
    Deposit(u64),
    Bonus(u64),
}

impl App for Generous {
    type Command = GenerousPayment;
    type Reply = usize;

    fn apply(&mut self, payment: GenerousPayment) -> usize {
        match payment {
            GenerousPayment::Deposit(number) => self.0.pay(number, CREDIT),
            GenerousPayment::Bonus(number) => self.0.pay(number, 2 * CREDIT),
        }
    }
}

/// What the releases have in common.
trait Books: App<Command: Send, Reply = usize> {
    fn payment(number: u64) -> Self::Command;
    fn deposits(&self) -> &[u64];
    fn credits(&self) -> &[Cell<u64>];
}

impl<const AMOUNT: u64, const VERSION: u32> Books for Till<AMOUNT, VERSION> {
    fn payment(number: u64) -> Payment {
        Payment::Deposit(number)
    }

    fn deposits(&self) -> &[u64] {
        &self.deposits
    }

    fn credits(&self) -> &[Cell<u64>] {
        &self.credits
    }
}

impl Books for Forgetful {
    fn payment(number: u64) -> Payment {
        Payment::Deposit(number)
    }

    fn deposits(&self) -> &[u64] {
        &self.deposits
    }

    fn credits(&self) -> &[Cell<u64>] {
        &[]
    }
}

impl Books for Generous {
    fn payment(number: u64) -> GenerousPayment {
        if number.is_multiple_of(3) {
            GenerousPayment::Bonus(number)
        } else {
            GenerousPayment::Deposit(number)
        }
    }

    fn deposits(&self) -> &[u64] {
        self.0.deposits()
    }

    fn credits(&self) -> &[Cell<u64>] {
        self.0.credits()
    }
}

/// A node of any release.
pub(super) trait TillNode: Sync {
    fn deposit(&self, number: u64) -> Call<'_, Result<usize, Error>>;
    fn deposits(&self) -> Call<'_, Result<Vec<u64>, Error>>;
    fn credits(&self) -> Call<'_, Option<Vec<u64>>>;
    /// Returns whether the node would write a backup of its current state.
    fn is_confirmed(&self) -> Call<'_, bool>;
    /// Overwrites one credit with `value`.
    fn corrupt(&self, value: u64) -> Call<'_, ()>;
}

impl<S: Books> TillNode for Node<S> {
    fn deposit(&self, number: u64) -> Call<'_, Result<usize, Error>> {
        Box::pin(self.propose(S::payment(number)))
    }

    fn deposits(&self) -> Call<'_, Result<Vec<u64>, Error>> {
        Box::pin(self.read(|books| books.deposits().to_vec()))
    }

    fn credits(&self) -> Call<'_, Option<Vec<u64>>> {
        Box::pin(async { self.read(|books| books.credits().iter().map(Cell::get).collect()).await.ok() })
    }

    fn is_confirmed(&self) -> Call<'_, bool> {
        Box::pin(async {
            let Ok((frozen_at, _)) = self.raft().freeze().await else { return false };
            self.raft().approve_backup(frozen_at.last.index).await.is_ok()
        })
    }

    fn corrupt(&self, value: u64) -> Call<'_, ()> {
        let overwrite = move |books: &S| {
            let position = value.checked_rem(books.credits().len() as u64);
            position.inspect(|position| books.credits()[*position as usize].set(value));
        };
        Box::pin(async move { drop(self.read_stale(overwrite).await) })
    }
}

/// Starts the release that has `defect`, or the sound one.
pub(super) async fn start(builder: Builder, defect: Option<Defect>) -> Result<AnyNode, Error> {
    match defect {
        None | Some(Defect::CorruptMemory) => builder.start(Sound::default()).await.map(AnyNode::new),
        Some(Defect::ChangedApply) => builder.start(Stingy::default()).await.map(AnyNode::new),
        Some(Defect::LostField) => builder.start(Forgetful::default()).await.map(AnyNode::new),
        Some(Defect::UnknownCommand) => builder.start(Generous::default()).await.map(AnyNode::new),
        Some(Defect::FailingMigration) => builder.start(Migrating::default()).await.map(AnyNode::new),
    }
}

/// Returns `None` if the node runs another application.
pub(super) fn of(node: &AnyNode) -> Option<&dyn TillNode> {
    fn with<S: Books>(node: &AnyNode) -> Option<&dyn TillNode> {
        node.is::<S>().then(|| node.typed::<S>() as &dyn TillNode)
    }

    let releases = [with::<Sound>, with::<Stingy>, with::<Forgetful>, with::<Generous>, with::<Migrating>];
    releases.into_iter().find_map(|with| with(node))
}
