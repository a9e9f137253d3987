//! [`Ledger`]: what a node keeps, what its next step needs, and what that leaves. No I/O.

use bytesize::ByteSize;

use super::files::Files;
use crate::env::space::{Space, Usage};

/// The least log that is held for a peer that lags. One that restarts would otherwise need a snapshot.
pub(super) const MIN_HELD_LOG: u64 = 4 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Level {
    #[default]
    Enough,
    /// The status warns.
    Short,
    /// The cluster refuses growth.
    Full,
}

/// One measurement of a node's disks.
#[derive(Clone, Debug)]
pub(crate) struct Ledger {
    /// The disks of the log and of the state, which are usually the same.
    pub(super) log: Space,
    pub(crate) state: Space,
    pub(super) files: Files,
    usage: Usage,
    /// By how much a state in memory may have outgrown its last snapshot.
    growth: u64,
}

impl Ledger {
    /// `on_disk` is the usage of a state that is not in memory.
    pub(super) fn new(log: Space, state: Space, files: Files, on_disk: Option<Usage>) -> Self {
        // The log of a state in memory can only be compacted if another snapshot fits.
        let in_memory = Usage {
            bytes: files.newest_snapshot,
            needed: files.newest_snapshot.saturating_sub(files.partial_snapshot),
            reusable: 0,
        };
        Self { log, state, files, usage: on_disk.unwrap_or(in_memory), growth: 0 }
    }

    /// Notes that `new` of the log's `all` entries follow the last snapshot of a state in memory. They may all add data.
    pub(super) fn with_new_entries(self, new: u64, all: u64) -> Self {
        let growth = u128::from(self.files.store) * u128::from(new.min(all)) / u128::from(all.max(1));
        Self { growth: growth as u64, ..self }
    }

    /// Returns the size of the state, which is about that of a backup.
    pub(crate) const fn state_bytes(&self) -> u64 {
        self.usage.bytes
    }

    pub(crate) fn free(&self) -> u64 {
        self.log.free.min(self.state.free)
    }

    /// Returns by how much the state can still grow before the reserve, if the node gives up nothing.
    pub(super) const fn room(&self) -> u64 {
        (self.state.free + self.usage.reusable).saturating_sub(self.usage.needed)
    }

    /// Returns the room that ends a refusal of growth. Without a margin, that would come and go with every command.
    fn comfortable_room(&self) -> u64 {
        self.state.reserve() + self.state.reserve() / 4
    }

    fn warning_room(&self) -> u64 {
        2 * self.state.reserve() + self.usage.bytes / 10
    }

    pub(super) fn level(&self, former: Level) -> Level {
        let room =
            (self.state.free + self.usage.reusable + self.files.optional()).saturating_sub(self.usage.needed);
        let limit = if former == Level::Full { self.comfortable_room() } else { self.state.reserve() };

        // Only free space counts here, because a copy-on-write file system needs some even to overwrite a free page.
        let is_critical = self.log.is_critical() || self.state.is_critical();

        // The log may only have overwritten data, so its size counts only once no snapshot might fit any more.
        let may_not_fit = room.saturating_sub(self.growth) < limit / 2;
        if room < limit || is_critical || may_not_fit {
            Level::Full
        } else if room < self.warning_room() || self.log.free < self.log.reserve() {
            Level::Short
        } else {
            Level::Enough
        }
    }

    /// Returns whether it is time to give up what is optional, which is shortly before growth would be refused.
    pub(super) fn is_tight(&self) -> bool {
        self.room().saturating_sub(self.growth) < self.comfortable_room()
            || self.log.free < self.log.reserve()
    }

    /// Returns how much log may be held for peers that lag: no more than the disk can spare without a warning.
    pub(super) fn held_log(&self) -> u64 {
        // That log would keep the superseded snapshots too.
        if self.is_tight() && self.files.superseded > 0 {
            return 0;
        }

        let beside_state = self.room().saturating_sub(self.warning_room());
        let on_own_disk = self.log.free.saturating_sub(2 * self.log.reserve());
        beside_state.min(on_own_disk).max(MIN_HELD_LOG)
    }

    /// Returns how much of the disk `target` a backup must leave free, if the node depends on that disk. The disks of
    /// the `state` and of the `log` must have been measured at the same moment as that.
    pub(super) fn kept_free_on(&self, target: Space, [state, log]: [Space; 2]) -> Option<u64> {
        let for_state = self.comfortable_room() + self.usage.needed.saturating_sub(self.usage.reusable);
        let disks = [(state, for_state), (log, log.reserve())];
        disks.into_iter().filter(|(own, _)| own.may_share_with(target)).map(|(_, bytes)| bytes).max()
    }

    /// Says what takes the space.
    pub(super) fn describe(&self) -> String {
        let parts = [
            ("the state", self.usage.bytes),
            ("its next write", self.usage.needed),
            ("the log", self.files.store),
            ("backups", self.files.backups),
            ("former data", self.files.former_data),
        ];
        let large = parts.into_iter().filter(|(_, bytes)| *bytes >= 1 << 20);
        let sizes: Vec<String> =
            large.map(|(what, bytes)| format!("{} for {what}", ByteSize(bytes))).collect();

        let free = format!("{} MiB are free", self.free() >> 20);
        if sizes.is_empty() { free } else { format!("{free}, and it counts {}", sizes.join(", ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::{Level::*, *};

    const MIB: u64 = 1 << 20;

    /// A state in memory, on a disk whose reserve is 128 MiB.
    fn ledger(free: u64, snapshot: u64, superseded: u64) -> Ledger {
        let space = Space { free: free * MIB, capacity: 1 << 40 };
        let files =
            Files { newest_snapshot: snapshot * MIB, superseded: superseded * MIB, ..Files::default() };
        Ledger::new(space, space, files, None)
    }

    #[test]
    fn the_next_snapshot_counts_as_used_and_a_refusal_ends_with_a_margin() {
        let levels = |free| [Enough, Full].map(|former| ledger(free, 100, 0).level(former));
        assert_eq!(levels(367), [Enough, Enough]);
        assert_eq!(levels(365), [Short, Short]);
        assert_eq!(levels(259), [Short, Full]);
        assert_eq!(levels(227), [Full, Full]);
    }

    #[test]
    fn the_written_part_of_a_snapshot_is_not_counted_twice() {
        let level = |free, written| {
            let Ledger { log, state, files, .. } = ledger(free, 1000, 0);
            Ledger::new(log, state, Files { partial_snapshot: written * MIB, ..files }, None).level(Enough)
        };
        assert_eq!([level(1500, 0), level(600, 900), level(600, 0)], [Enough, Enough, Full]);
    }

    #[test]
    fn a_long_log_causes_a_snapshot_while_one_with_all_its_data_still_fits() {
        let with_log = |free, new| {
            let Ledger { log, state, files, .. } = ledger(free, 0, 0);
            let ledger =
                Ledger::new(log, state, Files { store: 400 * MIB, ..files }, None).with_new_entries(new, 100);
            (ledger.is_tight(), ledger.level(Enough))
        };
        assert_eq!(with_log(600, 100), (false, Enough));
        assert_eq!(with_log(500, 100), (true, Enough));
        assert_eq!(with_log(450, 100), (true, Full));
        assert_eq!(with_log(450, 10), (false, Enough));
    }

    #[test]
    fn pending_changes_count_as_used() {
        let Ledger { log, state, files, .. } = ledger(1000, 0, 0);
        let pending = Usage { needed: 900 * MIB, ..Usage::default() };
        assert_eq!(Ledger::new(log, state, files, Some(pending)).level(Enough), Full);
    }

    #[test]
    fn what_is_optional_is_given_up_before_growth_is_refused() {
        let with_superseded = ledger(200, 100, 100);
        assert!(with_superseded.is_tight());
        assert_eq!((with_superseded.level(Enough), with_superseded.held_log()), (Short, 0));
        assert!(!ledger(300, 100, 0).is_tight());
    }

    #[test]
    fn free_pages_count_as_room_until_half_of_the_reserve_is_gone() {
        let level = |free| {
            let Ledger { log, state, files, .. } = ledger(free, 0, 0);
            let usage = Usage { bytes: 0, needed: 0, reusable: 1000 * MIB };
            Ledger::new(log, state, files, Some(usage)).level(Enough)
        };
        assert_eq!([level(128), level(64), level(63)], [Enough, Short, Full]);
    }

    #[test]
    fn the_log_for_a_peer_takes_only_what_causes_no_warning() {
        assert_eq!(ledger(1000, 100, 0).held_log(), 634 * MIB);
        assert_eq!(ledger(300, 100, 0).held_log(), MIN_HELD_LOG);
    }

    #[test]
    fn a_backup_leaves_the_next_snapshot_and_the_reserve_on_a_disk_that_may_be_shared() {
        let own = ledger(1000, 100, 0);
        let kept = |free, capacity| own.kept_free_on(Space { free: free * MIB, capacity }, [own.log; 2]);
        assert_eq!([kept(1000, 1 << 40), kept(1001, 1 << 41)], [Some(260 * MIB); 2]);
        assert_eq!(kept(500, 1 << 40), None);
    }
}
