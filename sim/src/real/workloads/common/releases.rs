//! The two sound releases of the bank.

use std::cell::Cell;

use quorate::{App, Builder, Error};
use serde::{Deserialize, Serialize};

use super::accounts::{Accounts, Downcast, downcast};
use crate::real::{checks::migrations::Statement, harness::supervisor::Release, nodes::node::AnyNode};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct First {
    founder: usize,
    deposits: Vec<u64>,
    /// Set by a read, so on one replica only.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub(crate) is_corrupt: Cell<bool>,
}

const fn is_unset(flag: &Cell<bool>) -> bool {
    !flag.get()
}

#[derive(Serialize, Deserialize)]
pub(crate) enum FirstCommand {
    Deposit(u64),
}

impl App for First {
    type Command = FirstCommand;
    /// The deposit's position.
    type Reply = usize;

    fn apply(&mut self, FirstCommand::Deposit(number): FirstCommand) -> usize {
        self.deposits.push(number);
        self.deposits.len() - 1
    }
}

/// Its fields are those of a [`Statement`].
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Second {
    founder: usize,
    deposits: Vec<u64>,
    #[serde(default)]
    migrations: Vec<usize>,
    #[serde(default)]
    later: usize,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum SecondCommand {
    Deposit(u64),
    /// A deposit that the first release cannot decode.
    Transfer(u64),
}

impl App for Second {
    type Command = SecondCommand;
    type Reply = usize;
    const VERSION: u32 = 2;

    fn apply(
        &mut self,
        (SecondCommand::Deposit(number) | SecondCommand::Transfer(number)): SecondCommand,
    ) -> usize {
        self.later += usize::from(!self.migrations.is_empty());
        self.deposits.push(number);
        self.deposits.len() - 1
    }

    fn migrate(&mut self, _: u32) {
        self.migrations.push(self.deposits.len());
    }

    fn required_version(command: &SecondCommand) -> u32 {
        if matches!(command, SecondCommand::Transfer(_)) { 2 } else { 1 }
    }
}

impl From<First> for Second {
    fn from(First { founder, deposits, .. }: First) -> Self {
        Self { founder, deposits, migrations: Vec::new(), later: 0 }
    }
}

/// Starts a node with an initial state that no other slot has.
pub(crate) async fn start(builder: Builder, release: Release, slot: usize) -> Result<AnyNode, Error> {
    let initial = First { founder: slot, deposits: Vec::new(), is_corrupt: false.into() };
    let builder = builder.name(format!("slot {slot}"));
    match release {
        Release::First => builder.start(initial).await.map(AnyNode::new),
        Release::Second => builder.start(Second::from(initial)).await.map(AnyNode::new),
    }
}

pub(crate) const ALL: &[Downcast] = &[downcast::<First>, downcast::<Second>];

impl Accounts for First {
    fn payment(number: u64) -> FirstCommand {
        FirstCommand::Deposit(number)
    }

    fn position(reply: usize) -> usize {
        reply
    }

    fn deposits(state: &Self) -> Vec<u64> {
        state.deposits.clone()
    }

    fn statement(state: &Self) -> Statement {
        Second::statement(&state.clone().into())
    }
}

impl Accounts for Second {
    /// Every third deposit is a transfer.
    fn payment(number: u64) -> SecondCommand {
        if number.is_multiple_of(3) {
            SecondCommand::Transfer(number)
        } else {
            SecondCommand::Deposit(number)
        }
    }

    fn position(reply: usize) -> usize {
        reply
    }

    fn deposits(state: &Self) -> Vec<u64> {
        state.deposits.clone()
    }

    fn statement(state: &Self) -> Statement {
        let Self { founder, deposits, migrations, later } = state.clone();
        Statement { founder, deposits, migrations, later }
    }
}
