//! [`Versions`]: the replicated part of upgrades. The tags are part of the snapshot format.

use std::{mem, sync::Arc};

use quorate_core::{Index, LogId, NodeId, Term};

use super::{CurrentVersion, InitialPiece};
use crate::{
    apply::Switch,
    codec::{envelope::Envelope, names::Application},
    confirm::{Announcement, Pause},
    error::Stopped,
    legacy,
    members::MemberList,
};

#[derive(Debug)]
pub(crate) struct Versions {
    /// `None` until the initial state is recorded or the version is raised.
    recorded: Option<Recorded>,
    /// The part of the initial state that has been applied.
    pieces: Vec<u8>,
    releases: Releases,

    // The remaining fields are not replicated.
    /// The version of this node's release.
    release: u32,
    names: Application,
    current: Arc<CurrentVersion>,
}

/// What the log has recorded about the state.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Recorded {
    /// The version of the state, or 0 if only the initial state has been recorded.
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(fixed64, optional, tag = "2")]
    initial_hash: Option<u64>,
}

impl Recorded {
    /// For a cluster that has never recorded its initial state.
    const FIRST: Self = Self { version: 1, initial_hash: None };
}

/// The replicated knowledge of the members' releases.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Releases {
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

/// The next entry that the cluster needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Due {
    Initial,
    Migrate(u32),
    Switch(u32),
}

impl Versions {
    pub(crate) fn new(release: u32, names: Application, current: Arc<CurrentVersion>) -> Self {
        Self { recorded: None, pieces: Vec::new(), releases: Releases::default(), release, names, current }
    }

    /// Returns the version of the application's state.
    pub(crate) fn version(&self) -> u32 {
        self.recorded.map_or(1, |recorded| recorded.version.max(1))
    }

    pub(crate) const fn release(&self) -> u32 {
        self.release
    }

    /// Notes that the state has been migrated to `version`.
    pub(crate) fn set_version(&mut self, version: u32) {
        self.recorded = Some(Recorded { version, ..self.recorded.unwrap_or_default() });
    }

    /// Tells the node's callers which version the state has.
    pub(crate) fn publish(&self) {
        self.current.set(self.version(), self.commands_unknown_to_rollback());
    }

    /// Returns the next entry that the cluster needs, once it has its initial state.
    pub(crate) fn due(&self, members: &MemberList) -> Option<Due> {
        if self.awaits_first_version() {
            return first_version(members).map(Due::Migrate);
        }
        self.offered_version(members).map(Due::Switch)
    }

    // ---- the initial state ----

    /// Returns whether the log has recorded neither an initial state nor a version.
    pub(crate) const fn is_blank(&self) -> bool {
        self.recorded.is_none()
    }

    /// Returns whether the initial state is recorded, and has yet to be migrated to the founders' version.
    pub(crate) fn awaits_first_version(&self) -> bool {
        self.recorded.is_some_and(|recorded| recorded.version == 0)
    }

    /// Adds a piece if the cluster still `takes_initial_state`. Returns the state once it is whole.
    pub(crate) fn add_piece(&mut self, piece: &InitialPiece, takes_initial_state: bool) -> Option<Vec<u8>> {
        if piece.offset == 0 {
            self.pieces.clear();
        }

        let is_next = piece.offset == self.pieces.len() as u64;
        if !takes_initial_state || !is_next {
            return None;
        }

        self.pieces.extend_from_slice(&piece.bytes);
        (self.pieces.len() as u64 >= piece.total).then(|| mem::take(&mut self.pieces))
    }

    pub(crate) const fn has_pieces(&self) -> bool {
        !self.pieces.is_empty()
    }

    pub(crate) fn drop_pieces(&mut self) {
        self.pieces = Vec::new();
    }

    pub(crate) const fn record_initial_state(&mut self, initial_hash: Option<u64>) {
        self.recorded = Some(Recorded { version: 0, initial_hash });
    }

    /// Notes that it is too late for an initial state.
    pub(crate) fn skip_initial_state(&mut self) {
        self.recorded.get_or_insert(Recorded::FIRST);
    }

    /// Returns the hash of the state with which the cluster was formed, if that is known.
    pub(crate) fn initial_hash(&self) -> Option<u64> {
        self.recorded?.initial_hash
    }

    /// Returns the highest version to which the state may be migrated without a pause, if there is one.
    pub(crate) fn next_version(&self, members: &MemberList, is_legacy: bool) -> Option<u32> {
        if self.awaits_first_version() {
            return first_version(members);
        }
        if is_legacy { legacy::next_version(members, self.version()) } else { None }
    }

    // ---- the members' releases ----

    /// Records what a member says about its release. Returns whether that counts.
    pub(crate) fn announce(&mut self, members: &MemberList, announcement: Announcement) -> bool {
        let version = self.version();
        let Releases { application, announcements, commands_of_version } = &mut self.releases;
        let Some(member) = members.members.iter().find(|member| member.id == announcement.node) else {
            return false;
        };

        // A cluster belongs to the application whose names it has recorded.
        let is_foreign =
            application.as_ref().is_some_and(|bound| announcement.application.is_foreign_to(bound));
        if is_foreign {
            return false;
        }

        if member.app_version <= version {
            commands_of_version.clone_from(&announcement.application.commands);
        }
        if application.is_none() {
            *application = Some(announcement.application.clone());
        }
        announcements.retain(|earlier| earlier.node != announcement.node);
        announcements.push(announcement);
        true
    }

    pub(crate) fn announcement_of(&self, node: u64) -> Option<&Announcement> {
        self.releases.announcements.iter().find(|announcement| announcement.node == node)
    }

    /// Forgets the nodes that are not members.
    pub(crate) fn retain_members(&mut self, is_member: impl Fn(u64) -> bool) {
        self.releases.announcements.retain(|announcement| is_member(announcement.node));
    }

    /// Returns whether a member that is not absent leaves switches to the operator.
    pub(crate) fn is_manual(&self, members: &MemberList) -> bool {
        let mut announcements = self.releases.announcements.iter();
        announcements
            .any(|announcement| announcement.is_manual && !members.absent.contains(&announcement.node))
    }

    /// Checks that the state belongs to this application.
    pub(crate) fn check_application(&self) -> Result<(), Stopped> {
        match &self.releases.application {
            Some(bound) if self.names.is_foreign_to(bound) => {
                Err(Stopped::OtherApplication { names: [&bound.commands[..], &bound.fields].concat() })
            }
            _ => Ok(()),
        }
    }

    /// Returns this release's commands that the one before a pending switch lacks.
    fn commands_unknown_to_rollback(&self) -> Vec<String> {
        let known = &self.releases.commands_of_version;
        if self.release <= self.version() || known.is_empty() {
            return Vec::new();
        }
        self.names.commands.iter().filter(|name| !known.contains(name)).cloned().collect()
    }

    /// Returns the version that each member runs and offers. A node that is still joining may never succeed, and an
    /// absent one may never return, so they do not count.
    pub(crate) fn offers(&self, members: &MemberList) -> impl Iterator<Item = (NodeId, u32)> {
        let MemberList { members, joining, absent, .. } = members;
        let members =
            members.iter().filter(|member| !joining.contains(&member.id) && !absent.contains(&member.id));
        members.map(|member| {
            let offers = self.announcement_of(member.id).map_or(1, |announcement| announcement.offers);
            (NodeId(member.id), offers.min(member.app_version))
        })
    }

    /// Returns the highest version that all members offer, if it is a new one.
    pub(crate) fn offered_version(&self, members: &MemberList) -> Option<u32> {
        self.offers(members).map(|(_, version)| version).min().filter(|version| *version > self.version())
    }

    // ---- switching ----

    /// Returns the pause that `node` begins in `entry`, in order to switch, unless no switch is due.
    pub(crate) fn pause_for_switch(
        &self,
        members: &MemberList,
        entry: LogId,
        envelope: Option<Envelope>,
        node: u64,
    ) -> Option<Pause> {
        let may_pause = self.offered_version(members).is_some() && self.announcement_of(node).is_some();
        if !may_pause {
            return None;
        }

        let envelope = envelope.map(|envelope| envelope.seal(&[]).into()).unwrap_or_default();
        Some(Pause { index: entry.index.0, term: entry.term.0, node, envelope, ..Pause::default() })
    }

    /// Returns whether the entry that ends `pause` may switch to `version`. `confirmed` is the last confirmation.
    pub(crate) fn may_switch(
        &self,
        members: &MemberList,
        version: u32,
        pause: &Pause,
        confirmed: u64,
    ) -> bool {
        let is_offered = self
            .offered_version(members)
            .is_some_and(|offered| (self.version() + 1..=offered).contains(&version));

        // The dry run vouches only for the confirmed state at the pause.
        let is_confirmed = confirmed >= pause.index;
        is_offered && is_confirmed && !pause.keeps_state
    }

    /// Returns the migration to `version`, as if it ran in `entry`.
    pub(crate) fn switch_to(&self, version: u32, (entry, envelope): (LogId, Option<Envelope>)) -> Switch {
        Switch {
            entry,
            envelope,
            versions: self.version() + 1..=version,
            applied_at: entry.index,
            fires_timers: false,
        }
    }

    /// Binds the cluster to the names of the release with which `node` has switched it.
    pub(crate) fn adopt_names_of(&mut self, node: u64) {
        let names = self.announcement_of(node).map(|announcement| announcement.application.clone());
        self.releases.commands_of_version = names.clone().unwrap_or_default().commands;
        self.releases.application = names;
    }

    // ---- snapshots and replays ----

    pub(crate) fn stored(&self) -> (Option<Recorded>, Releases) {
        (self.recorded, self.releases.clone())
    }

    /// Takes what [`Versions::stored`] has returned.
    pub(crate) fn set_stored(&mut self, recorded: Option<Recorded>, releases: Releases) {
        self.recorded = recorded;
        self.releases = releases;
        self.drop_pieces();
    }

    /// Checks that this release can continue from the state's version and application.
    pub(crate) fn check_release(&self) -> Result<(), Stopped> {
        self.check_application()?;

        let (cluster, release) = (self.version(), self.release);
        if cluster > release {
            return Err(Stopped::Outdated { cluster, release });
        }
        Ok(())
    }

    /// Notes that the state is a new one of this release, which no migration has led to.
    pub(crate) const fn begin_anew(&mut self) {
        self.recorded = Some(Recorded { version: self.release, initial_hash: None });
    }

    pub(crate) fn forget_releases(&mut self) {
        self.releases = Releases::default();
    }
}

/// Returns the version of a new cluster. A founder that is slow to start must not hold it up.
fn first_version(members: &MemberList) -> Option<u32> {
    members.started().map(|member| member.app_version).min()
}

/// Returns the entry that began a pause, and its envelope.
pub(crate) fn position_of(pause: &Pause) -> (LogId, Option<Envelope>) {
    (LogId::new(Term(pause.term), Index(pause.index)), Envelope::open(&pause.envelope).0)
}
