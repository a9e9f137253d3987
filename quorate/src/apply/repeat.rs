//! What the two kinds of state have in common when they execute a step twice (decision 67).

use serde::Serialize;

use super::{
    adapter::{Failure, Target},
    context::Context,
    replicate::Typed,
};
use crate::{
    codec::{fingerprint::difference, hash, printable},
    problem::catch,
};

/// What to do about a step whose two executions differ.
pub(crate) const MAKE_DETERMINISTIC: &str = "`apply` must not depend on the order of a hash map or set, on a \
    `#[serde(skip)]` field, or on a clock or random numbers of its own";

/// Applies a step in place of [`Adapter::apply`](crate::apply::Adapter::apply), and checks it by a second execution.
pub(crate) trait Repeater<S: Typed> {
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
