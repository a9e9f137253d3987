//! What the two kinds of state have in common when they execute a step twice (decision 67).

use serde::Serialize;

use super::{
    Context, Typed,
    adapter::{Failure, Target},
};
use crate::{
    format::{fingerprint::difference, hash, printable},
    problem::catch,
};

/// What to do about a step whose two executions differ.
pub(crate) const MAKE_DETERMINISTIC: &str = "`apply` must not depend on the order of a hash map or set, on a \
    `#[serde(skip)]` field, or on a clock or random numbers of its own";

/// Which steps are executed twice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Repeat {
    None,
    /// A few. A difference is only reported, because the peers may not have tried that step.
    Samples,
    /// Those of a sole voter's earlier run. A difference is only reported, because the step may have been shown.
    Replay,
    /// A sole voter is its own second replica, so a difference fails the step.
    All,
}

impl Repeat {
    pub(super) const fn is_for_sole_voter(self) -> bool {
        matches!(self, Self::Replay | Self::All)
    }
}

/// Applies a step in place of [`Adapter::apply`](super::Adapter::apply), and checks it by a second execution.
pub(super) trait Repeater<S: Typed> {
    fn apply(
        &mut self,
        state: &mut Target<S>,
        command: S::Command,
        encoded: &[u8],
        cx: &mut Context<S>,
    ) -> Result<S::Reply, Failure>;
}

/// Hashes a reply or a scheduled command apart from its order. One that cannot be serialized goes nowhere, so all those
/// count as equal.
pub(crate) fn hash_unordered<T: Serialize>(value: &T) -> u64 {
    catch(|| hash::unordered(value)).ok().flatten().unwrap_or(0)
}

/// Names the first part in which two values differ, as in "`jobs[3]` in the state".
pub(crate) fn name_difference<T: Serialize>(a: &T, b: &T, whole: &str) -> String {
    match catch(|| difference(a, b)).unwrap_or_default() {
        path if path.is_empty() => whole.to_owned(),
        path => format!("`{}` in {whole}", printable(path)),
    }
}

/// Says why a step has failed whose two executions differ in `part`.
pub(crate) fn differs_in(part: &str) -> String {
    format!("{part} differs between two executions. {MAKE_DETERMINISTIC}")
}
