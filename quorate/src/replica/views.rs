//! What a node's tasks read from its [`Replica`], without knowing its type.

use bytes::Bytes;
use quorate_core::{Entry, EntryKind, LogId, NodeId, StateMachine};
use quorate_runtime_tokio::{self as runtime, AnyMachine, BoxFuture};

use super::{PROTOCOL, Replica};
use crate::{
    apply::{Check, Trial, Verdict},
    codec::{CodecError, envelope::Envelope},
    confirm::{self, Announcement, Subject as _},
    problem::catch,
    task::{Readable, Reader},
    upgrade::{self, Due, position_of},
};

/// What the node itself reads.
pub(crate) trait View: Readable {
    fn maintenance(&self, is_space_low: bool) -> Option<BoxFuture<()>>;

    /// Begins to try an encoded command on a copy of the state, as if it were the next entry.
    fn begin_trial(&self, command: Bytes) -> Option<Trial>;
}

pub(crate) struct Readers {
    pub(crate) node: Reader<dyn View>,
    pub(crate) confirm: Reader<dyn confirm::View>,
    pub(crate) upgrade: Reader<dyn upgrade::View>,
}

impl<M: StateMachine> Replica<M> {
    /// `raft` must run a replica of this type.
    pub(crate) fn readers(raft: &runtime::Node<AnyMachine>) -> Readers {
        Readers {
            node: Reader::<dyn View>::new(raft, |machine| machine.downcast_ref::<Self>()),
            confirm: Reader::<dyn confirm::View>::new(raft, |machine| machine.downcast_ref::<Self>()),
            upgrade: Reader::<dyn upgrade::View>::new(raft, |machine| machine.downcast_ref::<Self>()),
        }
    }

    /// Like [`upgrade::View::dry_run`], but it does not catch a panic.
    pub(super) fn try_migration(&self, version: u32, envelope: Option<Envelope>) -> Result<(), String> {
        let pause = self.checker.current_pause().filter(|pause| !pause.keeps_state);
        let position = pause.map_or((self.state.last.unwrap_or(LogId::ZERO), envelope), position_of);
        let switch = self.state.versions.switch_to(version, position);

        // During a pause, commands are waiting, so the migration runs only once.
        let runs_twice = pause.is_none();
        self.state.adapter.dry_run(self.machine(), switch, runs_twice)
    }
}

impl<M: StateMachine> Readable for Replica<M> {
    fn is_undecided(&self) -> bool {
        self.checker.is_undecided()
    }
}

impl<M: StateMachine> View for Replica<M> {
    fn maintenance(&self, is_space_low: bool) -> Option<BoxFuture<()>> {
        self.state.adapter.maintenance(self.machine(), is_space_low)
    }

    fn begin_trial(&self, command: Bytes) -> Option<Trial> {
        let last = self.state.last.filter(|_| !self.checker.is_withdrawn())?;
        let entry = Entry {
            id: LogId::new(last.term, last.index.next()),
            kind: EntryKind::Command,
            payload: command,
        };
        catch(|| self.state.adapter.begin_trial(self.machine(), entry)).ok()?
    }
}

impl<M: StateMachine> confirm::View for Replica<M> {
    fn check_at_rest(&self) -> Option<bool> {
        self.checker.check_at_rest(&self.state, || self.checker.split_hash(&self.state))
    }

    fn arbitrary_field(&self) -> Option<String> {
        self.state.arbitrary_field()
    }

    fn takes_snapshots(&self) -> bool {
        self.state.is_typed() || self.machine().freeze().is_some()
    }

    fn export(&self) -> Result<Bytes, CodecError> {
        catch(|| self.state.adapter.export(self.machine()))
            .unwrap_or_else(|panic| Err(CodecError::Encode(format!("its serde code {panic}"))))
    }

    fn members_on_this_release(&self) -> Vec<NodeId> {
        let own = (PROTOCOL, self.state.versions.release());
        let members =
            self.state.members.members.iter().filter(|member| (member.protocol, member.app_version) == own);
        members.map(|member| NodeId(member.id)).collect()
    }
}

impl<M: StateMachine> upgrade::View for Replica<M> {
    fn due(&self) -> Option<Due> {
        if self.state.takes_initial_state() {
            return Some(Due::Initial);
        }
        self.state.versions.due(&self.state.members)
    }

    fn is_forming(&self) -> bool {
        self.state.is_forming()
    }

    fn initial_hash(&self) -> Option<u64> {
        self.state.versions.initial_hash()
    }

    fn has_announcement(&self, announcement: &Announcement) -> bool {
        let build = self.checker.count.verdicts.builds.get(&announcement.node);
        self.state.versions.announcement_of(announcement.node) == Some(announcement)
            && build == Some(&announcement.build)
    }

    fn offers(&self) -> Vec<(NodeId, u32)> {
        self.state.versions.offers(&self.state.members).collect()
    }

    fn is_manual(&self) -> bool {
        self.state.versions.is_manual(&self.state.members)
    }

    fn dry_run(&self, version: u32, envelope: Option<Envelope>) -> Result<(), String> {
        catch(|| self.try_migration(version, envelope))
            .unwrap_or_else(|panic| Err(format!("copying, encoding or hashing the state {panic}")))
    }

    fn check_timers(&self) -> Result<(), String> {
        let checks_values = !self.monitor.confirm.is_accepting();
        catch(|| self.state.adapter.check_timers(self.machine(), checks_values))
            .unwrap_or_else(|panic| Err(format!("decoding the command of a pending timer {panic}")))
    }

    fn check_release(&self, check: Check, envelope: Option<Envelope>) -> Option<BoxFuture<Verdict>> {
        let versions = &self.state.versions;
        let position = (self.state.last.unwrap_or(LogId::ZERO), envelope);
        let switch =
            matches!(check, Check::AllRows).then(|| versions.switch_to(versions.release(), position));
        self.state.adapter.check_release(self.machine(), check, switch)
    }
}
