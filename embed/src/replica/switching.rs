//! What the members' releases offer, and the switch to a new version (decision 52).

use quorate_core::{Index, LogId, NodeId, StateMachine, Term};
use quorate_runtime_tokio::BoxFuture;

use super::{Replica, Runner, control::EndHold};
use crate::{
    confirm::Hold,
    error::Stopped,
    format::{envelope::Envelope, names::Application},
    members::MemberList,
    state::{Switch, Verdict, disk::Check},
};

/// What a member says about the release that it runs. The tags are part of the log and snapshot formats.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Announcement {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    /// The highest version whose migration it has rehearsed.
    #[prost(uint32, tag = "2")]
    pub(crate) offers: u32,
    /// Whether a switch needs the operator's word.
    #[prost(bool, tag = "3")]
    pub(crate) is_manual: bool,
    #[prost(message, required, tag = "4")]
    application: Application,
    /// The paths of the variants in its commands.
    #[prost(string, repeated, tag = "5")]
    variants: Vec<String>,
}

/// The replicated knowledge of the members' releases.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Releases {
    /// The names of the first release that announced itself, or of the last that has switched the version.
    #[prost(message, optional, tag = "1")]
    application: Option<Application>,
    /// The latest of each member.
    #[prost(message, repeated, tag = "2")]
    announcements: Vec<Announcement>,
    /// The variants of the last release that had the cluster's version. A rollback would return to it.
    #[prost(string, repeated, tag = "3")]
    variants_of_version: Vec<String>,
}

impl Releases {
    fn of(&self, node: u64) -> Option<&Announcement> {
        self.announcements.iter().find(|announcement| announcement.node == node)
    }

    /// Forgets the nodes that are not members.
    pub(super) fn retain(&mut self, is_member: impl Fn(u64) -> bool) {
        self.announcements.retain(|announcement| is_member(announcement.node));
    }

    /// Returns whether a member that is not absent leaves switches to the operator.
    pub(super) fn is_manual(&self, members: &MemberList) -> bool {
        self.announcements
            .iter()
            .any(|announcement| announcement.is_manual && !members.absent.contains(&announcement.node))
    }
}

impl<M: StateMachine> Replica<M> {
    /// Returns what this node must announce, unless the cluster knows it.
    pub(super) fn due_announcement(
        &self,
        node: NodeId,
        offers: u32,
        is_manual: bool,
    ) -> Option<Announcement> {
        let application = self.names.application.clone();
        let own = Announcement { node: node.0, offers, is_manual, application, variants: self.names.paths() };

        let is_known = self.releases.of(node.0) == Some(&own);
        let is_due = self.is_typed() && !is_known;
        is_due.then_some(own)
    }

    pub(super) fn announce(&mut self, announcement: Announcement) {
        let version = self.version();
        let Releases { application, announcements, variants_of_version } = &mut self.releases;
        let Some(member) = self.members.members.iter().find(|member| member.id == announcement.node) else {
            return;
        };

        // A cluster belongs to the application whose names it has recorded.
        let is_foreign =
            application.as_ref().is_some_and(|bound| announcement.application.is_foreign_to(bound));
        if is_foreign {
            return;
        }

        if member.app_version <= version {
            variants_of_version.clone_from(&announcement.variants);
        }
        if application.is_none() {
            *application = Some(announcement.application.clone());
        }
        announcements.retain(|earlier| earlier.node != announcement.node);
        announcements.push(announcement);

        if let Err(foreign) = self.check_application() {
            self.monitor.fail(foreign);
        }
        self.publish_variants();
    }

    /// Checks that the state belongs to this application.
    pub(super) fn check_application(&self) -> Result<(), Stopped> {
        match &self.releases.application {
            Some(bound) if self.names.application.is_foreign_to(bound) => {
                Err(Stopped::OtherApplication { names: [&bound.commands[..], &bound.fields].concat() })
            }
            _ => Ok(()),
        }
    }

    /// Tells the node which of its variants it must not propose.
    pub(super) fn publish_variants(&self) {
        if self.rebuilds_until.is_some() {
            return;
        }

        // Each variant is paired with the member that lacks it.
        let mut unknown = Vec::new();
        for announcement in &self.releases.announcements {
            if self.members.absent.contains(&announcement.node) {
                continue;
            }
            for variant in self.names.unknown_to(&announcement.variants) {
                unknown.push((Some(NodeId(announcement.node)), variant));
            }
        }

        // Until the switch, a rollback can return to the previous release.
        let is_switch_pending = self.adapter.version() > self.version();
        if is_switch_pending {
            for variant in self.names.unknown_to(&self.releases.variants_of_version) {
                unknown.push((None, variant));
            }
        }

        self.monitor.set_unknown_variants(unknown);
    }

    /// Returns the version that each member runs and has rehearsed. A node that is still joining may never succeed, and an
    /// absent one may never return, so they do not count.
    pub(super) fn offers(&self) -> impl Iterator<Item = (NodeId, u32)> {
        let MemberList { members, joining, absent, .. } = &self.members;
        let members =
            members.iter().filter(|member| !joining.contains(&member.id) && !absent.contains(&member.id));
        members.map(|member| {
            let offers = self.releases.of(member.id).map_or(1, |announcement| announcement.offers);
            (NodeId(member.id), offers.min(member.app_version))
        })
    }

    /// Returns the highest version that all members offer, if it is a new one.
    pub(super) fn offered_version(&self) -> Option<u32> {
        self.offers().map(|(_, version)| version).min().filter(|version| *version > self.version())
    }

    pub(super) fn hold_for_switch(&mut self, entry: LogId, envelope: Option<Envelope>, node: u64) {
        let may_hold = self.current_hold().is_none()
            && self.offered_version().is_some()
            && self.releases.of(node).is_some();
        if !may_hold {
            return;
        }

        let envelope = envelope.map(|envelope| envelope.seal(&[]).into()).unwrap_or_default();
        self.hold(Hold { index: entry.index.0, term: entry.term.0, node, envelope, ..Hold::default() });
    }

    /// Returns why the switch to `version` would fail. During a hold, it tries exactly what [`Replica::end_hold`] does.
    /// Otherwise the time comes from `envelope`.
    pub(super) fn rehearse(&self, version: u32, envelope: Option<Envelope>) -> Result<(), String> {
        let hold = self.current_hold().filter(|hold| !hold.keeps_state);
        let switch = self.switch_to(version, hold, envelope);

        // During a hold, commands are waiting, so the migration runs only once.
        let runs_twice = hold.is_none();
        self.adapter.rehearse(self.machine(), switch, runs_twice)
    }

    /// Begins a check of this release. Its types are those of the state after its own migration.
    pub(super) fn check_release(
        &self,
        check: Check,
        envelope: Option<Envelope>,
    ) -> Option<BoxFuture<Verdict>> {
        let switch =
            matches!(check, Check::AllRows).then(|| self.switch_to(self.adapter.version(), None, envelope));
        self.adapter.check_release(self.machine(), check, switch)
    }

    fn switch_to(&self, version: u32, hold: Option<&Hold>, envelope: Option<Envelope>) -> Switch {
        let (entry, envelope) = match hold {
            Some(hold) => position_of(hold),
            None => (self.last.unwrap_or(LogId::ZERO), envelope),
        };
        Switch {
            entry,
            envelope,
            versions: self.version() + 1..=version,
            applied_at: entry.index,
            fires_timers: false,
        }
    }

    /// Ends the hold, and switches the version if the entry asks for that and it is still possible.
    pub(super) fn end_hold(
        &mut self,
        index: Index,
        EndHold { hold, switch_to }: EndHold,
        runner: Option<&mut dyn Runner<M>>,
    ) {
        let is_offered =
            self.offered_version().is_some_and(|offered| (self.version() + 1..=offered).contains(&switch_to));
        let count = &mut self.count;
        let Some(hold) = count.hold.clone().filter(|current| current.index == hold) else { return };
        count.release();

        // The rehearsal vouches only for the confirmed state at the hold.
        let is_confirmed = count.confirmed.index >= hold.index;
        if !is_offered || !is_confirmed || hold.keeps_state {
            return;
        }

        // Every node snapshots and drops its log, so that no replica needs the old commands again.
        count.obsolete = index.0;

        let (entry, envelope) = position_of(&hold);
        self.migrate(index, entry, envelope, switch_to, runner);

        let holder = self.releases.of(hold.node).cloned();
        self.releases.application = holder.as_ref().map(|holder| holder.application.clone());
        self.releases.variants_of_version = holder.map(|holder| holder.variants).unwrap_or_default();
        self.publish_variants();

        self.changed(index, 0);
        self.compare(index);
    }
}

/// Returns the entry that began a hold, and its envelope.
fn position_of(hold: &Hold) -> (LogId, Option<Envelope>) {
    (LogId::new(Term(hold.term), Index(hold.index)), Envelope::open(&hold.envelope).0)
}
