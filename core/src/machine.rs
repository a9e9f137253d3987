//! The application's state machine. Drivers call these traits; the protocol itself never does.

use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;
use core::{error::Error, fmt};

use crate::{Entry, LogId, Membership, Run};

/// An error from flushing, writing or restoring a state machine's state.
pub type StateError = Box<dyn Error + Send + Sync>;

/// Makes a [checkpoint](StateMachine::begin_checkpoint) durable. It runs on another thread, and may block.
pub type PendingCheckpoint = Box<dyn FnOnce() -> Result<(), StateError> + Send>;

/// The error of the default [`StateMachine::restore`], which leaves the state unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this state machine takes no snapshots")]
#[non_exhaustive]
pub struct RestoreUnsupported;

/// A deterministic state machine: the same commands in the same order produce the same state on every
/// replica.
pub trait StateMachine: Send + 'static {
    /// The type of a proposal. The log stores it as bytes, which [`StateMachine::apply`] receives in
    /// [`Entry::payload`].
    type Command: Into<Bytes>;
    /// The result returned to a command's proposer. It converts to and from bytes so that it can be sent to a
    /// node that forwarded the command.
    type Reply: Send + 'static + Into<Bytes> + TryFrom<Bytes, Error: fmt::Display>;

    /// Applies one command. The result must depend only on the state and the entry, not on a clock or
    /// randomness.
    fn apply(&mut self, entry: &Entry) -> Self::Reply;

    /// Applies a command without producing a reply, because no proposer is waiting. This is the case on
    /// followers, and for entries replayed after a restart.
    ///
    /// The resulting state must be identical to that of [`StateMachine::apply`], which the default calls.
    /// Override this to skip work that only the reply needs, such as reads.
    #[doc(alias = "apply_without_reply")]
    fn apply_unheard(&mut self, entry: &Entry) {
        let _nobody_waits = self.apply(entry);
    }

    /// Returns an error if the last entry could not be applied, for example because a newer release wrote a
    /// command that this one cannot decode. Skipping such a command would make this replica diverge.
    ///
    /// The driver calls this after every entry, so it must be cheap. On an error it discards the entry's
    /// reply and stops the node before any further command, read, snapshot or hash. The entry is applied again
    /// after a restart. A state machine that wraps another must forward this call. The default is `None`.
    fn apply_error(&self) -> Option<StateError> {
        None
    }

    /// Returns whether this command may be applied inline: applying and [flushing](StateMachine::flush) it
    /// each take at most a few tens of µs.
    ///
    /// A driver may then apply it on the thread that also sends heartbeats, instead of waking another. That
    /// thread may belong to an async runtime, where blocking on a channel or future can panic. The default,
    /// `false`, lets the command block and take any time.
    #[doc(alias("can_apply_inline", "inline"))]
    fn is_brief(&self, _command: &Entry) -> bool {
        false
    }

    /// Shows entries that are about to be applied, so that work which they make obsolete can be skipped. At a start,
    /// they may not be committed. A driver need not call this.
    #[doc(hidden)]
    fn look_ahead(&mut self, _entries: &[Run]) {}

    /// Called when a membership is committed at `id`. Does nothing by default.
    fn membership(&mut self, _id: LogId, _membership: &Membership) {}

    /// Returns the last entry whose effects are durable in the state machine's own storage. An on-disk state
    /// machine stores this id in the same transaction as its data.
    ///
    /// This is called once, at startup. The log is applied from the next entry, and a snapshot is restored
    /// only if the log starts later than that. The default, [`LogId::ZERO`], suits an in-memory state that is
    /// rebuilt from a snapshot and the log.
    fn applied(&self) -> LogId {
        LogId::ZERO
    }

    /// Returns the `data` of the last durable [checkpoint](StateMachine::begin_checkpoint), which is empty before the
    /// first. This is called at startup. The default, `None`, means that the state machine takes no checkpoints.
    fn checkpoint_data(&self) -> Option<Bytes> {
        None
    }

    /// Starts to save the current state, `at` and `data` in one transaction. After a restart,
    /// [`StateMachine::applied`] returns that `at`, and the storage must hold no later change.
    ///
    /// `at` may be an entry that the state machine has not seen, such as a no-op. `data` is the state of the wrappers
    /// around it, such as the table of client sessions, so each wrapper adds its own and forwards the call.
    ///
    /// If [`StateMachine::checkpoint_data`] returns `Some`, the tokio runtime calls this about once a second, and
    /// compacts the log behind a [marker](crate::SnapshotInfo::MARKER) instead of a snapshot. It applies further entries
    /// while the result runs. It starts no other checkpoint and no restore meanwhile, and drops a result that a restore
    /// has made obsolete. It calls [`StateMachine::freeze`] only before the next entry. A
    /// [`Driver`](crate::driver::Driver) takes a checkpoint only before each snapshot.
    ///
    /// `None`, the default, postpones the checkpoint.
    ///
    /// # Errors
    /// If the storage failed. The node then stops, as it does if the result fails.
    fn begin_checkpoint(
        &mut self,
        at: LogId,
        data: Vec<u8>,
    ) -> Result<Option<PendingCheckpoint>, StateError> {
        let _ = (at, data);
        Ok(None)
    }

    /// Called after each batch of entries, so that a state machine with its own storage can commit them
    /// together. A batch ends before any read, snapshot, hash, cleanup or restore. Its entries need not be
    /// durable on return: after a crash, those beyond [`StateMachine::applied`] are applied again. Does nothing
    /// by default.
    ///
    /// # Errors
    /// If the storage failed. The node then stops, but the batch's replies may already have been sent. Use
    /// [`StateMachine::apply_error`] to withhold a reply.
    fn flush(&mut self) -> Result<(), StateError> {
        Ok(())
    }

    /// Returns whether all [deferred cleanup](StateMachine::tidy) is done. This is called after every flush,
    /// so it must be cheap. The default is `true`.
    #[doc(alias = "gc_done")]
    fn is_tidy(&self) -> bool {
        true
    }

    /// Performs about 1 ms of deferred cleanup, such as freeing memory, so that a large cleanup does not
    /// block other commands. Does nothing by default.
    ///
    /// The driver calls this between commands, and while idle, until [`StateMachine::is_tidy`] returns
    /// `true`. Replicas do so at different points in the log, or never, so it must not affect replies,
    /// snapshots or hashes. The hash may be `None` until the cleanup is done.
    #[doc(alias("gc_step", "gc"))]
    fn tidy(&mut self) {}

    /// Returns a hash of the whole state, used to detect divergence between replicas. Equal states must have
    /// equal hashes, and different states should almost never collide.
    ///
    /// This is called periodically on the apply thread, so maintain it incrementally. The default, `None`,
    /// means that no hash is available, at least for now.
    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// Returns whether a driver that compares replicas should hash the state after `entry`. `scheduled` is the
    /// driver's own choice, which the default accepts.
    ///
    /// Override this to let a command request a comparison, because all replicas then hash at the same index.
    /// Such a command must not be [brief](StateMachine::is_brief). The driver calls this for every entry, so it
    /// must be cheap. Sessions do not forward the call.
    fn is_hash_due(&self, _entry: &Entry, scheduled: bool) -> bool {
        scheduled
    }

    /// Takes a point-in-time snapshot, which another thread serializes while commands continue to be applied.
    /// The default, `None`, disables snapshots, so the log grows without bound. Implement it together with
    /// [`StateMachine::restore`]: a snapshot that cannot be restored must not replace the log.
    ///
    /// This runs between two commands and delays the next, so it should be cheap: share data, for example by
    /// copy-on-write, rather than copying it.
    #[doc(alias = "snapshot")]
    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        None
    }

    /// Replaces the state with a [snapshot](StateMachine::freeze) written by this or an earlier release.
    /// Called on a new state machine, and whenever a leader sends a snapshot. Before it compacts the log for
    /// the first time, a driver may test this method with a snapshot of the initial state.
    ///
    /// # Errors
    /// If the data cannot be read or has an unknown format. The state machine is not used again.
    fn restore(&mut self, _state: &mut dyn Source) -> Result<(), StateError> {
        Err(Box::new(RestoreUnsupported))
    }
}

/// A point-in-time snapshot of a state machine, ready to be serialized.
#[doc(alias = "snapshot")]
pub trait Frozen: Send {
    /// Serializes the state, in chunks of any size. The data should identify its own format and version.
    ///
    /// # Errors
    /// If `out` fails or the state cannot be serialized.
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError>;
}

/// The destination of a serialized state.
pub trait Sink {
    /// Writes all of `bytes`.
    ///
    /// # Errors
    /// If the write fails. The sink then accepts no more data.
    fn put(&mut self, bytes: &[u8]) -> Result<(), StateError>;
}

/// The source of a serialized state.
pub trait Source {
    /// Reads into `out` and returns the number of bytes read. A short read occurs only at the end of the
    /// data, and later reads return 0.
    ///
    /// # Errors
    /// If the data cannot be read or is damaged.
    fn read(&mut self, out: &mut [u8]) -> Result<usize, StateError>;
}

impl Sink for Vec<u8> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        self.extend_from_slice(bytes);
        Ok(())
    }
}

impl Source for &[u8] {
    fn read(&mut self, out: &mut [u8]) -> Result<usize, StateError> {
        let len = out.len().min(self.len());

        // `len` is within both slices, so neither fallback is used.
        let (head, rest) = self.split_at_checked(len).unwrap_or_default();
        let out = out.get_mut(..len).unwrap_or_default();
        out.copy_from_slice(head);
        *self = rest;
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EntryKind, Index, Term};

    /// Implements only the required items.
    struct Sum(u64);

    impl StateMachine for Sum {
        type Command = Bytes;
        type Reply = Bytes;

        fn apply(&mut self, entry: &Entry) -> Bytes {
            self.0 += entry.id.index.0;
            entry.payload.clone()
        }
    }

    #[test]
    fn default_methods_describe_a_volatile_machine_without_snapshots() {
        let mut sum = Sum(0);
        let id = LogId::new(Term(1), Index(7));
        let command = Entry { id, kind: EntryKind::Command, payload: Bytes::new() };
        assert!(!sum.is_brief(&command));
        sum.apply_unheard(&command);
        assert_eq!((sum.0, sum.applied(), sum.state_hash()), (7, LogId::ZERO, None));
        assert!(sum.flush().is_ok() && sum.is_tidy() && sum.freeze().is_none());
        assert!(sum.restore(&mut &b"state"[..]).is_err());
    }

    #[test]
    fn snapshot_bytes_round_trip_through_memory() {
        let mut state = Vec::new();
        for part in ["ab", "", "cde"] {
            state.put(part.as_bytes()).unwrap();
        }
        let (mut source, mut out) = (&state[..], [0; 3]);
        assert_eq!((source.read(&mut out).unwrap(), out), (3, *b"abc"));
        assert_eq!((source.read(&mut out).unwrap(), &out[..2]), (2, &b"de"[..]));
        assert_eq!(source.read(&mut out).unwrap(), 0);
    }
}
