//! Rebuilds the server's state at a moment of an archive.

use std::time::SystemTime;

use quorate::{
    Error,
    archive::{Archive, Moment, Reader, Segment},
};
use quorate_coord_machine::Machine;
use quorate_core::{Entry, GroupId, NodeId, Run, Snapshot, StateMachine as _, driver::internal::apply_entry};
use quorate_storage_redb::{ArchiveHeader, Identity};
use serde_json::{Value, json};

use super::{failure, of_application, time};
use crate::{Failure, Result, admin::progress::Progress};

/// The moment that was restored.
pub(in crate::admin) struct Restored {
    pub(in crate::admin) header: ArchiveHeader,
    /// When its last entry was committed or its full backup was taken, unless the clocks disagreed then.
    time: Option<SystemTime>,
    revision: i64,
    /// The number of later entries in the archive.
    left_out: u64,
}

pub(in crate::admin) fn load(archive: &Archive, moment: Moment) -> Result<(Machine, Restored)> {
    let reader = Reader::open(archive).map_err(failure)?;
    let index = reader.index_of(moment).map_err(failure)?;
    let mut replay = Replay::begin(&reader, index)?;
    replay.run_to(&reader, index, &mut |_, _, _| Ok(()))?;
    let Replay { machine, at, time } = replay;

    let identity = Identity { cluster: reader.cluster().into(), node: NodeId(1) };
    let header = ArchiveHeader { identity, group: GroupId::default(), snapshot: at };
    let restored =
        Restored { header, time, revision: machine.revision(), left_out: reader.last_index() - index };
    Ok((machine, restored))
}

/// The server's state at an entry.
pub(super) struct Replay {
    pub(super) machine: Machine,
    at: Snapshot,
    time: Option<SystemTime>,
}

impl Replay {
    /// Loads the newest intact full backup from which `index` can be reached.
    pub(super) fn begin(reader: &Reader, index: u64) -> Result<Self> {
        let loaded = reader.load(Some(index), |mut backup| {
            if backup.is_application {
                return Ok(None);
            }
            if let Some(why) = backup.passed_over.pop() {
                eprintln!("warning: {why}. An earlier full backup and the log take its place");
            }

            let (at, time) = (backup.snapshot.clone(), Some(backup.time));
            let mut machine = Machine::new();
            let loaded =
                machine.restore(&mut Progress::new("loading the full backup", backup.stored_bytes, backup));
            loaded.map_err(|error| Error::Backup(error.to_string()))?;
            Ok(Some(Self { machine, at, time }))
        });
        loaded.map_err(failure)?.ok_or_else(of_application)
    }

    /// Applies the entries up to `last`, and calls `observe` after each.
    pub(super) fn run_to(
        &mut self,
        reader: &Reader,
        last: u64,
        observe: &mut dyn FnMut(&Machine, &Segment, &Entry) -> Result,
    ) -> Result {
        let Self { machine, at, time } = self;
        if at.last.index.0 == last {
            return Ok(());
        }

        let mut segments = reader.segments_after(at.last.index.0, Some(at.last.term.0)).map_err(failure)?;
        let mut progress = Progress::new("replaying the log", segments.stored_bytes_through(last), ());

        while at.last.index.0 < last {
            let ended = || Failure::new(format!("the archive ends at index {}", at.last.index));
            let segment = segments.next().ok_or_else(ended)?.map_err(failure)?;

            for entry in
                segment.runs.iter().flat_map(Run::entries).take_while(|entry| entry.id.index.0 <= last)
            {
                let applied = apply_entry(machine, &entry, &mut at.membership, false);
                applied.map_err(|error| {
                    Failure::new(format!("can't apply the entry at index {}: {error}", entry.id.index))
                })?;
                at.last = entry.id;
                observe(machine, &segment, &entry)?;
            }

            // Compacted history would otherwise stay in memory.
            while !machine.is_tidy() {
                machine.tidy();
            }
            *time = segment.time_of(at.last.index);
            progress.advance(segment.stored_bytes as usize);
        }
        Ok(())
    }
}

impl Restored {
    pub(in crate::admin) fn text(&self) -> String {
        let Self { header, time, revision, left_out } = self;
        let later = match left_out {
            0 => "the end of the archive".to_owned(),
            count => format!("{count} later entries are left out"),
        };
        format!(
            "revision   {revision}\nmoment     index {} of cluster {:016x}, at {}; {later}\n",
            header.snapshot.last.index,
            header.identity.cluster,
            time.map_or("an unknown time".to_owned(), time::show),
        )
    }

    pub(in crate::admin) fn json(&self) -> Value {
        json!({
            "kind": "archive",
            "cluster": format!("{:016x}", self.header.identity.cluster),
            "index": self.header.snapshot.last.index.0,
            "time": self.time.map(time::show),
            "revision": self.revision,
            "later_entries": self.left_out,
        })
    }
}
