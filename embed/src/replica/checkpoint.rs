//! What a [`Replica`] adds to a checkpoint of its state machine: the head of its [snapshot](super::snapshot), and a
//! [`History`].

use quorate_core::{LogId, PendingCheckpoint, StateError, StateMachine};

use super::{
    Replica,
    snapshot::{read_message, write_head, write_message},
};

/// The changes of a replay stay in memory until it is verified, but for no more checkpoints than this. The replay
/// may be long, or wait for a follower that needs a snapshot.
const MAX_POSTPONED: u8 = 4;

/// What a restart would otherwise learn from the log.
#[derive(prost::Message)]
struct History {
    #[prost(bool, tag = "1")]
    has_writes: bool,
    #[prost(fixed64, optional, tag = "2")]
    restored_from: Option<u64>,
}

impl<M: StateMachine> Replica<M> {
    pub(super) fn save(&mut self, at: LogId) -> Result<Option<PendingCheckpoint>, StateError> {
        if let Some(error) = self.apply_error() {
            return Err(error);
        }
        // A release that computes another state must leave the previous one's data as it was.
        if self.is_unverified() {
            if self.postponed < MAX_POSTPONED {
                self.postponed += u8::from(self.last.is_some());
                return Ok(None);
            }
            self.monitor.set_replaying(false);
        }
        let mut data = Vec::new();
        write_head(&self.members, self.recorded, &mut data)?;
        write_message(
            &History { has_writes: self.has_writes, restored_from: self.restored_from },
            &mut data,
        )?;
        self.sessions.begin_checkpoint(at, data)
    }

    /// Returns whether the state comes from a replay that has yet to be verified. That of a checkpoint does not, and a
    /// new leader may have to send it before it can commit and replay anything.
    pub(super) fn is_unverified(&self) -> bool {
        self.monitor.is_replaying() && (self.last.is_some() || self.applied() == LogId::ZERO)
    }

    /// Continues from the state machine's checkpoint, if it has one.
    pub(super) fn resume(&mut self) -> Result<(), StateError> {
        let Some(data) = self.sessions.checkpoint_data().filter(|data| !data.is_empty()) else {
            return Ok(());
        };
        let mut data = &data[..];
        self.read_head(&mut data)?;
        let history: History = read_message(&mut data)?.ok_or("it is truncated")?;
        self.has_writes = history.has_writes;
        self.restored_from = history.restored_from;
        Ok(())
    }
}
