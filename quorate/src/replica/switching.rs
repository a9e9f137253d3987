//! What the members' releases offer, and the switch to a new version (decision 67).

use quorate_core::{Index, LogId, NodeId, StateMachine, Term};
use quorate_runtime_tokio::BoxFuture;

use super::{Replica, Runner};
use crate::{
    apply::{Check, Switch, Verdict},
    codec::{envelope::Envelope, names::Application},
    confirm::Hold,
    error::Stopped,
    members::MemberList,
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
    pub(crate) application: Application,
    /// Its build, or [`STOPPING`](crate::confirm::STOPPING). It is 0 in a [`legacy`](crate::legacy) entry.
    #[prost(fixed64, tag = "6")]
    pub(crate) build: u64,
    /// The leader says that the member does not answer. Only `node` is set then.
    #[prost(bool, tag = "7")]
    pub(crate) is_silent: bool,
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
    /// The [commands](Application::commands) of the last release that had the cluster's version. A rollback would return
    /// to it.
    #[prost(string, repeated, tag = "4")]
    commands_of_version: Vec<String>,
}

impl Releases {
    pub(super) fn of(&self, node: u64) -> Option<&Announcement> {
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
    pub(super) fn announce(&mut self, index: Index, announcement: Announcement) {
        if announcement.is_silent {
            self.count.announce(index.0, announcement.node, None);
            return;
        }

        let version = self.version();
        let Releases { application, announcements, commands_of_version } = &mut self.releases;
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
            commands_of_version.clone_from(&announcement.application.commands);
        }
        if announcement.build != 0 {
            self.count.announce(index.0, announcement.node, Some(announcement.build));
        }
        if application.is_none() {
            *application = Some(announcement.application.clone());
        }
        announcements.retain(|earlier| earlier.node != announcement.node);
        announcements.push(announcement);

        if let Err(foreign) = self.check_application() {
            self.monitor.fail(foreign);
        }
    }

    /// Checks that the state belongs to this application.
    pub(super) fn check_application(&self) -> Result<(), Stopped> {
        match &self.releases.application {
            Some(bound) if self.names.is_foreign_to(bound) => {
                Err(Stopped::OtherApplication { names: [&bound.commands[..], &bound.fields].concat() })
            }
            _ => Ok(()),
        }
    }

    /// Returns this release's commands that the one before a pending switch lacks.
    pub(super) fn commands_unknown_to_rollback(&self) -> Vec<String> {
        let known = &self.releases.commands_of_version;
        if self.adapter.version() <= self.version() || known.is_empty() {
            return Vec::new();
        }
        self.names.commands.iter().filter(|name| !known.contains(name)).cloned().collect()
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

    /// Returns why the switch to `version` would fail. During a hold, it tries exactly what [`Replica::switch`] does.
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

    /// Ends the `hold`, and switches to `version` if that is still possible.
    pub(super) fn switch(
        &mut self,
        index: Index,
        version: u32,
        hold: u64,
        runner: Option<&mut dyn Runner<M>>,
    ) {
        let is_offered =
            self.offered_version().is_some_and(|offered| (self.version() + 1..=offered).contains(&version));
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
        self.migrate(index, entry, envelope, version, runner);

        let names = self.releases.of(hold.node).map(|holder| holder.application.clone());
        self.releases.commands_of_version = names.clone().unwrap_or_default().commands;
        self.releases.application = names;

        self.changed(index, 0);
        self.compare(index);
    }
}

/// Returns the entry that began a hold, and its envelope.
fn position_of(hold: &Hold) -> (LogId, Option<Envelope>) {
    (LogId::new(Term(hold.term), Index(hold.index)), Envelope::open(&hold.envelope).0)
}
