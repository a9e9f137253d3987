//! Faults in an order drawn from a seed. Every kind occurs once before any repeats.

use std::{fmt, hint, sync::Arc, thread, time::Duration};

use anyhow::Result;
use clap::ValueEnum;

use quorate_sim::workload::Random;

use crate::{cluster::Cluster, net::Link};

/// A kind of fault. Roles refer to the moment when the fault begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Partition the leader from all other nodes.
    IsolateLeader,
    /// Partition one follower from all other nodes.
    IsolateFollower,
    /// Split the cluster as evenly as possible.
    Halves,
    /// Cut the link between two nodes only.
    CutPair,
    /// Drop all packets from the leader.
    LeaderMute,
    /// Drop all packets to the leader.
    LeaderDeaf,
    /// Drop all packets from one follower.
    FollowerMute,
    /// Drop all packets to one follower, which must not depose the leader.
    FollowerDeaf,
    /// Delay all packets between nodes by 200 ms.
    Delay,
    /// Drop 5% of the packets between nodes.
    Loss,
    /// Combine the delay and the loss.
    DelayAndLoss,
    /// Repeatedly cut and heal the leader's links.
    Flapping,
    /// Pause the leader with SIGSTOP, then resume it.
    StopLeader,
    /// Pause a follower with SIGSTOP, then resume it.
    StopFollower,
    /// Kill the leader with SIGKILL, then restart it.
    KillLeader,
    /// Kill a follower, then restart it.
    KillFollower,
    /// Kill all nodes, then restart them.
    KillAll,
    /// Kill a follower while packets are delayed and lost.
    KillInBadWeather,
}

impl Kind {
    /// Returns whether the leader stays connected to a majority with no packet delayed or lost. If so, it
    /// should not be deposed.
    #[must_use]
    pub const fn spares_leader(self) -> bool {
        matches!(
            self,
            Self::IsolateFollower
                | Self::FollowerMute
                | Self::FollowerDeaf
                | Self::StopFollower
                | Self::KillFollower
        )
    }
}

pub(crate) const CUT: Link = Link { cut: true, rejects: false, loss: 0.0, delay: Duration::ZERO };
pub(crate) const REJECTED: Link = Link { rejects: true, ..CUT };
const LATE: Link = Link { cut: false, rejects: false, loss: 0.0, delay: Duration::from_millis(200) };
pub(crate) const LOSSY: Link = Link { cut: false, rejects: false, loss: 0.05, delay: Duration::ZERO };
const BAD: Link = Link { cut: false, rejects: false, loss: 0.05, delay: Duration::from_millis(200) };

/// How long links that flap are as they are.
const FLAP: Duration = Duration::from_millis(400);

/// Keeps every core busy until the result is dropped.
pub(crate) fn saturate_cores() -> Arc<()> {
    let busy = Arc::new(());
    for _ in 0..thread::available_parallelism().map_or(2, usize::from) {
        let busy = Arc::downgrade(&busy);
        thread::spawn(move || {
            while busy.strong_count() > 0 {
                hint::spin_loop();
            }
        });
    }
    busy
}

/// The next to come.
#[derive(Debug)]
pub struct Bag {
    kinds: Vec<Kind>,
    random: Random,
}

impl Bag {
    /// In an order that follows from the seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { kinds: Vec::new(), random: Random::new(seed) }
    }

    /// The next kind, and how long it lasts.
    pub fn next(&mut self, least: Duration, most: Duration) -> (Kind, Duration) {
        if self.kinds.is_empty() {
            self.kinds = Kind::value_variants().to_vec();
            self.random.shuffle(&mut self.kinds);
        }
        let millis = self.random.below((most.saturating_sub(least)).as_millis() as u64 + 1);
        let kind = self.kinds.pop().unwrap_or(Kind::IsolateLeader);
        (kind, least + Duration::from_millis(millis))
    }

    /// Lets it happen for so long. Nothing is healed at the end.
    ///
    /// # Errors
    /// If a process has ended by itself, or a signal can't be sent.
    pub async fn strike(&mut self, cluster: &mut Cluster, kind: Kind, lasts: Duration) -> Result<()> {
        let count = cluster.nodes.len();
        let leader = match cluster.leader().await {
            Some(leader) => leader,
            None => self.random.below(count as u64) as usize,
        };
        let followers: Vec<usize> = (0..count).filter(|node| *node != leader).collect();
        let follower = *self.random.pick(&followers).unwrap_or(&leader);
        let one_way = |cluster: &Cluster, node: usize, outwards: bool| {
            for other in (0..count).filter(|other| *other != node) {
                let (from, to) = if outwards { (node, other) } else { (other, node) };
                cluster.net.set(from, to, CUT);
            }
        };
        match kind {
            Kind::IsolateLeader => cluster.net.set_around(leader, CUT),
            Kind::IsolateFollower => cluster.net.set_around(follower, CUT),
            Kind::Halves => {
                let mut nodes: Vec<usize> = (0..count).collect();
                self.random.shuffle(&mut nodes);
                let (one, other) = nodes.split_at(count / 2);
                for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
                    cluster.net.set(a, b, CUT);
                    cluster.net.set(b, a, CUT);
                }
            }
            Kind::CutPair => {
                cluster.net.set(leader, follower, CUT);
                cluster.net.set(follower, leader, CUT);
            }
            Kind::LeaderMute => one_way(cluster, leader, true),
            Kind::LeaderDeaf => one_way(cluster, leader, false),
            Kind::FollowerMute => one_way(cluster, follower, true),
            Kind::FollowerDeaf => one_way(cluster, follower, false),
            Kind::Delay => cluster.net.set_all(LATE),
            Kind::Loss => cluster.net.set_all(LOSSY),
            Kind::DelayAndLoss => cluster.net.set_all(BAD),
            Kind::Flapping => {
                let end = tokio::time::Instant::now() + lasts;
                while tokio::time::Instant::now() < end {
                    cluster.net.set_around(leader, CUT);
                    tokio::time::sleep(FLAP).await;
                    cluster.net.heal();
                    tokio::time::sleep(FLAP).await;
                }
                return Ok(());
            }
            Kind::StopLeader => cluster.nodes[leader].stop()?,
            Kind::StopFollower => cluster.nodes[follower].stop()?,
            Kind::KillLeader => cluster.nodes[leader].kill()?,
            Kind::KillFollower => cluster.nodes[follower].kill()?,
            Kind::KillAll => cluster.nodes.iter_mut().try_for_each(crate::cluster::Node::kill)?,
            Kind::KillInBadWeather => {
                cluster.net.set_all(BAD);
                cluster.nodes[follower].kill()?;
            }
        }
        tokio::time::sleep(lasts).await;
        Ok(())
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::IsolateLeader => "leader cut off",
            Self::IsolateFollower => "follower cut off",
            Self::Halves => "two halves",
            Self::CutPair => "leader and follower cut",
            Self::LeaderMute => "leader sends in vain",
            Self::LeaderDeaf => "leader hears nothing",
            Self::FollowerMute => "follower sends in vain",
            Self::FollowerDeaf => "follower hears nothing",
            Self::Delay => "200 ms delay",
            Self::Loss => "5 % loss",
            Self::DelayAndLoss => "200 ms delay, 5 % loss",
            Self::Flapping => "leader's links flap",
            Self::StopLeader => "leader stopped",
            Self::StopFollower => "follower stopped",
            Self::KillLeader => "leader killed",
            Self::KillFollower => "follower killed",
            Self::KillAll => "all killed",
            Self::KillInBadWeather => "follower killed, bad net",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draws_every_fault_kind_before_repeating_one() {
        let mut bag = Bag::new(7);
        let [least, most] = [4, 9].map(Duration::from_secs);
        let kinds = Kind::value_variants();
        for _round in 0..3 {
            let drawn: Vec<_> = kinds.iter().map(|_| bag.next(least, most)).collect();
            assert!(kinds.iter().all(|kind| drawn.iter().any(|(drawn, _)| drawn == kind)), "{drawn:?}");
            assert!(drawn.iter().all(|(_, lasts)| (least..=most).contains(lasts)));
        }
        let again: Vec<_> = (0..5).map(|_| Bag::new(7).next(least, most)).collect();
        assert!(again.windows(2).all(|pair| pair[0] == pair[1]));
    }
}
