//! Turns a serde type into a replicated state machine: encoding, snapshots and state hashes.

pub(crate) mod batch;
mod codec;
mod hash;
mod machine;

use serde::{Serialize, de::DeserializeOwned};

pub use codec::{CodecError, decode, encode};
pub use machine::Machine;

/// A replicated state and the commands that change it.
///
/// The encoding of commands and replies, snapshots and divergence checks all come from serde.
///
/// ```
/// use std::collections::BTreeMap;
///
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Bank(BTreeMap<String, u64>);
///
/// #[derive(Serialize, Deserialize)]
/// struct Deposit(String, u64);
///
/// impl quorate::App for Bank {
///     type Command = Deposit;
///     type Reply = u64;
///
///     fn apply(&mut self, Deposit(account, amount): Deposit) -> u64 {
///         let balance = self.0.entry(account).or_default();
///         *balance = balance.saturating_add(amount);
///         *balance
///     }
/// }
/// ```
///
/// # Determinism
///
/// Every replica applies the same commands and must reach the same state and replies. [`apply`](App::apply)
/// must not depend on a clock, randomness, files, the environment or the iteration order of a `HashMap`: put
/// such inputs in the command. Every node must start from the same initial state, and everything that `apply`
/// reads must be serialized, because restoring a snapshot resets `#[serde(skip)]` fields.
///
/// # Changing the types
///
/// Data is stored with field and variant names, so you can reorder fields and variants but not rename them.
/// Give each new field `#[serde(default)]`, so that existing commands and snapshots still decode.
///
/// Upgrade every node before you propose a command that uses a new variant or field:
///
/// - A replica that cannot decode a command, for example because of an unknown variant, stops at that entry.
///   It continues from there once it is upgraded.
/// - A replica **ignores unknown fields**. It applies the command as if the field were absent and diverges
///   from the upgraded replicas, which only a state hash comparison reveals. Likewise, it drops the unknown
///   fields of a snapshot. Put `#[serde(deny_unknown_fields)]` on a type to stop the replica instead.
///
/// # Unsupported values
///
/// - MessagePack cannot distinguish `Some(None)` or `Some(())` from `None`, so encoding them fails. Use an
///   enum or a `bool`.
/// - serde cannot decode a 128-bit integer inside a flattened field, or inside an untagged or internally
///   tagged enum. Elsewhere they work.
///
/// # Large states
///
/// Two operations take time proportional to the state, and commands and reads wait for both:
///
/// - Each snapshot starts with a `clone`, which lives until another thread has serialized it. To make it
///   cheap, keep large values in an `Arc` (with serde's `rc` feature) and change them with `Arc::make_mut`,
///   or use persistent collections.
/// - Each divergence check hashes the whole state. Override [`state_hash`](App::state_hash) to maintain a
///   hash incrementally or to disable the check.
pub trait App: Clone + Serialize + DeserializeOwned + Send + 'static {
    /// A request to change the state.
    type Command: Serialize + DeserializeOwned;
    /// The result that the proposer of a command receives.
    type Reply: Serialize + DeserializeOwned;

    /// Applies one command. Report an invalid command in the reply: a panic stops every replica.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Returns a hash that replicas compare to detect divergence, or `None` to skip the comparison.
    ///
    /// The default hashes the serialized state, with the same result on every platform and Rust release.
    ///
    /// - Order counts in tuples, arrays, slices, `Vec`, `VecDeque` and `LinkedList`. It is ignored in maps,
    ///   sets and all other collections.
    /// - A struct field that is zero, `false`, `None`, empty, or a struct or tuple of such values is ignored.
    ///   Adding one therefore raises no alarm during a rolling upgrade. A field with any other default, such
    ///   as an enum variant, needs `#[serde(skip_serializing_if)]` for the same effect.
    fn state_hash(&self) -> Option<u64> {
        hash::of(self).ok()
    }

    /// Returns whether every command takes at most a few tens of microseconds and never blocks.
    ///
    /// If so, small commands are applied on the task that also sends heartbeats, which saves waking a thread.
    /// The default is `false`.
    fn is_brief(&self) -> bool {
        false
    }
}
