//! [`Node::propose_once`]: a command with an idempotency key (decision 60).

use tokio::time::Instant;

use super::Node;
use crate::{
    apply::Typed,
    codec::{self, hash, values},
    error::{Error, Result},
    once::{Header, NO_ROOM},
};

impl<S: Typed> Node<S> {
    /// Like [`Node::propose`], but applies only the first command with this idempotency `key`. Later calls get the first
    /// one's reply, on any node and across restarts, snapshots, upgrades and backups. So a client can repeat a request
    /// whose outcome it does not know, also through another node.
    ///
    /// ```
    /// # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
    /// # struct Counter(u64);
    /// # impl quorate::App for Counter {
    /// #     type Command = u64;
    /// #     type Reply = u64;
    /// #     fn apply(&mut self, amount: u64) -> u64 { self.0 += amount; self.0 }
    /// # }
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> quorate::Result<()> {
    /// let cluster = quorate::testing::Cluster::start(Counter::default).await?;
    /// assert_eq!(cluster.node(0).propose_once("ada/order-17", 5).await?, 5);
    /// assert_eq!(cluster.node(1).propose_once("ada/order-17", 5).await?, 5);
    /// assert_eq!(cluster.node(2).read(|counter| counter.0).await?, 5);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// - A key has 1 to 255 bytes. All callers share the keys, so **include the caller's identity**. Otherwise one
    ///   could get another's reply.
    /// - A key is remembered for [an hour](crate::Builder::remember_keys), and then counts as new.
    /// - A repeat must have an equal command. Take times and new ids from the [`Context`](crate::service::Context),
    ///   instead of adding them to the command for each request.
    /// - A repeat sets no timers and emits no events.
    /// - A table's `Err`, an [`Error::Conflict`] and an [`Error::Panicked`] are repeated like any reply, so trying
    ///   again needs a new key. After any other error that says that the command had no effect, the key is still unused.
    ///
    /// # Errors
    /// As [`Node::propose`]. If the error [is transient](Error::is_transient), repeat the call with the same key: an
    /// earlier call may have been applied, whatever this one's error says. Also:
    ///
    /// | Error | Cause |
    /// | --- | --- |
    /// | [`Error::KeyReused`] | The key belongs to another command |
    /// | [`Error::Unavailable`] | The key is new, and the cluster has as many as it may remember |
    /// | [`Error::Reply`] | This is a repeat, and the reply had more than 4 KiB, or has a value that this release would lose |
    /// | [`Error::Refused`] | The key is empty or too long |
    pub async fn propose_once(&self, key: impl AsRef<[u8]>, command: S::Command) -> Result<S::Reply> {
        let shared = self.shared();
        let limits = shared.submitter.limits();
        let deadline = Instant::now() + limits.timeout;

        // A command that cannot be hashed cannot be encoded either, which has the better error.
        let header = limits.keys.header(key.as_ref(), hash::of(&command).unwrap_or_default())?;
        let trial = self.may_lack_space_for(&command).then(|| self.admit_on_full_disk(&command, deadline));
        let (command, required_version) = self.encode(command)?;

        let admitted = match trial {
            Some(trial) => trial.await,
            None => Ok(()),
        };
        let result = match admitted {
            Ok(()) => self.any().propose(header.seal(&command), required_version, self.fence, deadline).await,
            Err(error) => Err(error),
        };
        let reply = match result {
            // The first command may have been applied before the disk was full.
            Err(Error::NoSpace) => {
                // With no room for a new key, this can only look up an earlier reply.
                let lookup = Header { max_keys: 0, ..header }.seal(&[]);
                let reply = self.any().propose(lookup, 1, self.fence, deadline).await?;
                if reply == NO_ROOM {
                    return Err(Error::NoSpace);
                }
                reply
            }
            result => result?,
        };

        let reply = limits.keys.check_reply(reply)?;
        let decoded = self.decode(reply.clone(), deadline).await?;

        // The reply may be one that an earlier release has remembered.
        match values::lost_in(&decoded, &reply) {
            Some(path) => Err(Error::Reply(format!(
                "this release would lose {}",
                codec::subject(&codec::printable(path))
            ))),
            None => Ok(decoded),
        }
    }
}
