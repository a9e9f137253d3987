//! Causes each fault while clients write, and computes its figures.

use std::time::Duration;

use anyhow::Result;
use quorate_coord::pb::etcdserverpb::{
    MemberAddRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest,
    cluster_client::ClusterClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use quorate_sim::workload::Random;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::codegen::tokio_stream::{self, StreamExt as _};

use super::{
    Fault, Figures,
    disk::SlowDisk,
    writes::{Window, Write, Writers, count_wrong},
};
use crate::{
    cluster::{Cluster, Server, channel, kv, peer_address},
    faults::{CUT, LOSSY, REJECTED, saturate_cores},
    net::Link,
};

const PATIENCE: Duration = Duration::from_secs(30);

const DISTANT: Link = Link { cut: false, rejects: false, loss: 0.01, delay: Duration::from_millis(40) };

/// The state that a distant node fetches.
const LARGE_VALUES: usize = 128;
const LARGE_BYTES: usize = 64 << 10;

/// One fault in one cluster.
struct Strike<'a> {
    cluster: &'a mut Cluster,
    is_etcd: bool,
    leader: usize,
    follower: usize,
    began: Instant,
    end: Instant,
    windows: Vec<Window>,
    /// The fault's own measure of the pause, if it has one.
    pause: Option<Duration>,
}

pub(super) async fn run(
    cluster: &mut Cluster,
    server: &Server,
    fault: Fault,
    lasts: Duration,
) -> Result<Figures> {
    if fault == Fault::DistantJoin {
        fill().await?;
    }
    let nodes = cluster.nodes.len();
    let writers = Writers::start(nodes)?;

    // etcd accepts a new member only after its peers have been connected for 5 s.
    sleep(Duration::from_secs(4)).await;
    let leader = cluster.wait_for_leader(PATIENCE).await?;
    let term = cluster.term().await;
    let began = Instant::now();
    let mut strike = Strike {
        cluster,
        is_etcd: matches!(server, Server::Etcd(_)),
        leader,
        follower: (leader + 1) % nodes,
        began,
        end: began + lasts,
        windows: Vec::new(),
        pause: None,
    };
    strike.cause(fault).await?;

    let Strike { cluster, is_etcd, windows, pause, .. } = strike;
    let elections = cluster.term().await.saturating_sub(term);
    let writes = writers.finish().await?;
    cluster.net.heal();

    // etcd may have lost its quorum.
    let witness = windows.last().and_then(|window| window.nodes.first()).filter(|_| !is_etcd);
    let wrong = if let Some(node) = witness { count_wrong(&writes, *node).await? } else { 0 };

    let counted: Vec<&Write> = writes.iter().filter(|write| windows.iter().any(|it| it.has(write))).collect();
    let pause = pause.unwrap_or_else(|| median(windows.iter().map(|window| window.pause(&writes))));
    Ok(Figures {
        pause_ms: pause.as_secs_f64() * 1e3,
        median_ms: median(counted.iter().filter_map(|write| write.took())).as_secs_f64() * 1e3,
        writes: counted.len(),
        failed: counted.iter().filter(|write| write.acknowledged.is_none()).count(),
        wrong,
        elections,
    })
}

impl Strike<'_> {
    async fn cause(&mut self, fault: Fault) -> Result<()> {
        let nodes: Vec<usize> = (0..self.cluster.nodes.len()).collect();
        let mut spared = nodes.clone();
        match fault {
            Fault::SlowDisks => self.slow_down(&nodes, Duration::from_millis(700)).await?,
            Fault::SlowLeader => self.slow_down(&[self.leader], Duration::from_millis(150)).await?,
            Fault::CutLink => {
                self.cluster.net.set(self.leader, self.follower, CUT);
                self.cluster.net.set(self.follower, self.leader, CUT);
                sleep_until(self.end).await;
            }
            Fault::HungFollower => {
                spared.retain(|node| *node != self.follower);
                self.hang_follower().await?;
            }
            Fault::Rejects => self.reload_firewall().await?,
            Fault::DeadHost => return self.isolate_leaders().await,
            Fault::Replaced => {
                spared.retain(|node| ![self.leader, self.follower].contains(node));
                self.replace_two().await?;
            }
            Fault::DistantJoin => self.join_from_afar().await?,
            Fault::Busy => {
                let _busy = saturate_cores();
                self.cluster.net.set_all(LOSSY);
                sleep_until(self.end).await;
            }
        }
        self.windows.push(Window { time: self.began..Instant::now(), nodes: spared });
        Ok(())
    }

    async fn slow_down(&self, nodes: &[usize], delay: Duration) -> Result<()> {
        let slow = nodes.iter().map(|node| SlowDisk::of(&self.cluster.nodes[*node], delay));
        let disks: Vec<_> = slow.collect::<Result<_>>()?;
        sleep_until(self.end).await;
        disks.into_iter().try_for_each(SlowDisk::end)
    }

    async fn hang_follower(&mut self) -> Result<()> {
        let create = WatchCreateRequest { key: "watched".into(), ..WatchCreateRequest::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());
        let mut watch = WatchClient::new(channel(self.follower)?).watch(requests).await?.into_inner();
        let _created = watch.message().await?;

        let disk = SlowDisk::of(&self.cluster.nodes[self.follower], (self.end - self.began) * 2)?;
        sleep(Duration::from_millis(500)).await;
        kv(self.leader)?.put(PutRequest { key: "watched".into(), ..PutRequest::default() }).await?;

        let changed = Instant::now();
        let _event_or_end = timeout_at(self.end, watch.message()).await;
        self.pause = Some(changed.elapsed());
        sleep_until(self.end).await;
        disk.end()
    }

    async fn reload_firewall(&self) -> Result<()> {
        while Instant::now() < self.end {
            let leader = self.cluster.wait_for_leader(PATIENCE).await?;
            (0..self.cluster.nodes.len()).for_each(|from| self.cluster.net.set(from, leader, REJECTED));
            sleep(Duration::from_millis(100)).await;
            self.cluster.net.heal();
            sleep(Duration::from_secs(3)).await;
        }
        Ok(())
    }

    async fn isolate_leaders(&mut self) -> Result<()> {
        while Instant::now() < self.end {
            let leader = self.cluster.wait_for_leader(PATIENCE).await?;
            let began = Instant::now();
            self.cluster.net.set_around(leader, CUT);
            sleep(Duration::from_secs(4)).await;

            let nodes = (0..self.cluster.nodes.len()).filter(|node| *node != leader).collect();
            self.windows.push(Window { time: began..Instant::now(), nodes });
            self.cluster.net.heal();
            sleep(Duration::from_secs(6)).await;
        }
        Ok(())
    }

    /// A new etcd node does not start without an operator, so its cluster only loses the machines.
    async fn replace_two(&mut self) -> Result<()> {
        let halfway = self.began + (self.end - self.began) / 2;
        for (victim, until) in [(self.leader, halfway), (self.follower, self.end)] {
            self.cluster.net.set_around(victim, CUT);
            self.cluster.nodes[victim].kill()?;
            sleep(Duration::from_secs(2)).await;

            if !self.is_etcd {
                let next = self.cluster.nodes.len();
                let peers: Vec<_> =
                    (0..next).filter(|it| self.cluster.nodes[*it].runs()).chain([next]).collect();
                self.cluster.add(&peers, false, "")?;
            }
            sleep_until(until).await;
        }
        Ok(())
    }

    async fn join_from_afar(&mut self) -> Result<()> {
        let place = self.cluster.nodes.len();
        self.cluster.net.set_around(place, DISTANT);
        if self.is_etcd {
            let peer_urls = vec![format!("http://{}", peer_address(place))];
            let request = MemberAddRequest { peer_ur_ls: peer_urls, ..MemberAddRequest::default() };
            ClusterClient::new(channel(self.leader)?).member_add(request).await?;
        }

        let began = Instant::now();
        self.cluster.add(&(0..=place).collect::<Vec<_>>(), false, "")?;
        let mut client = kv(place)?;
        let serves = async {
            while client.range(RangeRequest::key("large/0").keys_only()).await.is_err() {
                sleep(Duration::from_millis(50)).await;
            }
        };
        let _too_late = timeout_at(self.end, serves).await;
        self.pause = Some(began.elapsed());
        Ok(())
    }
}

async fn fill() -> Result<()> {
    let mut client = kv(0)?;
    let mut random = Random::new(0);
    for number in 0..LARGE_VALUES {
        let value: Vec<u8> = (0..LARGE_BYTES).map(|_| random.below(256) as u8).collect();
        let key = format!("large/{number}").into();
        client.put(PutRequest { key, value: value.into(), ..PutRequest::default() }).await?;
    }
    Ok(())
}

fn median(times: impl Iterator<Item = Duration>) -> Duration {
    let mut times: Vec<_> = times.collect();
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}
