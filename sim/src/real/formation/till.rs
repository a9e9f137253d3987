//! The application of the `rollback` workload: a bank that credits each deposit, and its faulty releases.

use std::{cell::Cell, mem::take, panic::resume_unwind};

use quorate::{App, Builder, Error, Node, Replicate, Typed};
use serde::{Deserialize, Serialize};

use super::{
    brittle,
    careless::Careless,
    hosts::Running,
    node::{AnyNode, Call},
    rollback::BadRelease,
};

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
    /// It panics halfway through some deposits and timers.
    Panics,
    /// The same, but not on every replica or in every replay. Only one host gets it.
    PanicsByChance,
    /// Both releases panic alike, and are deployed in turn.
    PanicsInBoth,
}

impl Defect {
    pub(super) const ALL: [Self; 10] = [
        Self::ChangedApply,
        Self::ChangedApply,
        Self::LostField,
        Self::UnknownCommand,
        Self::FailingMigration,
        Self::CorruptMemory,
        Self::Panics,
        Self::Panics,
        Self::PanicsByChance,
        Self::PanicsInBoth,
    ];

    /// Returns whether the run uses the [brittle] till.
    pub(super) const fn panics(self) -> bool {
        matches!(self, Self::Panics | Self::PanicsByChance | Self::PanicsInBoth)
    }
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
pub(super) trait Books: Typed + Replicate<Command: Send, Reply: Send> {
    fn payment(number: u64) -> Self::Command;
    fn position(reply: Self::Reply) -> usize;
    fn deposits(state: &Self::State) -> Vec<u64>;
    fn credits(state: &Self::State) -> Vec<u64>;

    /// Overwrites one credit with `value`, if the state allows that.
    fn corrupt(_state: &Self::State, _value: u64) {}
}

impl<const AMOUNT: u64, const VERSION: u32> Books for Till<AMOUNT, VERSION> {
    fn payment(number: u64) -> Payment {
        Payment::Deposit(number)
    }

    fn position(reply: usize) -> usize {
        reply
    }

    fn deposits(state: &Self) -> Vec<u64> {
        state.deposits.clone()
    }

    fn credits(state: &Self) -> Vec<u64> {
        state.credits.iter().map(Cell::get).collect()
    }

    fn corrupt(state: &Self, value: u64) {
        let position = value.checked_rem(state.credits.len() as u64);
        position.inspect(|position| state.credits[*position as usize].set(value));
    }
}

impl Books for Forgetful {
    fn payment(number: u64) -> Payment {
        Payment::Deposit(number)
    }

    fn position(reply: usize) -> usize {
        reply
    }

    fn deposits(state: &Self) -> Vec<u64> {
        state.deposits.clone()
    }

    fn credits(_: &Self) -> Vec<u64> {
        Vec::new()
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

    fn position(reply: usize) -> usize {
        reply
    }

    fn deposits(state: &Self) -> Vec<u64> {
        Sound::deposits(&state.0)
    }

    fn credits(state: &Self) -> Vec<u64> {
        Sound::credits(&state.0)
    }
}

/// A node of any release.
pub(super) trait TillNode: Sync {
    fn deposit(&self, number: u64) -> Call<'_, Result<usize, Error>>;
    fn deposits(&self) -> Call<'_, Result<Vec<u64>, Error>>;
    fn credits(&self) -> Call<'_, Option<Vec<u64>>>;
    /// Returns whether the node would write a backup of its current state.
    fn is_confirmed(&self) -> Call<'_, bool>;
    /// Tries to take a snapshot.
    fn snapshot(&self) -> Call<'_, ()>;
    /// Overwrites one credit with `value`.
    fn corrupt(&self, value: u64) -> Call<'_, ()>;
    fn keep_state_for_rollback(&self) -> Call<'_, Result<(), Error>>;
}

impl<S: Books> TillNode for Node<S> {
    fn deposit(&self, number: u64) -> Call<'_, Result<usize, Error>> {
        Box::pin(async move { self.propose(S::payment(number)).await.map(S::position) })
    }

    fn deposits(&self) -> Call<'_, Result<Vec<u64>, Error>> {
        Box::pin(self.read(S::deposits))
    }

    fn credits(&self) -> Call<'_, Option<Vec<u64>>> {
        Box::pin(async { self.read(S::credits).await.ok() })
    }

    fn is_confirmed(&self) -> Call<'_, bool> {
        Box::pin(async {
            let Ok((frozen_at, _)) = self.raft().freeze().await else { return false };
            self.raft().approve_backup(frozen_at.last.index).await.is_ok()
        })
    }

    fn snapshot(&self) -> Call<'_, ()> {
        Box::pin(async {
            let _may_be_refused = self.raft().snapshot().await;
        })
    }

    fn keep_state_for_rollback(&self) -> Call<'_, Result<(), Error>> {
        Box::pin(self.keep_state_for_rollback(self.id()))
    }

    fn corrupt(&self, value: u64) -> Call<'_, ()> {
        Box::pin(async move { drop(self.read_stale(move |state| S::corrupt(state, value)).await) })
    }
}

/// Starts the faulty release, or the sound one.
pub(super) async fn start(builder: Builder, bad: BadRelease, is_faulty: bool) -> Result<AnyNode, Error> {
    match bad.defect {
        defect if defect.panics() => brittle::start(builder, bad.has_tables, is_faulty).await,
        Defect::ChangedApply if is_faulty => builder.start(Stingy::default()).await.map(AnyNode::new),
        Defect::LostField if is_faulty => builder.start(Forgetful::default()).await.map(AnyNode::new),
        Defect::UnknownCommand if is_faulty => builder.start(Generous::default()).await.map(AnyNode::new),
        Defect::FailingMigration if is_faulty => builder.start(Migrating::default()).await.map(AnyNode::new),
        _ => builder.start(Sound::default()).await.map(AnyNode::new),
    }
}

/// Returns `None` if the node runs another application.
pub(super) fn of(node: &AnyNode) -> Option<&dyn TillNode> {
    let releases = [
        till_with::<Sound>,
        till_with::<Stingy>,
        till_with::<Forgetful>,
        till_with::<Generous>,
        till_with::<Migrating>,
        till_with::<Careless>,
    ];
    releases.into_iter().find_map(|with| with(node)).or_else(|| brittle::of(node))
}

pub(super) fn in_node(running: &Running) -> &dyn TillNode {
    of(&running.node).expect("this workload runs a till")
}

pub(super) fn till_with<S: Books>(node: &AnyNode) -> Option<&dyn TillNode> {
    node.is::<S>().then(|| node.typed::<S>() as &dyn TillNode)
}
