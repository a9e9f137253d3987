//! Proposes what the [`Leader`] finds due, while this node leads (decision 67).

use std::{future::pending, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::Confirmer;
use crate::{
    confirm::{Announcement, Control, Duty, Leader, Peers, SetPause},
    task::POLL,
};

/// While the leader waits for something, it looks this often in each tick.
const LOOKS_PER_TICK: u32 = 4;

impl Confirmer {
    /// Never returns.
    pub(crate) async fn lead_forever(&self) {
        loop {
            let changed = self.node.raft.leader_changed();
            let lead = async {
                match self.node.term_as_leader() {
                    Some(term) => self.lead(term.0).await,
                    None => pending().await,
                }
            };

            tokio::select! {
                biased;
                () = changed => {}
                () = lead => {}
            }
        }
    }

    async fn lead(&self, term: u64) {
        let tick = self.node.tick;
        let look = tick / LOOKS_PER_TICK;
        let build = self.node.kind.is_typed().then_some(self.node.build);
        let mut leader = Leader::new(self.node.raft.id().0, term, build, tick, Instant::now());

        let mut peers = Peers::default();
        let mut peers_at: Option<Instant> = None;
        let mut last_duty = None;
        loop {
            let changed = self.shared.findings_changed();
            let is_waiting = leader.is_waiting(&self.shared.findings());

            // A voter that has just returned may be able to apply a step that has failed here.
            let has_failure = self.shared.findings().first_undecided().is_some();
            if !is_waiting {
                (peers, peers_at) = (Peers::default(), None);
            } else if has_failure || peers_at.is_none_or(|at| at.elapsed() >= look) {
                (peers, peers_at) = (self.peers().await, Some(Instant::now()));
            }

            let pace = (self.shared.changed_at(), self.check_interval());
            let duty = leader.next_duty(&self.shared.findings(), &peers, pace, Instant::now());
            match &duty {
                // The last entry has had no effect, so another at once would have none either.
                Some(_) if duty == last_duty && duty != Some(Duty::Compare) => sleep(look).await,
                Some(duty) => {
                    let is_refused = self.node.raft.propose(self.entry_for(duty.clone())).await.is_err();
                    if is_refused {
                        sleep(POLL).await;
                        continue;
                    }
                }
                None => {
                    let delay =
                        if is_waiting { look } else { leader.until_comparison(pace.1, Instant::now()) };
                    let _time_to_look = timeout(delay, changed).await;
                }
            }
            last_duty = duty.filter(|duty| Some(duty) != last_duty.as_ref());
        }
    }

    fn entry_for(&self, duty: Duty) -> Control {
        let node = self.node.raft.id().0;
        match duty {
            Duty::Settle(verdict) => Control::Verdict(verdict),
            Duty::Compare => Control::Compare(()),
            Duty::Silence(node) => {
                Control::Announce(Announcement { node, is_silent: true, ..Announcement::default() })
            }
            Duty::EndPause(index) => {
                warn!(node, "resuming commands, because the member that has paused them has not done so");
                Control::end_pause(index)
            }
            Duty::KeepOwnState => {
                let rollback = self.shared.findings().count.rollback;
                Control::Pause(SetPause { node, keeps_state: true, rollback, ..SetPause::default() })
            }
        }
    }

    async fn peers(&self) -> Peers {
        let Ok(status) = self.node.raft.status().await else { return Peers::default() };
        let others = || status.raft.peers.iter().filter(|peer| peer.id != status.raft.id);
        let Some(latest) = others().map(|peer| peer.heard).max() else { return Peers::default() };

        let silent =
            others().filter(|peer| Duration::from_micros(latest.since(peer.heard)) >= self.node.tick);
        let absent = others().filter(|peer| !status.answering.contains(&peer.id));
        Peers {
            silent: silent.map(|peer| peer.id.0).collect(),
            absent: absent.map(|peer| peer.id.0).collect(),
        }
    }
}
