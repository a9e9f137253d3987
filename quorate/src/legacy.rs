//! The rules by which the data of earlier releases is read. Nothing here writes it.
//!
//! A stored log must replay as it was first applied. It leaves these rules behind with the first
//! [`Change::Initialize`] that has a [protocol](Update::protocol), which the first leader of this release appends.
//!
//! | Release | Protocol | Its data differs in that |
//! | --- | --- | --- |
//! | 0.1.1 | 2 | It has no initial state and no versions. Snapshot 1 |
//! | 0.1.2 | 3 | States are not confirmed in the log, but by a [`RecordedHash`]. A step cannot fail, a switch is one entry that also fires timers, and a row's hash counts default variants. Snapshot 2, tables 1 |
//! | 0.1.3 | 4 | A cluster begins as in 0.1.2. It confirms states from *the gate*, an entry of its own. A dispute pauses nothing, a timer that fails is dropped, its command is not hashed, and random numbers come from SplitMix64. Snapshot 3, archive 1 |
//!
//! All three pack a member's protocol and its application's version into one number. They hash the sign of a
//! [zero](crate::codec::zero). They also ran beside each other, so some of their entries had an effect only if every member
//! was new enough.

use std::io::{self, BufRead};

use prost::Message;
use quorate_core::{Source, StateError};

use crate::{
    codec::{hash::StateHash, markers::STATE_HASH, message},
    members::{Change, Kind, MemberList, Record, Update},
};

const PROTOCOL_OF_0_1_2: u32 = 3;
const PROTOCOL_OF_0_1_3: u32 = 4;

/// The format of tables that 0.1.2 has written. It has no runs, and its layout is missing or stale.
pub(crate) const TABLES_WITHOUT_LAYOUT: u8 = 1;

/// Begins each object that 0.1.3 has archived. The rest has the present layout.
pub(crate) const ARCHIVE_MAGIC: &str = "quorate archive 1\n";

/// The hash of the application's state after a committed entry, from the node file. A replay must reproduce it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct RecordedHash {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    #[prost(fixed64, tag = "3")]
    pub(crate) hash: u64,
}

// ---- log entries ----

/// Returns whether an earlier release has written `update`.
pub(crate) const fn is_old(update: &Update) -> bool {
    update.protocol == 0
}

/// Gives an old update its present form. `confirms` is whether the log has passed the gate.
pub(crate) fn convert_update(update: &mut Update, confirms: bool) {
    if !is_old(update) {
        return;
    }

    match &mut update.change {
        Some(Change::Publish(record) | Change::Claim(record)) => unpack(record),
        // The sponsor had not applied the gate yet.
        Some(Change::Request(request)) if confirms && request.kind() == Kind::Add => {
            request.set_kind(Kind::Join);
        }
        _ => {}
    }
}

/// An entry of 0.1.3, which says whether a member's disk is full.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct SpaceReport {
    #[prost(uint64, tag = "1")]
    node: u64,
    #[prost(bool, tag = "2")]
    is_full: bool,
}

impl SpaceReport {
    pub(crate) fn apply(self, full_disks: &mut Vec<u64>) {
        full_disks.retain(|other| *other != self.node);
        if self.is_full {
            full_disks.push(self.node);
        }
    }
}

/// Returns whether a piece of the initial state had no effect, because a member may have run 0.1.1.
pub(crate) fn ignores_initial_state(list: &MemberList) -> bool {
    is_old_list(list) && lowest_protocol(list) < PROTOCOL_OF_0_1_2
}

/// Returns whether a reset of the clock had no effect, because a member may have run 0.1.2.
pub(crate) fn ignores_clock_reset(list: &MemberList) -> bool {
    is_old_list(list) && !list.members.iter().all(|member| member.protocol >= PROTOCOL_OF_0_1_3)
}

/// Returns whether the gate had no effect, for the same reason.
pub(crate) fn ignores_gate(list: &MemberList) -> bool {
    lowest_protocol(list) < PROTOCOL_OF_0_1_3
}

/// Returns the version that a single entry could switch to before the gate: one that all members had published.
pub(crate) fn next_version(list: &MemberList, current: u32) -> Option<u32> {
    let common = list.members.iter().map(|member| member.app_version).min();
    common.filter(|common| *common > current)
}

const fn is_old_list(list: &MemberList) -> bool {
    list.protocol() <= PROTOCOL_OF_0_1_3
}

/// Returns the lowest protocol of the members that have started, or 0 if none has.
fn lowest_protocol(list: &MemberList) -> u32 {
    list.started().map(|member| member.protocol).min().unwrap_or(0)
}

/// The protocol is in the low byte, and the application's version less 1 above it.
const fn unpack(record: &mut Record) {
    let packed = record.protocol;
    if packed > 0 {
        record.protocol = packed & 0xff;
        record.app_version = (packed >> 8) + 1;
    }
}

// ---- snapshots ----

/// Reads what follows the version byte in a replica's snapshot of version 1 to 3: the member list, from version 2 what
/// was recorded about the state (`R`), and from version 3 the confirmations (`C`).
pub(crate) fn read_replica_head<R: Message + Default, C: Message + Default>(
    version: u8,
    state: &mut dyn Source,
) -> Result<(MemberList, Option<R>, C), StateError> {
    let mut list: MemberList = message::read(state, "the snapshot's member list")?;
    list.members.iter_mut().for_each(unpack);
    // It is the minimum of the packed numbers, which means nothing.
    list.raised_protocol = 0;

    let recorded = if version >= 2 { Some(message::read(state, "the snapshot's version")?) } else { None };
    let confirmations =
        if version >= 3 { message::read(state, "the snapshot's confirmations")? } else { C::default() };
    Ok((list, recorded, confirmations))
}

/// Reads the hash that a snapshot from before the gate has for a state in memory, if that comes next. It is in one part.
pub(crate) fn read_whole_hash(input: &mut impl BufRead) -> io::Result<Option<StateHash>> {
    if input.fill_buf()?.first() != Some(&STATE_HASH) {
        return Ok(None);
    }

    let mut bytes = [0; 9];
    input.read_exact(&mut bytes)?;
    let [_marker, hash @ ..] = bytes;
    Ok(Some(StateHash::whole(u64::from_le_bytes(hash))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(packed: &[u32]) -> MemberList {
        let mut members =
            Vec::from_iter(packed.iter().map(|it| Record { protocol: *it, ..Record::default() }));
        members.iter_mut().for_each(unpack);
        MemberList { members, ..MemberList::new() }
    }

    #[test]
    fn only_an_old_record_is_unpacked() {
        let converted = |protocol| {
            let record = Record { protocol: 0x204, ..Record::default() };
            let mut update = Update { protocol, change: Some(Change::Publish(record)), ..Update::default() };
            convert_update(&mut update, false);
            let Some(Change::Publish(record)) = update.change else { unreachable!() };
            (record.protocol, record.app_version)
        };
        assert_eq!([converted(0), converted(5)], [(4, 3), (0x204, 0)]);
    }

    #[test]
    fn an_old_entry_depends_on_the_members_of_its_time() {
        let effects = |list: &MemberList| {
            [ignores_initial_state, ignores_gate, ignores_clock_reset].map(|ignores| !ignores(list))
        };
        assert_eq!(effects(&list(&[4, 2])), [false; 3]);
        assert_eq!(effects(&list(&[4, 0x103])), [true, false, false]);
        assert_eq!(effects(&list(&[4, 0])), [true, true, false]);
        assert_eq!(effects(&list(&[4, 0x104])), [true; 3]);

        let upgraded = MemberList { raised_protocol: 5, ..list(&[2, 0]) };
        assert!(!ignores_initial_state(&upgraded) && !ignores_clock_reset(&upgraded));

        assert_eq!(next_version(&list(&[0x203, 0x104]), 1), Some(2));
        assert_eq!(next_version(&list(&[0x203, 0x104]), 2), None);
        assert_eq!(next_version(&list(&[0x203, 0]), 1), None);
    }
}
