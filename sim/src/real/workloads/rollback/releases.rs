//! The application of the `rollback` workload: a bank that credits each deposit, and its faulty releases.

use std::{cell::Cell, mem::take, panic::resume_unwind};

use quorate::{App, Builder, Error};
use serde::{Deserialize, Serialize};

use super::panicking;
use crate::real::{
    nodes::node::AnyNode,
    workloads::common::accounts::{Accounts, CREDIT, Downcast, downcast},
};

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

    /// Returns whether the run uses the releases of [`panicking`].
    pub(super) const fn panics(self) -> bool {
        matches!(self, Self::Panics | Self::PanicsByChance | Self::PanicsInBoth)
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Credited<const AMOUNT: u64, const VERSION: u32> {
    deposits: Vec<u64>,
    /// One per deposit.
    credits: Vec<Cell<u64>>,
}

type Sound = Credited<CREDIT, 1>;
type Stingy = Credited<90, 1>;
type Migrating = Credited<CREDIT, 2>;

#[derive(Serialize, Deserialize)]
enum Payment {
    Deposit(u64),
}

impl<const AMOUNT: u64, const VERSION: u32> Credited<AMOUNT, VERSION> {
    fn pay(&mut self, number: u64, amount: u64) -> usize {
        self.deposits.push(number);
        self.credits.push(amount.into());
        self.deposits.len() - 1
    }
}

impl<const AMOUNT: u64, const VERSION: u32> App for Credited<AMOUNT, VERSION> {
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

impl<const AMOUNT: u64, const VERSION: u32> Accounts for Credited<AMOUNT, VERSION> {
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

impl Accounts for Forgetful {
    fn payment(number: u64) -> Payment {
        Payment::Deposit(number)
    }

    fn position(reply: usize) -> usize {
        reply
    }

    fn deposits(state: &Self) -> Vec<u64> {
        state.deposits.clone()
    }
}

impl Accounts for Generous {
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

pub(super) const ALL: &[Downcast] = &[
    downcast::<Sound>,
    downcast::<Stingy>,
    downcast::<Forgetful>,
    downcast::<Generous>,
    downcast::<Migrating>,
];

/// Starts the faulty release, or the sound one.
pub(super) async fn start(
    builder: Builder,
    defect: Defect,
    has_tables: bool,
    is_faulty: bool,
) -> Result<AnyNode, Error> {
    match defect {
        _ if defect.panics() => panicking::start(builder, has_tables, is_faulty).await,
        Defect::ChangedApply if is_faulty => builder.start(Stingy::default()).await.map(AnyNode::new),
        Defect::LostField if is_faulty => builder.start(Forgetful::default()).await.map(AnyNode::new),
        Defect::UnknownCommand if is_faulty => builder.start(Generous::default()).await.map(AnyNode::new),
        Defect::FailingMigration if is_faulty => builder.start(Migrating::default()).await.map(AnyNode::new),
        _ => builder.start(Sound::default()).await.map(AnyNode::new),
    }
}
