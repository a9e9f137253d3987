//! What each member's release supports, as it is published in the member list.

use crate::members::{FIRST_VERSION, MemberList};

/// The revision of this crate's protocol. Release 0.1.1 has [`FIRST_VERSION`], and 0.1.2 has 3.
pub(crate) const PROTOCOL: u32 = 4;

/// The first revision that can reset the clock.
pub(super) const RESET_PROTOCOL: u32 = 4;

/// The first revision that confirms states in the log.
pub(super) const CONFIRM_PROTOCOL: u32 = 4;

/// The highest [`App::VERSION`](crate::App::VERSION) that fits into a member's record.
pub(crate) const MAX_APP_VERSION: u32 = 1 << 24;

/// The two parts of a [`Record::version`](crate::members::Record::version): the protocol in the low byte, and the
/// application's version less 1 above it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Release {
    pub(crate) protocol: u32,
    pub(crate) app: u32,
}

impl Release {
    pub(crate) const fn pack(self) -> u32 {
        (self.app - 1) << 8 | self.protocol
    }

    pub(crate) const fn unpack(version: u32) -> Self {
        Self { protocol: version & 0xff, app: (version >> 8) + 1 }
    }

    /// Returns whether this is the first release of the crate, which knows neither versions nor the initial state,
    /// and includes replies in its hashes.
    pub(crate) const fn is_first(self) -> bool {
        self.protocol <= FIRST_VERSION
    }

    /// Returns what all members that have started support, or `None` if none has started.
    pub(super) fn of_started(list: &MemberList) -> Option<Self> {
        let started = list.members.iter().filter(|member| member.version > 0);
        let releases = started.map(|member| Self::unpack(member.version));
        releases.reduce(|a, b| Self { protocol: a.protocol.min(b.protocol), app: a.app.min(b.app) })
    }

    /// Returns what all members support, or `None` if one has not started yet.
    pub(super) fn of_all(list: &MemberList) -> Option<Self> {
        let have_all_started = list.members.iter().all(|member| member.version > 0);
        if have_all_started { Self::of_started(list) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::{Record, Registry};
    use crate::{
        replica::Replica,
        state::{Machine, Nothing},
    };

    fn list(versions: &[u32]) -> MemberList {
        let members = versions.iter().map(|version| Record { version: *version, ..Record::default() });
        MemberList { members: members.collect(), ..MemberList::new() }
    }

    #[test]
    fn a_learner_is_replaced_in_one_change_only_if_no_member_can_run_the_first_release() {
        let mut replica =
            Replica::new::<crate::Plain<_>>(Machine::new(Nothing), std::sync::Arc::default()).unwrap();
        for (other, raised_version, expected) in [(2, 0, false), (0, 0, false), (2, 3, false), (3, 3, true)] {
            replica.members = MemberList { raised_version, ..list(&[PROTOCOL, other]) };
            assert_eq!(replica.can_replace_learner(), expected, "{:?}", replica.members);
        }
    }

    #[test]
    fn the_common_release_is_the_minimum_of_each_part() {
        assert_eq!(Release::unpack(FIRST_VERSION), Release { protocol: 2, app: 1 });
        assert_eq!(Release { protocol: 3, app: MAX_APP_VERSION }.pack(), 0xffff_ff03);
        assert_eq!(Release::of_all(&list(&[0x203, 0x104])), Some(Release { protocol: 3, app: 2 }));
        assert_eq!(Release::of_all(&list(&[0x203, 0])), None);
        assert_eq!(Release::of_started(&list(&[0x203, 0])), Some(Release { protocol: 3, app: 3 }));
    }
}
