//! Event counters, which show whether a run exercised each fault and protocol path. Their names are JSON
//! keys.

use std::{
    collections::BTreeMap,
    ops::{AddAssign, Index, IndexMut},
};

use crate::Profile;

/// The faults or the workload without which an event is not expected.
enum Needs {
    Nothing,
    Network,
    Disk,
    AnyFault,
    Mixed,
    Lies,
    Sleep,
    Leases,
}

macro_rules! counts {
    ($($variant:ident => $name:literal, $needs:ident;)*) => {
        /// A kind of event that the simulator counts.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Count {
            $(#[doc = $name] $variant,)*
        }

        impl Count {
            /// All variants.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the counter's name, as used in text and JSON output.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            const fn needs(self) -> Needs {
                match self { $(Self::$variant => Needs::$needs,)* }
            }
        }
    };
}

counts! {
    Steps => "steps", Nothing;
    Ticks => "ticks", Nothing;
    Sent => "messages sent", Nothing;
    Delivered => "messages delivered", Nothing;
    Lost => "messages lost", Network;
    Cut => "messages cut off", Network;
    Duplicated => "messages duplicated", Network;
    Replayed => "messages replayed", Network;
    Vague => "hints made vague", Nothing;
    Corrupted => "messages corrupted", Network;
    Clogs => "links clogged", Network;
    Cuts => "partitions", Network;
    OneWay => "one-way cuts", Network;
    Crashes => "crashes", AnyFault;
    CrashesAtAction => "crashes between actions", Disk;
    LostWrites => "writes lost in crashes", AnyFault;
    KeptWrites => "unreported writes kept by crashes", AnyFault;
    Pauses => "pauses", Mixed;
    DiskFailures => "disk failures", Disk;
    Stalls => "disk stalls", Disk;
    SlowApplies => "state machine stalls", Disk;
    Full => "disks that are full", Disk;
    Rotten => "disks that rot", Disk;
    Damaged => "nodes that find their disk damaged", Disk;
    Forgotten => "disks that forget", Lies;
    TornWrites => "commits torn between writes", AnyFault;
    Reopened => "groups started again in their process", Disk;
    CrashLoops => "crash loops", Disk;
    LostTails => "leaders that lost their tail", Disk;
    Flaps => "links that flap", Network;
    Replaced => "nodes replaced under a new id", Mixed;
    Storms => "storms of transfers", Mixed;
    Jumps => "clock jumps", Mixed;
    EarlyTicks => "ticks that were not due", Mixed;
    Holds => "leaders held up", Network;
    Splits => "leaders that lost a minority", Mixed;
    Elections => "leaders elected", Nothing;
    LeaderChanges => "leader changes", AnyFault;
    PreCandidacies => "pre-candidacies", Nothing;
    Candidacies => "candidacies", Nothing;
    Truncations => "truncations", AnyFault;
    Conflicts => "conflicts", Nothing;
    Commits => "entries committed", Nothing;
    Loads => "loads", Nothing;
    SnapshotsTaken => "snapshots taken", Nothing;
    Compactions => "compactions", Nothing;
    SnapshotsSent => "snapshots sent", Nothing;
    SnapshotsFailed => "snapshots that broke off", AnyFault;
    SnapshotsArrived => "snapshots that arrived", Nothing;
    SnapshotsRelayed => "snapshots that another node sent", AnyFault;
    SnapshotsUnwanted => "snapshots that nobody wanted", Nothing;
    Installs => "snapshots installed", Nothing;
    Restores => "states restored from snapshots", Nothing;
    Memberships => "memberships appended by leaders", Nothing;
    JointMemberships => "joint memberships", Mixed;
    Changes => "membership changes taken", Mixed;
    Changed => "membership changes done", Mixed;
    Provisioned => "nodes added", Mixed;
    Removed => "removed nodes that end", Mixed;
    Lingering => "removed nodes that go on", Mixed;
    Meddling => "campaigns, forgotten leaders and the like", Mixed;
    Transfers => "transfers taken", Mixed;
    Transferred => "transfers done", Mixed;
    TransfersAborted => "transfers that came to nothing", Mixed;
    TimeoutNows => "calls to campaign at once", Mixed;
    Proposals => "proposals taken", Nothing;
    Refused => "requests refused", Nothing;
    Retries => "requests sent again", Nothing;
    Unknown => "proposals of unknown outcome", AnyFault;
    Acknowledged => "proposals acknowledged", Nothing;
    Reads => "reads served", Nothing;
    LeaseReads => "lease reads served", Mixed;
    ReadsAtLeast => "reads of at least some index served", Nothing;
    ReadsAtFollowers => "reads served by followers", Nothing;
    IdleSpells => "idle spells", Sleep;
    LeadersAsleep => "leaders that fell asleep", Sleep;
    FollowersAsleep => "followers that fell asleep", Sleep;
    WokenByProposals => "leaders woken by proposals", Sleep;
    WokenByReads => "leaders woken by reads", Sleep;
    WokenByChanges => "leaders woken by changes and transfers", Sleep;
    WokenByMembers => "leaders woken by members", Sleep;
    WokenByReturns => "leaders woken by peers that are back", Sleep;
    WokenWithoutQuorum => "leaders woken by the loss of a quorum", Sleep;
    WokenByLeaders => "followers woken by their leader", Sleep;
    WokenByVotes => "followers woken by requests for votes", Sleep;
    WokenByLosses => "followers woken by the loss of their leader", Sleep;
    WokenByWishes => "followers woken by reads and campaigns", Sleep;
    LostAsleep => "leaders lost while everyone slept", Sleep;
    StepDowns => "leaders that stepped down", Sleep;
    LeasesOver => "leases that ended by their time", Leases;
    Guarded => "writes done by who held a lock", Leases;
    GuardedLate => "writes refused to who held a lock no more", Leases;
    Watched => "looks at what has changed", Leases;
    WatchedFar => "looks at what has changed since long ago", Leases;
}

impl Count {
    /// Returns whether runs of `profile` are expected to produce this event eventually.
    #[must_use]
    pub const fn is_expected_in(self, profile: Profile) -> bool {
        let mixed = !matches!(profile, Profile::Calm | Profile::Network | Profile::Disk);
        let network = mixed || matches!(profile, Profile::Network);
        let disk = mixed || matches!(profile, Profile::Disk);
        match self.needs() {
            Needs::Nothing => true,
            Needs::Lies => matches!(profile, Profile::Lies | Profile::Stale),
            Needs::Leases => false,
            Needs::Network => network,
            Needs::Disk => disk,
            Needs::AnyFault => network || disk,
            Needs::Mixed => mixed,
            Needs::Sleep => profile.may_sleep(),
        }
    }
}

/// The value of every [`Count`], and of any counters that only one workload has.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counts([u64; Count::ALL.len()], BTreeMap<&'static str, u64>);

impl Default for Counts {
    fn default() -> Self {
        Self([0; Count::ALL.len()], BTreeMap::new())
    }
}

impl Index<Count> for Counts {
    type Output = u64;

    fn index(&self, count: Count) -> &u64 {
        &self.0[count as usize]
    }
}

impl IndexMut<Count> for Counts {
    fn index_mut(&mut self, count: Count) -> &mut u64 {
        &mut self.0[count as usize]
    }
}

impl AddAssign<&Self> for Counts {
    fn add_assign(&mut self, other: &Self) {
        for (sum, more) in self.0.iter_mut().zip(&other.0) {
            *sum += more;
        }
        for (name, more) in &other.1 {
            self.add_named(name, *more);
        }
    }
}

impl Counts {
    /// Increments a counter.
    pub(crate) fn bump(&mut self, count: Count) {
        self[count] += 1;
    }

    /// Adds to one of the workload's own counters.
    pub(crate) fn add_named(&mut self, name: &'static str, amount: u64) {
        *self.1.entry(name).or_default() += amount;
    }

    /// Returns each counter's name and value. The workload's own counters come last.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        let own = self.1.iter().map(|(name, count)| (*name, *count));
        Count::ALL.iter().map(|count| (count.name(), self[*count])).chain(own)
    }
}
