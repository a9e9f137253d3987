//! [`App`]: a replicated state that needs no time, timers or events.

use serde::{Serialize, de::DeserializeOwned};

use crate::codec::hash;

/// A replicated state and the commands that change it. If they need time, timers or events, implement
/// [`Service`](crate::service::Service) instead; the [front page](crate#which-trait) compares all five traits.
///
/// The rules on this page apply to both. The encoding of commands and replies, snapshots and divergence checks all come
/// from serde.
///
/// ```
/// use std::collections::BTreeMap;
///
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Bank {
///     balances: BTreeMap<String, u64>,
/// }
///
/// #[derive(Serialize, Deserialize)]
/// enum Command {
///     Deposit(String, u64),
/// }
///
/// impl quorate::App for Bank {
///     type Command = Command;
///     type Reply = u64;
///
///     fn apply(&mut self, Command::Deposit(account, amount): Command) -> u64 {
///         let balance = self.balances.entry(account).or_default();
///         *balance = balance.saturating_add(amount);
///         *balance
///     }
/// }
/// ```
///
/// A struct with named fields and an enum of commands leave room for [upgrades](#upgrades).
///
/// # Determinism
///
/// Every replica applies the same commands and must reach the same state and replies. [`apply`](App::apply)
/// must not depend on a clock, randomness, files, the environment or the iteration order of a `HashMap`: take
/// such inputs from the command, or from a service's [`Context`](crate::service::Context).
///
/// Everything that `apply` reads must be serialized, because `#[serde(skip)]` fields are reset whenever the state is
/// decoded.
///
/// The replicas compare [hashes](App::state_hash) of their states: once per [election timeout](crate::Builder::election_timeout)
/// while commands arrive, and once in ten otherwise. A state on which a majority agrees is *confirmed*, and nothing changes
/// it later. Only a confirmed state becomes a snapshot or a backup.
///
/// | If | Then |
/// | --- | --- |
/// | A node's state is not the confirmed one | A sole voter stops. Any other node saves its state as `diverged-at-INDEX.backup` in its directory, and serves nothing until it has applied its log again or fetched a peer's state. If that happens again within 600 election timeouts (ten minutes by default), it stops with [`Stopped::Diverged`](crate::Stopped::Diverged) |
/// | No majority agrees | The state is *disputed*. Commands and reads fail with [`Error::Unavailable`](crate::Error::Unavailable) until one does, or you call [`Node::keep_state`](crate::Node::keep_state) |
///
/// Until the next comparison, a node with a wrong state gives wrong answers.
///
/// A sole voter has no peer, so it **applies each command twice**: also to a copy that it decodes from its state, or on
/// the same rows of its tables. If the results differ, the command fails as if it had panicked, and the error names the
/// field. With a state in memory, the members of a larger cluster try a few commands in this way, and report a difference
/// in their [status](crate::Status::problems).
///
/// A node decodes at most 250 kB a second for this, and goes on with the last copy meanwhile. It cannot undo a difference
/// that it finds then. It reports that, keeps the state that clients have seen, and decodes a copy for every command in the
/// next ten minutes. A state of more than 4 MiB gets no copy, so try your commands on a small one, or in the simulator.
///
/// Events are not compared, nor is the order within a reply or a scheduled command. Two executions can also agree by
/// chance, as when `apply` reads the system's clock in seconds. The next start then fails, because its replay does not
/// reproduce the state.
///
/// # Panics
///
/// A command that panics changes nothing on any replica. Its caller gets [`Error::Panicked`](crate::Error::Panicked), and
/// all other commands go on after a short pause. The log and the [status](crate::Status::problems) name the command's
/// variant and the panic's location.
///
/// A timer that panics is kept. It is tried again after 1 s, and then after pauses that double up to 5 minutes. The status
/// shows it until it succeeds or is cancelled.
///
/// The fix needs no new version if it only changes what happens instead of the panic. It never applies a command that has
/// failed. Once one node has the fix, its result counts. At each such command, the other nodes stop serving until they have
/// fetched its state, and they need it to be running for that. So give the fix to all nodes soon, and do not roll it back.
///
/// A state in memory is undone by applying the earlier commands again. They must not depend on anything that a panic can
/// break, such as a mutex in a `static`.
///
/// That mistake stops the node, and so does an abort, a stack overflow, or a panic with `panic = "abort"`. An endless loop
/// blocks it. To go on without a corrected release:
///
/// 1. Find the step. The node's error or status names it. If the process has ended twice, the log of the next start does.
/// 2. Run `quorate cluster skip` with the step exactly as the message gives it, such as `1234` or `1234.0`, and restart the
///    nodes. If they do not run, start them once with the variable `QUORATE_SKIP=1234` instead.
///
/// That entry's commands, or that one step, then fail without running, and such a timer is dropped. A node skips only
/// a step at which it has died or hung, and a running member that has applied it still prevails.
///
/// # Upgrades
///
/// A node rebuilds its state from the log at every start, and runs beside older nodes during a rolling upgrade. A
/// new release must therefore **behave like the previous one until [`migrate`](App::migrate) turns the change on**.
///
/// This second release of the bank above charges a fee and adds a command:
///
/// ```
/// # use std::collections::BTreeMap;
/// # use serde::{Deserialize, Serialize};
/// # mod first {
/// #     use super::*;
/// #     #[derive(Clone, Default, Serialize, Deserialize)]
/// #     pub struct Bank { balances: BTreeMap<String, u64> }
/// #     #[derive(Serialize, Deserialize)]
/// #     pub enum Command { Deposit(String, u64) }
/// #     impl quorate::App for Bank {
/// #         type Command = Command;
/// #         type Reply = u64;
/// #         fn apply(&mut self, Command::Deposit(account, amount): Command) -> u64 {
/// #             let balance = self.balances.entry(account).or_default();
/// #             *balance += amount;
/// #             *balance
/// #         }
/// #     }
/// # }
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Bank {
///     balances: BTreeMap<String, u64>,
///     /// New. While it is 0, deposits work as in version 1.
///     #[serde(default)]
///     fee: u64,
/// }
///
/// #[derive(Serialize, Deserialize)]
/// enum Command {
///     Deposit(String, u64),
///     /// New.
///     Close(String),
/// }
///
/// impl quorate::App for Bank {
///     type Command = Command;
///     type Reply = u64;
///     const VERSION: u32 = 2;
///
///     fn migrate(&mut self, version: u32) {
///         if version == 2 {
///             self.fee = 1;
///         }
///     }
///
///     fn required_version(command: &Command) -> u32 {
///         match command {
///             Command::Deposit(..) => 1,
///             Command::Close(_) => 2,
///         }
///     }
///
///     fn apply(&mut self, command: Command) -> u64 {
///         match command {
///             Command::Deposit(account, amount) => {
///                 let balance = self.balances.entry(account).or_default();
///                 *balance = balance.saturating_add(amount.saturating_sub(self.fee));
///                 *balance
///             }
///             Command::Close(account) => self.balances.remove(&account).unwrap_or(0),
///         }
///     }
/// }
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let temp = tempfile::tempdir()?;
/// # let dir = temp.path();
/// # let node = quorate::open(dir, first::Bank::default()).await?;
/// # node.propose(first::Command::Deposit("ada".into(), 10)).await?;
/// # node.shutdown().await;
/// // The first release deposited 10 without a fee, and the replay agrees.
/// let node = quorate::open(dir, Bank::default()).await?;
/// assert_eq!(node.version(), 2);
/// assert_eq!(node.propose(Command::Deposit("ada".into(), 10)).await?, 19);
/// # node.shutdown().await;
/// # Ok(())
/// # }
/// ```
///
/// Restart the nodes with the new release, one at a time. [`Node::members`](crate::Node::members) shows what each
/// runs.
///
/// | When | What happens |
/// | --- | --- |
/// | A node starts with version 2 | It calls `migrate` on a copy of the state, as a dry run. If that fails or is not repeatable, its [status](crate::Status::problem) says why, and the cluster stays at version 1 |
/// | A member still runs version 1, or has never started | `Close` fails with [`Error::NeedsVersion`](crate::Error::NeedsVersion). Any node can be rolled back |
/// | The last member starts with version 2, or was removed 10 s ago | That node or the leader writes `before-version-2.backup` in its directory. Commands then wait while it repeats the dry run, and every replica calls `migrate(2)` at the same entry. The log is compacted. To choose the moment, use [`switch_manually`](crate::Builder::switch_manually) |
/// | From then on | A release with version 1 cannot start ([`Stopped::Outdated`](crate::Stopped::Outdated)) or join. The next one can drop the old commands and behaviour |
///
/// A new cluster also begins at version 1 and runs every migration at once, so it ends up like an upgraded one.
///
/// - Data is stored with field and variant names. Rename one only with `#[serde(rename)]`.
/// - A new field of the state needs `#[serde(default)]`, and must be zero, `false`, `None` or empty until `migrate`
///   has run. To remove a field, empty it in `migrate`.
/// - A new command, or a new field or value of one, needs [`required_version`](App::required_version). Otherwise a rollback
///   before the switch may not be able to read the log.
///
/// While the members run different executables, each result waits for a second commit. A command that one of them would
/// misread fails with [`Error::Unavailable`](crate::Error::Unavailable). A member that is down or does not answer is passed
/// over, so it may have to be upgraded before it starts again.
///
/// A release does not start if it replays the log to another state or to other timers, would lose a value of the state or
/// of a pending timer, or is another application.
///
/// # Rolling back
///
/// Before the switch, start the previous release again, one node at a time. After it, only a
/// [restore](crate::Builder::restore) of the backup goes back. If several nodes have one, take the newest. They keep those
/// of the last two switches, and an archive has them too.
///
/// A release may change `apply` without a version in a way that no replay reveals. While it is a minority, its nodes stop.
/// Once it is a majority, its results are confirmed and stay, so the previous release fails with
/// [`Stopped::StateChanged`](crate::Stopped::StateChanged). To go on from those results:
///
/// 1. If you can, pause the commands that the releases apply differently. Otherwise those of about a second may get the
///    other release's result, whenever the majority or the leader changes.
/// 2. If no node runs the bad release any more, start a majority with it. Only it can compute the confirmed state.
/// 3. Run `quorate cluster keep-state MEMBER --rollback` for a member that runs it, or call
///    [`Node::keep_state_for_rollback`](crate::Node::keep_state_for_rollback).
/// 4. Stop one node after another gracefully, and start it with the previous release.
/// 5. Correct the data with a command.
///
/// If no release reproduces the state, [`backup::keep_state`](crate::backup::keep_state) lets a stopped cluster go on with
/// whatever one of its nodes computes.
///
/// # Encoding
///
/// Every value is decoded again and compared with the original before it is used:
///
/// | If it would change, or cannot be decoded | Then |
/// | --- | --- |
/// | A command | `propose` fails with [`Error::Encode`](crate::Error::Encode), and nothing is applied |
/// | A reply | The command is applied, and its caller gets [`Error::Reply`](crate::Error::Reply) |
/// | The state | No snapshot is taken, so the log grows. The node goes on serving, and logs a warning |
///
/// Each message has the path of the field. The usual causes are `skip_serializing_if` without `default`, and
/// variants of an untagged enum that overlap. Nested `Option`s and `serde_json::Value` work.
///
/// - A value can be **256 levels deep**. Each struct, collection, variant and `Some` is one level, and a variant
///   with several or named fields is two.
/// - serde cannot decode a 128-bit integer inside a flattened field, or inside an untagged or internally
///   tagged enum.
/// - A zero that is stored as text may lose its sign, as a `Decimal` does.
/// - The comparison sees what serde shows. It misses `#[serde(skip)]` fields, and a mix-up of two variants of a
///   nested untagged enum whose fields have the same names and types. In commands and replies, it ignores order.
///
/// # Large states
///
/// Two operations take time proportional to the state, and commands and reads wait for both:
///
/// - Each snapshot starts with a `clone`, which lives until another thread has serialized it. To make it
///   cheap, keep large values in an `Arc` (with serde's `rc` feature) and change them with `Arc::make_mut`,
///   or use persistent collections. Reading it back takes memory for a
///   third copy. From about 16 MiB on, the followers take turns, and the leader stores one of their snapshots
///   instead of cloning. It still clones for a backup, a new version or a requested snapshot, or if no follower
///   supplies one in time.
/// - Each hash covers the whole state. The timers above slow down, so that they spend at most 1% of the time on
///   it, but each snapshot in the cluster needs one too. The leader also hashes, so writes pause for 1 to 4 ms
///   per MB. Override [`state_hash`](App::state_hash) to maintain it incrementally or to disable the checks.
///
/// [Tables](crate::tables) have neither cost.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a replicated state",
    note = "implement `quorate::App` for it, or `quorate::service::Service` if it needs time, timers or events",
    note = "both need `#[derive(Clone, serde::Serialize, serde::Deserialize)]`",
    note = "a state in tables starts with `start_tables`, and its node is a `Node<Tables<{Self}>>`"
)]
pub trait App: Clone + Serialize + DeserializeOwned + Send + 'static {
    /// A request to change the state.
    type Command: Serialize + DeserializeOwned;
    /// The result that the proposer of a command receives.
    type Reply: Serialize + DeserializeOwned;

    /// The version of this release, from 1. Raise it whenever the same commands would lead to another state; see
    /// [upgrades](App#upgrades).
    const VERSION: u32 = 1;

    /// Applies one command. Report an invalid command in the reply, because a [panic](App#panics) is slow.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Changes the state from version `version - 1` to `version`. Every replica calls it once for each version from
    /// 2 on, between the same two commands, and nodes try it on copies of the state. It must be deterministic, like
    /// `apply`. Does nothing by default.
    fn migrate(&mut self, version: u32) {
        let _ = version;
    }

    /// Returns the first version that understands `command`. Until the cluster has switched to that version,
    /// proposing the command fails with [`Error::NeedsVersion`](crate::Error::NeedsVersion). The default is 1.
    fn required_version(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }

    /// Returns whether `command` adds no data, as one that deletes does. While a voter's disk is nearly full, such
    /// commands of up to 64 KiB are still proposed. Any other is first tried on a copy of the state, which takes about as
    /// long as a snapshot, and fails with [`Error::NoSpace`](crate::Error::NoSpace) unless it makes that smaller. While
    /// commands that add data keep coming, those of the same variant and about the same size get few trials. The default
    /// is `false`.
    fn frees_space(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// Returns the hash by which states are [confirmed](App#determinism), or `None` to accept any state. Like
    /// `apply`, it must not change before a migration.
    ///
    /// The default hashes the serialized state, with the same result on every platform and Rust release.
    ///
    /// - Order counts in tuples, arrays, slices, `Vec`, `VecDeque` and `LinkedList`. It is ignored in maps,
    ///   sets and all other collections. If you convert a `HashMap` to a `Vec` for serialization, sort it. Otherwise
    ///   equal states have different hashes, which fails the command on a sole voter, and is a dispute in a cluster.
    /// - A struct field that is zero, `false`, `None`, empty, or a struct or tuple of such values is ignored.
    ///   Adding one therefore keeps the hash. Put a field with any other default, such as an enum variant, in an
    ///   `Option`.
    fn state_hash(&self) -> Option<u64> {
        hash::of(self)
    }

    /// Returns whether every command takes at most a few tens of microseconds and never blocks.
    ///
    /// If so, small commands are applied on the task that also sends heartbeats, which saves waking a thread.
    /// One that hangs then also blocks the node's status and its shutdown. The default is `false`.
    fn is_brief(&self) -> bool {
        false
    }
}

#[cfg(test)]
#[derive(Clone, Serialize, serde::Deserialize)]
pub(crate) struct Nothing;

#[cfg(test)]
impl App for Nothing {
    type Command = ();
    type Reply = ();
    fn apply(&mut self, (): ()) {}
}
