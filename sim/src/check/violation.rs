//! Invariant violations, and the macro that reports them.

use std::fmt;

/// A violated invariant, with the seed that reproduces it.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize)]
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

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { invariant, seed, at, what } = self;
        write!(f, "seed {seed}: {invariant} violated at {:.6} s: {what}", *at as f64 / 1e6)
    }
}

impl std::error::Error for Violation {}

/// The invariant ids that a schedule file may name.
const NAMES: &[&str] = &[
    "S1", "S2", "S3", "S4", "S5", "S6", "S7", "S8", "S9", "M1", "M2", "M3", "M4", "M5", "P1", "P2", "P3",
    "R1", "R2", "X1", "D1", "D2", "D3", "D4", "D5", "D6", "T1", "B1", "liveness", "contract", "refused",
    "transfer", "wire", "panic", "coverage", "spec", "history", "user", "kv", "lock", "lease", "watch",
];

/// Returns the static id equal to `name`, or `other` if this release does not know it.
pub(crate) fn name_of(name: &str) -> &'static str {
    NAMES.iter().find(|known| **known == name).copied().unwrap_or("other")
}

/// The result of a check, before the seed and time are attached.
pub(crate) type Verdict = Result<(), Broken>;

/// The id of a violated invariant, and a description.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Broken(pub(crate) &'static str, pub(crate) String);

/// Returns early with the invariant id and a formatted message unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $invariant:literal, $($what:tt)+) => {
        if !$condition {
            return Err($crate::check::violation::Broken($invariant, format!($($what)+)));
        }
    };
}

pub(crate) use ensure;
