//! Two releases of the application, and a node of either.

use quorate::{App, Builder, Error, MemberInfo, Node, NodeId, Stopped};
use quorate_core::{Frozen, Snapshot};
use quorate_runtime_tokio::NodeStatus;
use serde::{Deserialize, Serialize};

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
    fn from(First { founder, deposits }: First) -> Self {
        Self { founder, deposits, migrations: Vec::new(), later: 0 }
    }
}

#[derive(Clone)]
pub(super) enum AnyNode {
    First(Node<First>),
    Second(Node<Second>),
}

/// Evaluates `$body` with the node of either release.
macro_rules! either {
    ($any:expr, $node:ident => $body:expr) => {
        match $any {
            AnyNode::First($node) => $body,
            AnyNode::Second($node) => $body,
        }
    };
}

impl AnyNode {
    /// Starts a node with an initial state that no other slot has.
    pub(super) async fn start(builder: Builder, release: Release, slot: usize) -> Result<Self, Error> {
        let initial = First { founder: slot, deposits: Vec::new() };
        match release {
            Release::First => builder.start(initial).await.map(Self::First),
            Release::Second => builder.start(Second::from(initial)).await.map(Self::Second),
        }
    }

    /// Makes a deposit. The second release makes every third one as a transfer.
    pub(super) async fn deposit(&self, number: u64) -> Result<usize, Error> {
        match self {
            Self::First(node) => node.propose(FirstCommand::Deposit(number)).await,
            Self::Second(node) if number.is_multiple_of(3) => {
                node.propose(SecondCommand::Transfer(number)).await
            }
            Self::Second(node) => node.propose(SecondCommand::Deposit(number)).await,
        }
    }

    pub(super) async fn read(&self) -> Result<Second, Error> {
        match self {
            Self::First(node) => node.read(First::clone).await.map(Second::from),
            Self::Second(node) => node.read(Second::clone).await,
        }
    }

    pub(super) fn id(&self) -> NodeId {
        either!(self, node => node.id())
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        either!(self, node => node.leader())
    }

    pub(super) fn version(&self) -> u32 {
        either!(self, node => node.version())
    }

    pub(super) async fn status(&self) -> Option<NodeStatus> {
        either!(self, node => node.raft().status().await.ok())
    }

    pub(super) async fn freeze(&self) -> Option<(Snapshot, Box<dyn Frozen>)> {
        either!(self, node => node.raft().freeze().await.ok())
    }

    pub(super) async fn members(&self) -> Result<Vec<MemberInfo>, Error> {
        either!(self, node => node.members().await)
    }

    pub(super) async fn remove_member(&self, id: NodeId) -> Result<(), Error> {
        either!(self, node => node.remove_member(id).await)
    }

    pub(super) async fn stopped(&self) -> Stopped {
        either!(self, node => node.stopped().await)
    }

    pub(super) async fn shutdown(&self) {
        either!(self, node => node.shutdown().await);
    }
}
