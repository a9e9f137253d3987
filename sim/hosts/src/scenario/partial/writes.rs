//! Clients that send puts at a fixed rate, whether or not the earlier ones have been answered.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use anyhow::Result;
use bytes::Bytes;
use quorate_coord::pb::etcdserverpb::{PutRequest, RangeRequest};
use tokio::{
    sync::oneshot,
    task::{JoinHandle, JoinSet},
    time::{Instant, interval, timeout},
};

use crate::cluster::kv;

/// The time between two puts to one node.
const INTERVAL: Duration = Duration::from_millis(25);

/// Longer than the servers' own timeouts.
const TIMEOUT: Duration = Duration::from_secs(10);

const PREFIX: &str = "write/";

/// Running clients.
pub(super) struct Writers {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Vec<Write>>,
}

pub(super) struct Write {
    key: Bytes,
    node: usize,
    sent: Instant,
    pub(super) acknowledged: Option<Instant>,
}

/// A time during which the clients of `nodes` count.
pub(super) struct Window {
    pub(super) time: Range<Instant>,
    pub(super) nodes: Vec<usize>,
}

impl Writers {
    pub(super) fn start(nodes: usize) -> Result<Self> {
        let clients = (0..nodes).map(kv).collect::<Result<Vec<_>>>()?;
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut puts = JoinSet::new();
            let mut ticks = interval(INTERVAL / u32::try_from(nodes).unwrap_or(1));
            while stopped.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
                ticks.tick().await;
                let node = puts.len() % nodes;
                let key = Bytes::from(format!("{PREFIX}{}", puts.len()));
                let mut client = clients[node].clone();
                puts.spawn(async move {
                    let put =
                        PutRequest { key: key.clone(), value: vec![0; 100].into(), ..PutRequest::default() };
                    let sent = Instant::now();
                    let is_ok = matches!(timeout(TIMEOUT, client.put(put)).await, Ok(Ok(_)));
                    Write { key, node, sent, acknowledged: is_ok.then(Instant::now) }
                });
            }
            puts.join_all().await
        });
        Ok(Self { stop, task })
    }

    /// Waits for the outstanding answers.
    pub(super) async fn finish(self) -> Result<Vec<Write>> {
        let _ended = self.stop.send(());
        Ok(self.task.await?)
    }
}

impl Write {
    pub(super) fn took(&self) -> Option<Duration> {
        self.acknowledged.map(|at| at - self.sent)
    }
}

impl Window {
    pub(super) fn has(&self, write: &Write) -> bool {
        self.time.contains(&write.sent) && self.nodes.contains(&write.node)
    }

    /// Returns the longest time in which one of the nodes acknowledged nothing.
    pub(super) fn pause(&self, writes: &[Write]) -> Duration {
        let of_node = |node: &usize| {
            let acknowledged =
                writes.iter().filter(|write| write.node == *node).filter_map(|it| it.acknowledged);
            let mut times: Vec<_> = acknowledged.filter(|at| self.time.contains(at)).collect();
            times.extend([self.time.start, self.time.end]);
            times.sort_unstable();
            times.windows(2).map(|pair| pair[1] - pair[0]).max()
        };
        self.nodes.iter().filter_map(of_node).max().unwrap_or_default()
    }
}

/// Returns how many of the writes `node` has lost after their acknowledgement, or has applied twice.
pub(super) async fn count_wrong(writes: &[Write], node: usize) -> Result<usize> {
    let found =
        timeout(TIMEOUT, kv(node)?.range(RangeRequest::prefix(PREFIX).keys_only())).await??.into_inner();
    let versions: BTreeMap<_, _> = found.kvs.into_iter().map(|kv| (kv.key, kv.version)).collect();

    let is_wrong = |write: &&Write| match versions.get(&write.key) {
        Some(version) => *version != 1,
        None => write.acknowledged.is_some(),
    };
    Ok(writes.iter().filter(is_wrong).count())
}
