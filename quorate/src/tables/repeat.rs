//! Executes a step of a sole voter twice on the same rows (decision 67).

use quorate_core::StateError;

use super::{TableService, Tables, Tx};
use crate::{
    apply::{Context, differs_in, hash_unordered, name_difference},
    codec,
    machine::Rejected,
};

type Reply<S> = Result<<S as TableService>::Reply, <S as TableService>::Error>;

/// What the first execution has given, or `None` if a call has ended it, as a conflict does.
pub(super) struct Execution<S: TableService>(Option<(Reply<S>, Changes)>);

/// The hashes of the rows and of the timers after a step.
#[derive(Clone, Copy)]
struct Changes {
    rows: u64,
    timers: u64,
}

impl Changes {
    fn of<S: TableService>(tx: &Tx, cx: &Context<Tables<S>>) -> Self {
        Self { rows: tx.summary.hash, timers: cx.timing.hash() }
    }
}

impl<S: TableService> Execution<S> {
    /// Applies an encoded command, and undoes it.
    pub(super) fn undone(
        tx: &mut Tx,
        encoded: &[u8],
        cx: &mut Context<Tables<S>>,
    ) -> Result<Self, StateError> {
        let command = codec::decode(encoded).map_err(|error| Rejected::Misfit(error.to_string()))?;

        let mark = cx.mark(true);
        let result = tx.run(|tx| Err::<(), _>((S::apply(tx, command, cx), Changes::of(tx, cx))));
        cx.reset_to(mark);

        match result {
            Ok(finished) => Ok(Self(finished.err())),
            Err(error) if is_own_result(&error) => Ok(Self(None)),
            Err(error) => Err(error),
        }
    }

    /// Applies `command` through `run`, which undoes it if it differs from this execution.
    pub(super) fn check(
        self,
        run: impl FnOnce(Step<'_, S>) -> Result<Result<S::Reply, Option<S::Error>>, StateError>,
        command: S::Command,
        cx: &mut Context<Tables<S>>,
    ) -> Result<Reply<S>, StateError> {
        // This stands if a call ends only the second execution.
        let mut difference = self.0.is_some().then(|| "the result".to_owned());

        let result = run(Box::new(|tx| {
            let reply = S::apply(tx, command, cx);
            difference = self.difference(&reply, Changes::of(tx, cx));
            if difference.is_some() { Err(None) } else { reply.map_err(Some) }
        }));

        match (result, difference) {
            (Err(error), None) => Err(error),
            (Err(error), Some(_)) if self.0.is_none() || !is_own_result(&error) => Err(error),
            (Ok(Ok(reply)), _) => Ok(Ok(reply)),
            (Ok(Err(Some(error))), _) => Ok(Err(error)),
            (_, part) => Err(Rejected::Misfit(differs_in(&part.unwrap_or_default())).into()),
        }
    }

    fn difference(&self, reply: &Reply<S>, changes: Changes) -> Option<String> {
        let Some((first_reply, first)) = &self.0 else { return Some("the result".into()) };

        // A command that returns an error changes nothing.
        if hash_unordered(reply) != hash_unordered(first_reply) {
            Some(name_difference(reply, first_reply, "the reply"))
        } else if reply.is_ok() && changes.rows != first.rows {
            Some("a row that it writes".into())
        } else {
            (reply.is_ok() && changes.timers != first.timers).then(|| "a timer".into())
        }
    }
}

/// The second execution. It returns `Err(None)` to be undone.
pub(super) type Step<'a, S> =
    Box<dyn FnOnce(&mut Tx) -> Result<<S as TableService>::Reply, Option<<S as TableService>::Error>> + 'a>;

/// Returns whether `error` is a step's result, which every replica has.
fn is_own_result(error: &StateError) -> bool {
    matches!(error.downcast_ref(), Some(Rejected::Encode(_) | Rejected::Declined(_)))
}
