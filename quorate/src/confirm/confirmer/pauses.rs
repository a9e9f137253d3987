//! Chooses one member's state, and ends this node's own pauses (decision 67). The leader ends any other.

use bytes::Bytes;
use quorate_core::{Index, NodeId};
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use super::{Confirmer, View};
use crate::{
    confirm::{Control, Findings, Pause, Report, STOPPING, SetPause},
    env::notes::KEEP_STATE,
    error::{Error, Result, Stopped},
    members::MembershipError,
    task::POLL,
};

/// How often the chosen member proposes its report before it gives up.
const REPORT_ATTEMPTS: u32 = 3;

impl Confirmer {
    /// Implements [`Node::keep_state`](crate::Node::keep_state), and with `is_rollback`
    /// [`Node::keep_state_for_rollback`](crate::Node::keep_state_for_rollback).
    pub(crate) async fn keep_state(&self, member: NodeId, is_rollback: bool) -> Result<()> {
        self.node.raft.read(|_| ()).await?;
        let before = self.shared.findings().count.clone();
        let is_member = before.voters.contains(&member.0) || before.learners.contains(&member.0);
        if !is_member {
            return Err(MembershipError::NotFound.into());
        }

        let build = before.verdicts.builds.get(&member.0).copied().filter(|build| *build != STOPPING);
        if is_rollback && build.is_none() {
            let why = format!("the build of node {member} is not known; check that it runs and is ready");
            return Err(Error::Unavailable(why));
        }
        let rollback = build.filter(|_| is_rollback);

        // A rollback preserves what clients have seen, which a member that has diverged does not have.
        let may_have_diverged = !is_rollback;
        let pause = SetPause { ends: 0, node: member.0, keeps_state: true, may_have_diverged, rollback };

        let unknown = |error| Error::Unknown(format!("it is unknown whether the state was chosen: {error}"));
        self.node.raft.propose(Control::Pause(pause)).await?;
        self.node.raft.read(|_| ()).await.map_err(unknown)?;

        // The pause may have begun at any index after this one.
        let began = before.latest();
        let outcome = self
            .shared
            .until(|findings| (!findings.is_choosing()).then_some(findings.count.obsolete > began));
        let is_chosen = tokio::select! {
            biased;
            is_chosen = outcome => is_chosen,
            stopped = self.node.raft.stopped() => return Err(Error::Unknown(stopped.to_string())),
        };

        if !is_chosen {
            let why = format!("node {member} has not written a snapshot of its state; check its status");
            return Err(Error::Unavailable(why));
        }
        Ok(())
    }

    /// Keeps the state of a start that the operator has accepted in advance, or whose replay another one might not repeat.
    pub(crate) async fn keep_replayed_state(&self) {
        if !self.shared.is_accepting.get() && self.shared.unreproducible() == 0 {
            return;
        }

        // Only a state that has a snapshot can be kept.
        if let Some(Err(error)) = self.replica.read_slowly(View::export).await {
            if !self.shared.is_accepting.get() {
                return;
            }
            self.disk.write_note(KEEP_STATE, &[]);
            let why = format!("its state cannot be kept, because that would not survive a restart: {error}");
            return self.node.stop_and_wait(Stopped::Incompatible { why }).await;
        }

        let node = self.node.raft.id();
        loop {
            // A sole voter must write its snapshot before anything confirms its state.
            let has_peers = self.shared.findings().count.voters != [node.0];
            if has_peers && let Some(index) = self.outvoted_at().await {
                error!(%node, "this node's state is not kept, because a majority serves another. To replace that, stop them first");
                self.disk.write_note(KEEP_STATE, &[]);
                return self.node.stop_and_wait(Stopped::Diverged { node, index }).await;
            }

            let Err(error) = self.keep_state(node, false).await else { break };
            warn!(%node, %error, "this node's state has yet to be kept");
            sleep(self.node.tick).await;
        }
        self.shared.failures.set_build(self.node.build);
        self.shared.is_accepting.set(false);
        self.disk.write_note(KEEP_STATE, &[]);
    }

    /// Opens a comparison, and returns its index if a majority of the voters confirms another state than this node's.
    async fn outvoted_at(&self) -> Option<Index> {
        let before = self.shared.findings().count.latest();
        while self.node.raft.propose(Control::Compare(())).await.is_err() {
            sleep(POLL).await;
        }

        let confirmed =
            self.shared.until(|findings| (findings.confirmed() > before).then(|| findings.clone()));
        let Findings { count, matched, .. } = timeout(self.report_patience(), confirmed).await.ok()?;
        let has_majority = count.confirmed.members.len() * 2 > count.voters.len();
        (has_majority && matched != count.confirmed.index).then_some(Index(count.confirmed.index))
    }

    /// Ends each of this node's pauses. Never returns.
    pub(crate) async fn end_own_pauses(&self) {
        let node = self.node.raft.id().0;
        loop {
            let pause = self.shared.until(|it| it.pause().filter(|pause| pause.node == node).cloned()).await;
            let tend = async {
                self.finish_own(&pause).await;
                self.end_pause(&pause, Control::end_pause(pause.index).into()).await;
            };

            tokio::select! {
                biased;
                () = self.until_ended(&pause) => {}
                () = tend => {}
            }
        }
    }

    /// Returns once nothing on this node is going to end its pause.
    async fn finish_own(&self, pause: &Pause) {
        if !pause.keeps_state {
            // Wait for a running switch. If there is none, the pause is that of an earlier run, or of an attempt that has
            // timed out.
            drop(self.switching.lock().await);
            return;
        }

        // The member may have been rolled back since the report for which it was chosen.
        if !pause.may_have_diverged && self.shared.findings().divergence.is_some() {
            return;
        }

        // A confirmation would let the undecided step stand, although this state lacks its effect.
        if !self.shared.findings().is_decided() {
            return;
        }

        // The others fetch this snapshot, so it must exist before they give up their states.
        let node = self.node.raft.id();
        self.shared.set_chosen_at(pause.index);
        if let Err(error) = self.node.raft.snapshot().await {
            warn!(%node, %error, "this node's state cannot be kept");
            return;
        }

        info!(%node, "this node's state replaces any other");
        for _ in 0..REPORT_ATTEMPTS {
            let Some(hash) = self.shared.findings().hash_at(pause.index) else { return };
            let report = Report { node: node.0, comparison: pause.index, hash, ..Report::default() };
            let _repeated = self.node.raft.propose(Control::Report(report)).await;
            sleep(self.node.tick).await;
        }
    }

    /// Proposes `end` until the pause has ended.
    pub(crate) async fn end_pause(&self, pause: &Pause, end: Bytes) {
        loop {
            let _repeated = self.node.raft.propose(end.clone()).await;
            if timeout(self.node.tick, self.until_ended(pause)).await.is_ok() {
                return;
            }
        }
    }

    pub(crate) async fn until_ended(&self, pause: &Pause) {
        self.shared.until(|findings| (findings.pause() != Some(pause)).then_some(())).await;
    }
}
