//! What the bank's clients need of an application, and of its nodes.

use quorate::{Error, Node, Replicate, Typed};

use crate::real::{
    checks::migrations::Statement,
    nodes::node::{AnyNode, Call},
};

/// What a sound release credits for a deposit.
pub(crate) const CREDIT: u64 = 100;

/// An application that the bank can run.
pub(crate) trait Accounts: Typed + Replicate<Command: Send, Reply: Send> {
    fn payment(number: u64) -> Self::Command;
    fn position(reply: Self::Reply) -> usize;
    fn deposits(state: &Self::State) -> Vec<u64>;

    /// Returns what each deposit was credited with, if the application keeps that.
    fn credits(_state: &Self::State) -> Vec<u64> {
        Vec::new()
    }

    fn statement(state: &Self::State) -> Statement {
        Statement { deposits: Self::deposits(state), ..Statement::default() }
    }

    /// Overwrites one credit with `value`, if the state allows that.
    fn corrupt(_state: &Self::State, _value: u64) {}
}

/// A node of any such application.
pub(crate) trait BankNode: Sync {
    fn deposit(&self, number: u64) -> Call<'_, Result<usize, Error>>;
    fn statement(&self) -> Call<'_, Result<Statement, Error>>;
    fn credits(&self) -> Call<'_, Option<Vec<u64>>>;
    /// Returns whether the node would write a backup of its current state.
    fn is_confirmed(&self) -> Call<'_, bool>;
    /// Tries to take a snapshot.
    fn snapshot(&self) -> Call<'_, ()>;
    /// Overwrites one credit with `value`.
    fn corrupt(&self, value: u64) -> Call<'_, ()>;
    fn keep_state_for_rollback(&self) -> Call<'_, Result<(), Error>>;
}

impl<S: Accounts> BankNode for Node<S> {
    fn deposit(&self, number: u64) -> Call<'_, Result<usize, Error>> {
        Box::pin(async move { self.propose(S::payment(number)).await.map(S::position) })
    }

    fn statement(&self) -> Call<'_, Result<Statement, Error>> {
        Box::pin(self.read(S::statement))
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

/// Returns `None` if the node runs another application.
pub(crate) type Downcast = fn(&AnyNode) -> Option<&dyn BankNode>;

pub(crate) fn downcast<S: Accounts>(node: &AnyNode) -> Option<&dyn BankNode> {
    node.is::<S>().then(|| node.typed::<S>() as &dyn BankNode)
}
