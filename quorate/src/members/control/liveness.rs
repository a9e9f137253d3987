//! [`Liveness`]: for how long each member has answered this leader, or has not.

use std::{collections::BTreeMap, time::Duration};

use quorate_core::{Index, NodeId, PeerStatus, Term};
use quorate_runtime_tokio::NodeStatus;
use tokio::time::Instant;

use super::{
    policy::is_in_sync,
    standbys::{Contact, Member, Suffrage},
};
use crate::members::MemberList;

#[derive(Default)]
pub(super) struct Liveness {
    /// The term and the time of the last sample.
    sampled: Option<(Term, Instant)>,
    members: BTreeMap<NodeId, Record>,
}

/// What the samples show of one member.
struct Record {
    last: PeerStatus,
    /// When a sample last showed a new response.
    heard_at: Option<Instant>,
    /// When a sample last showed that it takes entries, or needs none.
    advanced_at: Instant,
    /// The commit index that it must reach next.
    goal: Index,
    goal_set_at: Instant,
    /// Whether it has reached its last goal in time.
    keeps_up: bool,
    contact: Contact,
    /// When `contact` last changed.
    since: Instant,
}

impl Liveness {
    /// Takes a sample. The leader must do so at least once per `interval`.
    pub(super) fn sample(&mut self, leader: &NodeStatus, interval: Duration) {
        let now = Instant::now();

        // A leader that was paused or asleep has heard from nobody, and that is not their fault.
        let is_continuous =
            self.sampled.is_some_and(|(term, at)| term == leader.raft.term && now - at < interval * 3);
        if !is_continuous || leader.raft.asleep {
            self.members.clear();
        }
        self.sampled = Some((leader.raft.term, now));

        self.members.retain(|id, _| leader.raft.membership.contains(*id));
        for peer in &leader.raft.peers {
            let record = self.members.entry(peer.id).or_insert_with(|| Record::new(*peer, leader, now));
            record.update(*peer, leader, interval, now);
        }
    }

    /// Describes the other members as of the last sample, except for the operator's learners.
    pub(super) fn members(&self, leader: &NodeStatus, list: &MemberList, unproven: &[u64]) -> Vec<Member> {
        let describe = |(&id, record): (&NodeId, &Record)| {
            let is_marked = list.standbys.contains(&id.0);
            let suffrage = if leader.raft.membership.is_voter(id) {
                Suffrage::Voter
            } else if list.joining.contains(&id.0) {
                Suffrage::Joining
            } else if is_marked {
                Suffrage::Standby
            } else {
                return None;
            };

            Some(Member {
                id,
                suffrage,
                is_marked,
                is_absent: list.absent.contains(&id.0),
                contact: record.contact,
                lasted: record.since.elapsed(),
                is_in_sync: record.keeps_up && is_in_sync(leader, id) && !unproven.contains(&id.0),
                has_full_disk: list.has_full_disk(id.0),
            })
        };
        self.members.iter().filter_map(describe).collect()
    }
}

impl Record {
    const fn new(peer: PeerStatus, leader: &NodeStatus, now: Instant) -> Self {
        Self {
            last: peer,
            heard_at: None,
            advanced_at: now,
            goal: leader.raft.commit,
            goal_set_at: now,
            keeps_up: false,
            contact: Contact::Silent,
            since: now,
        }
    }

    fn update(&mut self, peer: PeerStatus, leader: &NodeStatus, interval: Duration, now: Instant) {
        let last = std::mem::replace(&mut self.last, peer);
        if peer.heard != last.heard {
            self.heard_at = Some(now);
        }
        if peer.match_index > last.match_index || peer.match_index >= leader.raft.commit {
            self.advanced_at = now;
        }

        let is_late = now - self.goal_set_at >= interval * 2;
        if peer.match_index >= self.goal || is_late {
            self.keeps_up = !is_late;
            self.goal = leader.raft.commit;
            self.goal_set_at = now;
        }

        // The status counts only members that have acknowledged an entry, and not one that is receiving a snapshot.
        let answers =
            leader.answering.contains(&peer.id) || self.heard_at.is_some_and(|at| now - at < interval);
        let advances = now - self.advanced_at < interval * 2;
        let contact = if !answers {
            Contact::Silent
        } else if advances {
            Contact::Answering
        } else {
            Contact::Stuck
        };

        if self.contact != contact {
            self.contact = contact;
            self.since = now;
        }
    }
}
