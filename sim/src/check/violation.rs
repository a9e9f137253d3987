//! Invariant violations, and the macro that reports them.

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Mutex, PoisonError},
};

use crate::{panic_message, workload::user::text::printable};

/// A violated invariant, with the seed that reproduces it.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, thiserror::Error)]
#[error("seed {seed}: {invariant} violated at {:.6} s: {what}", *at as f64 / 1e6)]
pub struct Violation {
    /// The invariant's id, such as `S1`, `D2` or `liveness`. The crate's README lists them.
    pub invariant: &'static str,
    /// The seed of the run.
    pub seed: u64,
    /// The time of the violation, in µs of virtual time.
    pub at: u64,
    /// A description of what went wrong. Its wording may change between releases.
    pub what: String,
}

/// Interns an invariant id from a schedule file, so that no list of ids can fall behind the checks. Returns
/// `other` for text that is not an id.
pub(crate) fn name_of(name: &str) -> &'static str {
    static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if !(1..=32).contains(&name.len()) || !name.bytes().all(allowed) {
        return "other";
    }
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    let interned = names.get(name).copied().unwrap_or_else(|| String::leak(name.to_owned()));
    names.insert(interned);
    interned
}

/// The result of a check, before the seed and time are attached.
pub(crate) type Verdict = Result<(), Broken>;

/// The id of a violated invariant, and a description.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Broken(pub(crate) &'static str, pub(crate) String);

/// Runs `steps`, and reports a panic as a violation.
pub(crate) fn catching(steps: impl FnOnce() -> Verdict) -> Verdict {
    catch_unwind(AssertUnwindSafe(steps))
        .unwrap_or_else(|panic| Err(Broken("panic", printable(&panic_message(&*panic)))))
}

/// Returns early with the invariant id and a formatted message.
macro_rules! bail {
    ($invariant:literal, $($what:tt)+) => {
        return Err($crate::check::violation::Broken($invariant, format!($($what)+)))
    };
}

/// Like `bail`, unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $invariant:literal, $($what:tt)+) => {
        if !$condition {
            return Err($crate::check::violation::Broken($invariant, format!($($what)+)));
        }
    };
}

pub(crate) use {bail, ensure};
