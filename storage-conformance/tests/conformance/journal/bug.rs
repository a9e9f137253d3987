//! The bugs that can be planted in the store.

/// Declares each bug with the check that must catch it.
macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident => $check:literal,)*) => {
        /// A mistake that a store's author could make. Each is planted in [`Journal`](super::Journal), to be caught.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$bug),*];

            /// The check that must catch it; others may as well.
            pub const fn caught_by(self) -> &'static str {
                match self {
                    $(Self::$bug => $check,)*
                }
            }
        }
    };
}

bugs! {
    /// A commit returns before it is synced.
    AckBeforeSync => "crash_points",
    /// Term and vote go into a write of their own, before the entries that belong to them.
    VoteApart => "crash_points",
    /// A record is believed whatever its checksum says.
    ChecksumIgnored => "crash_points",
    /// A torn record at the end is skipped, and what comes next is appended after it.
    TornTailKept => "crash_points",
    /// The journal is cut off at the first bad record, even if good ones follow.
    DamageTakenForTornTail => "notices_damage",
    /// The journal that takes the place of the old one is renamed before it is synced.
    RewriteNotSynced => "crash_points",
    /// The directory is not synced after the journal was renamed.
    RewriteNotInDirectory => "crash_points",
    /// The names that are there when it is opened are taken to be durable.
    NamesTakenForDurable => "crash_points",
    /// What is in the file when it is opened is taken to be durable.
    WritesTakenForDurable => "crash_points",
    /// The journal that is read back forgets truncations.
    TruncationNotReplayed => "truncates",
    /// A truncation in the middle of a batch keeps all of it.
    StaleTail => "truncates",
    /// A compaction in the middle of a batch removes all of it.
    CompactionTakesBatch => "begins_later",
    /// The membership at the base is not changed with it.
    MembershipAtBaseLost => "begins_later",
    /// A new incarnation is not written.
    IncarnationNotDurable => "incarnations_are_new",
    /// A write of an earlier incarnation is taken.
    StaleIncarnation => "refuses_what_does_not_fit",
    /// A write that is not the next one is taken.
    AnyOrder => "refuses_what_does_not_fit",
    /// A hard state of an earlier term is taken.
    TermGoesBack => "refuses_what_does_not_fit",
    /// Another vote in the same term is taken.
    SecondVote => "refuses_what_does_not_fit",
    /// Entries of an earlier term than those before them are taken.
    TermsDecrease => "refuses_what_does_not_fit",
    /// Entries that leave a gap are taken.
    Gap => "refuses_what_does_not_fit",
    /// A log may begin later without any snapshot.
    CompactionUnguarded => "refuses_what_does_not_fit",
    /// A snapshot may be installed that is not there.
    InstallationUnguarded => "refuses_what_does_not_fit",
    /// A compaction counts on a snapshot that is not in the log.
    CompactionOnForeign => "refuses_what_does_not_fit",
    /// The groups' ids are cut to 32 bits.
    GroupsMixed => "keeps_groups_apart",
    /// A load gives all there is.
    LoadUnbounded => "loads_what_is_asked_for",
    /// A load gives nothing if the first entry is larger than its limit.
    LoadNothing => "loads_what_is_asked_for",
    /// A load below the base gives what is above it.
    LoadFromBase => "begins_later",
    /// A reader looks at the log twice.
    ReadTwice => "reads_beside_the_writer",
    /// Nothing is latched: after a failed sync the next commit is tried as if nothing had happened.
    NoLatch => "io_errors",
    /// A failed sync is tried again.
    SyncAgain => "io_errors",
    /// A snapshot that fails to be synced concerns nobody else.
    SnapshotSyncNotLatched => "io_errors",
    /// A snapshot's name is there before its bytes are synced.
    PublishedNotSynced => "snapshot_crash_points",
    /// The directory is not synced after a snapshot was renamed.
    PublishedNotInDirectory => "snapshot_crash_points",
    /// A transfer is resumed where its file ends, synced or not.
    ResumeAtEnd => "snapshot_crash_points",
    /// A transfer is resumed with the bytes of another snapshot of the same entry.
    ResumeOther => "resumes_transfers",
    /// A transfer is always begun anew.
    ResumeNever => "resumes_transfers",
    /// What was received is not compared with what was announced.
    ReceivedUnchecked => "refuses_other_bytes",
    /// More may be received than was announced.
    ReceivedMore => "refuses_other_bytes",
    /// Two snapshots may be taken at once.
    TwoTakes => "stages_one_at_a_time",
    /// A snapshot that is dropped is published.
    DroppedIsPublished => "stages_one_at_a_time",
    /// Only the newest snapshot is kept, whether the log can rest on it or not.
    OnlyNewestKept => "names_what_the_log_rests_on",
    /// Recovery names the newest snapshot, whether it is in the log or not.
    NamesForeign => "names_what_the_log_rests_on",
    /// A snapshot is read by its name, for as long as that is there.
    ReadByName => "reads_what_is_removed",
    /// A snapshot's bytes are not checked when they are read.
    SnapshotUnchecked => "notices_damage",
    /// What is left of snapshots that were not published stays on the disk.
    LeftBehind => "leaves_nothing_behind",
    /// A group's creation is not synced.
    CreationNotSynced => "group_crash_points",
    /// A group may be created over one that is here.
    CreationOverwrites => "creates_groups",
    /// Groups that were removed are listed.
    ListsRemoved => "lists_groups",
    /// A group's removal is not synced.
    RemovalNotSynced => "group_crash_points",
    /// The files of a group are removed before it is durable that it is.
    FilesRemovedFirst => "group_crash_points",
    /// A group that was removed may be created again.
    RemovedTakenAgain => "removes_groups",
    /// The journal that takes the place of the old one has forgotten which groups were removed.
    RemovedForgotten => "removes_groups",
    /// Writes of groups that are not here are skipped.
    RemovedIgnored => "removes_groups",
    /// The snapshots of a group that was removed stay on the disk.
    RemovedStays => "leaves_nothing_of_removed_groups",
    /// Who stages a snapshot of a group that is removed may go on, and what he staged stays.
    StagedStays => "leaves_nothing_of_removed_groups",
    /// What is staged of a group that was removed can be written on.
    StagedOn => "removes_what_is_staged",
    /// The incarnations of many that are recovered at once are not written.
    ManyNotDurable => "recovers_many",
    /// Recovered at once, each gets what the first one has.
    ManyAlike => "recovers_many",
    /// Of a commit, each group's writes are a record of their own, the last group's first.
    GroupsOutOfOrder => "group_crash_points",
    /// What stands before a refused write in a commit is there.
    RefusedHalfDone => "refuses_one_group_alone",
    /// A refusal names the first group of the commit.
    RefusedWrongly => "refuses_one_group_alone",
}
