//! The calls that `Applier` makes on a state machine.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_core::{
    Entry, Frozen, Index, Instant, LogId, Membership, PendingCheckpoint, Source, StateError, StateMachine,
    Store, Term, Token,
    driver::{Action, Applier, ApplyJob, Driver, Error, Input},
};
use quorate_storage_memory::MemoryStore;

use super::cluster::{List, MS, Rng, SECOND, options, store_of};

/// Records its calls. The command `bad` cannot be applied, and `litter` leaves three steps of cleanup.
#[derive(Default)]
struct Recorder {
    calls: Arc<Mutex<Vec<String>>>,
    applied: LogId,
    has_failed: bool,
    litter: u32,
    snapshots: Support,
    has_checkpoints: bool,
}

#[derive(Clone, Copy, PartialEq, Default)]
enum Support {
    #[default]
    None,
    FreezeOnly,
    /// `restore` does nothing.
    Pretended,
    Full,
}

impl Recorder {
    fn note(&self, call: String) {
        self.calls.lock().unwrap().push(call);
    }
}

impl StateMachine for Recorder {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.has_failed = entry.payload == "bad";
        self.litter += if entry.payload == "litter" { 3 } else { 0 };
        self.note(format!("apply {}", entry.id.index));
        entry.payload.clone()
    }

    fn apply_unheard(&mut self, entry: &Entry) {
        self.note(format!("unheard {}", entry.id.index));
    }

    fn apply_error(&self) -> Option<StateError> {
        self.has_failed.then(|| "unknown command".into())
    }

    fn membership(&mut self, id: LogId, _membership: &Membership) {
        self.note(format!("membership {}", id.index));
    }

    fn applied(&self) -> LogId {
        self.applied
    }

    fn checkpoint_data(&self) -> Option<Bytes> {
        self.has_checkpoints.then(Bytes::new)
    }

    fn begin_checkpoint(
        &mut self,
        at: LogId,
        _data: Vec<u8>,
    ) -> Result<Option<PendingCheckpoint>, StateError> {
        let calls = self.calls.clone();
        Ok(Some(Box::new(move || {
            calls.lock().unwrap().push(format!("checkpoint {}", at.index));
            Ok(())
        })))
    }

    fn flush(&mut self) -> Result<(), StateError> {
        self.note("flush".into());
        Ok(())
    }

    fn is_tidy(&self) -> bool {
        self.litter == 0
    }

    fn tidy(&mut self) {
        self.litter -= 1;
        self.note("tidy".into());
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        if self.snapshots == Support::None {
            return None;
        }
        self.note("freeze".into());
        Some(Box::new(List(vec![7])))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        if self.snapshots == Support::Pretended {
            return Ok(());
        }
        if self.snapshots != Support::Full {
            return Err("not written yet".into());
        }
        self.note("restore".into());
        List::default().restore(state)
    }
}

/// A cluster of one node, whose jobs run at once. It takes a snapshot after four entries.
struct Single {
    driver: Driver,
    applier: Applier<Recorder>,
    calls: Arc<Mutex<Vec<String>>>,
    store: MemoryStore,
    now: Instant,
    replies: Vec<(Token, Bytes)>,
    reports: Vec<String>,
    /// If set, apply jobs are collected here instead of being run.
    held: Option<Vec<ApplyJob>>,
}

impl Single {
    fn open(store: &MemoryStore, machine: Recorder) -> Result<Self, Error> {
        let mut store = store.clone();
        let mut options = options(1, Rng(store.commits()).next());
        options.snapshots.entries = 4;
        options.snapshots.keep_entries = 0;

        let calls = machine.calls.clone();
        let (driver, applier) = Driver::open(&options, &mut store, machine, Instant(0))?;
        let mut single = Self {
            driver,
            applier,
            calls,
            store,
            now: Instant(0),
            replies: Vec::new(),
            reports: Vec::new(),
            held: None,
        };
        single.drain();
        Ok(single)
    }

    fn drain(&mut self) {
        while let Some(action) = self.driver.poll(self.now) {
            match action {
                Action::Store(job) => self.driver.step(self.now, job.run(&mut self.store)).unwrap(),
                Action::Snapshot(job) => {
                    self.driver.step(self.now, job.run(&self.store.snapshots())).unwrap();
                }
                Action::Apply(job) => match &mut self.held {
                    Some(held) => held.push(job),
                    None => self.apply(job),
                },
                Action::Warning(warning) => self.reports.push(warning.to_string()),
                Action::Stop(error) => self.reports.push(error.to_string()),
                _ => {}
            }
        }
    }

    fn apply(&mut self, job: ApplyJob) {
        let finished = self.applier.run(job, |token, reply| self.replies.push((token, reply)));
        self.driver.step(self.now, finished).unwrap();
    }

    /// Proposes the commands together, with tokens from 0.
    fn propose(&mut self, commands: &[&str]) {
        for (token, command) in (0..).zip(commands) {
            self.driver.step(self.now, Input::propose(Token(token), command.as_bytes())).unwrap();
        }
        self.drain();
    }

    fn run_for(&mut self, time: u64) {
        let until = self.now.plus(time);
        while let Some(at) = self.driver.deadline().filter(|at| *at <= until) {
            self.now = self.now.max(at);
            self.drain();
        }
    }

    fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }
}

#[test]
fn only_a_command_with_a_proposer_gets_a_reply_and_each_batch_is_flushed() {
    let store = store_of(&[1]);
    let mut node = Single::open(&store, Recorder::default()).unwrap();
    node.propose(&["a", "b"]);
    assert_eq!(node.take_calls(), ["membership 1", "flush", "apply 2", "apply 3", "flush"]);
    assert_eq!(node.replies, [(Token(0), "a".into()), (Token(1), "b".into())]);

    let node = Single::open(&store, Recorder::default()).unwrap();
    assert_eq!(node.take_calls()[..3], ["membership 1", "unheard 2", "unheard 3"]);
    assert_eq!((node.replies.len(), node.applier.applied()), (0, Index(4)));
}

#[test]
fn cleanup_runs_in_steps_until_it_is_done() {
    let mut node = Single::open(&store_of(&[1]), Recorder::default()).unwrap();
    node.propose(&["litter"]);
    node.take_calls();

    node.run_for(MS);
    assert_eq!(node.take_calls(), ["tidy"]);
    node.run_for(SECOND);
    assert_eq!(node.take_calls(), ["tidy", "tidy"]);
}

#[test]
fn an_entry_that_cannot_be_applied_stops_the_node_without_a_reply() {
    let mut node = Single::open(&store_of(&[1]), Recorder::default()).unwrap();
    node.propose(&["a", "bad", "c"]);
    assert_eq!(node.replies, [(Token(0), "a".into())]);
    assert_eq!(node.take_calls()[2..], ["apply 2", "apply 3"]);
    assert_eq!(node.reports, ["the state machine failed: cannot apply entry 3@T1: unknown command"]);

    // A read may have been confirmed before the failure was stepped.
    assert_eq!(node.applier.machine().err().unwrap().to_string(), node.reports[0]);
}

#[test]
fn jobs_out_of_order_stop_the_node_before_they_change_the_state() {
    let mut node = Single::open(&store_of(&[1]), Recorder::default()).unwrap();
    node.take_calls();
    node.held = Some(Vec::new());
    node.propose(&["a"]);
    node.propose(&["b"]);

    node.held.take().unwrap().into_iter().rev().for_each(|job| node.apply(job));
    node.drain();
    assert!(node.take_calls().is_empty());
    assert!(
        node.reports[0].contains("given entry 3 instead of 2; run each `ApplyJob` once"),
        "{:?}",
        node.reports
    );
}

#[test]
fn a_state_machine_without_snapshots_is_reported_once() {
    let mut node = Single::open(&store_of(&[1]), Recorder::default()).unwrap();
    for _ in 0..3 {
        node.propose(&["a"; 5]);
        node.run_for(60 * SECOND);
    }
    assert_eq!(node.reports.len(), 1);
    assert!(node.reports[0].contains("the log will grow without bound"));
}

#[test]
fn a_state_machine_that_cannot_restore_its_snapshots_does_not_start() {
    let machine = Recorder { snapshots: Support::FreezeOnly, ..Recorder::default() };
    let error = Single::open(&store_of(&[1]), machine).err().unwrap().to_string();
    assert!(error.contains("cannot restore them (not written yet); implement or fix `restore`"), "{error}");
}

#[test]
fn a_state_machine_with_its_own_storage_resumes_where_it_was() {
    let store = store_of(&[1]);
    Single::open(&store, Recorder::default()).unwrap().propose(&["a", "b"]);
    let at = |term, index| Recorder { applied: LogId::new(Term(term), Index(index)), ..Recorder::default() };

    for foreign in [at(2, 2), at(1, 9)] {
        let error = Single::open(&store, foreign).err().unwrap().to_string();
        assert!(error.contains("which is not in the log (that ends at 3@T1)"), "{error}");
    }
    assert_eq!(Single::open(&store, at(1, 2)).unwrap().take_calls()[0], "unheard 3");
}

#[test]
fn a_state_machine_with_checkpoints_is_frozen_only_at_one() {
    let store = store_of(&[1]);
    let machine = || Recorder { snapshots: Support::Full, has_checkpoints: true, ..Recorder::default() };
    let mut node = Single::open(&store, machine()).unwrap();
    node.propose(&["a"; 3]);
    node.take_calls();
    node.run_for(SECOND);
    assert_eq!(node.take_calls(), ["checkpoint 4", "freeze"]);

    // Its storage is lost, and the log is compacted.
    assert_eq!(Single::open(&store, machine()).unwrap().take_calls()[..2], ["restore", "flush"]);
}

#[test]
fn a_restore_that_reads_nothing_is_refused_at_any_start() {
    let store = store_of(&[1]);
    let open = |snapshots| Single::open(&store, Recorder { snapshots, ..Recorder::default() });
    let expected = "`restore` returns without reading the snapshot";
    assert!(open(Support::Pretended).err().unwrap().to_string().contains(expected));

    let mut node = open(Support::Full).unwrap();
    node.propose(&["a"; 5]);
    node.run_for(SECOND);
    let error = open(Support::Pretended).err().unwrap().to_string();
    assert!(error.contains("cannot restore the snapshot at") && error.contains(expected), "{error}");
}
