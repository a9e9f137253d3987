//! The two releases of the bank.

use std::cell::Cell;

use quorate::{App, Builder, Error};
use serde::{Deserialize, Serialize};

use super::{node::AnyNode, till};

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Release {
    #[default]
    First,
    Second,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct First {
    founder: usize,
    deposits: Vec<u64>,
    /// Set by a read, so on one replica only.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub(super) is_corrupt: Cell<bool>,
}

const fn is_unset(flag: &Cell<bool>) -> bool {
    !flag.get()
}

#[derive(Serialize, Deserialize)]
pub(super) enum FirstCommand {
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

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Second {
    /// The slot of the host that supplied the initial state.
    pub(super) founder: usize,
    /// The numbers of all deposits, in order.
    pub(super) deposits: Vec<u64>,
    /// The number of deposits at each migration.
    #[serde(default)]
    pub(super) migrations: Vec<usize>,
    /// The number of deposits since the first migration.
    #[serde(default)]
    pub(super) later: usize,
}

#[derive(Serialize, Deserialize)]
pub(super) enum SecondCommand {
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
pub(super) async fn start(builder: Builder, release: Release, slot: usize) -> Result<AnyNode, Error> {
    let initial = First { founder: slot, deposits: Vec::new(), is_corrupt: false.into() };
    let builder = builder.name(format!("slot {slot}"));
    match release {
        Release::First => builder.start(initial).await.map(AnyNode::new),
        Release::Second => builder.start(Second::from(initial)).await.map(AnyNode::new),
    }
}

/// Makes a deposit. The second release makes every third one as a transfer.
pub(super) async fn deposit(node: &AnyNode, number: u64) -> Result<usize, Error> {
    if let Some(till) = till::of(node) {
        return till.deposit(number).await;
    }
    if node.is::<First>() {
        return node.typed::<First>().propose(FirstCommand::Deposit(number)).await;
    }
    let command = if number.is_multiple_of(3) { SecondCommand::Transfer } else { SecondCommand::Deposit };
    node.typed::<Second>().propose(command(number)).await
}

pub(super) async fn read(node: &AnyNode) -> Result<Second, Error> {
    if let Some(till) = till::of(node) {
        return Ok(Second { founder: 0, deposits: till.deposits().await?, migrations: Vec::new(), later: 0 });
    }
    if node.is::<First>() {
        return node.typed::<First>().read(First::clone).await.map(Second::from);
    }
    node.typed::<Second>().read(Second::clone).await
}
