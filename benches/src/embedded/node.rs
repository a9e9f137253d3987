//! One of the three processes.

use std::{
    future::pending,
    io::BufRead as _,
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use quorate::tables::Tables;
use quorate_core::{GroupId, Membership, NodeId, RoleKind};
use quorate_runtime_tokio::{self as runtime, Consistency, NodeStatus};
use quorate_storage_redb::{Identity, RedbStore};
use quorate_transport_quic::{Options, QuicTransport, pki};
use tokio::task::JoinSet;

use super::{
    Api, CLUSTER, Load, Place, Step, Used, What,
    checks::UnhashedRows,
    context::{Baseline, Command, Watchdog},
    keys,
    machine::Count,
    panics::{self, OnTables, Rows},
};
use crate::part;

#[derive(Clone)]
enum Node {
    Runtime(runtime::Node<Count>),
    App(quorate::Node<Count>),
    AppWithKeys(quorate::Node<Count>),
    Baseline(quorate::Node<Baseline>),
    Service(quorate::Node<Watchdog>),
    Rows(quorate::Node<Rows>),
    UnhashedRows(quorate::Node<UnhashedRows>),
    Tables(quorate::Node<Tables<OnTables>>),
    TablesWithKeys(quorate::Node<Tables<OnTables>>),
}

impl Node {
    async fn propose(&self, command: Bytes) -> Result<()> {
        match self {
            Self::Runtime(node) => drop(node.propose(command).await?),
            Self::App(node) => node.propose(command).await?,
            Self::AppWithKeys(node) => node.propose_once(keys::next(), command).await?,
            Self::TablesWithKeys(node) => {
                let _reply = node.propose_once(keys::next(), panics::Command::Write(command)).await?;
            }
            Self::Baseline(node) => node.propose(Command::Feed(command)).await?,
            Self::Service(node) => node.propose(Command::Feed(command)).await?,
            Self::Rows(_) | Self::UnhashedRows(_) | Self::Tables(_) => {
                self.change_rows(panics::Command::Write(command)).await?;
            }
        }
        Ok(())
    }

    async fn change_rows(&self, command: panics::Command) -> quorate::Result<()> {
        match self {
            Self::Rows(node) => node.propose(command).await,
            Self::UnhashedRows(node) => node.propose(command).await,
            Self::Tables(node) => node.propose(command).await.map(drop),
            _ => Err(quorate::Error::Refused("this application has no rows".into())),
        }
    }

    async fn panic(&self) -> Result<()> {
        let result = self.change_rows(panics::Command::Poison).await;
        ensure!(matches!(result, Err(quorate::Error::Panicked { .. })), "a panic gives {result:?}");
        Ok(())
    }

    /// Causes this many panics a second. Returns only after an error.
    async fn keep_panicking(&self, per_second: u32) -> Result<()> {
        let Some(pause) = Duration::from_secs(1).checked_div(per_second) else { return pending().await };
        let mut panics = JoinSet::new();
        loop {
            let node = self.clone();
            panics.spawn(async move { node.panic().await });
            tokio::time::sleep(pause).await;
            while let Some(ended) = panics.try_join_next() {
                ended??;
            }
        }
    }

    async fn read(&self, consistency: Consistency) -> Result<u64> {
        Ok(match self {
            Self::Runtime(node) => node.read_with(consistency, |count| count.0).await?,
            Self::App(node) => {
                node.raft().read_with(consistency, |replica| replica.machine().app().0).await?
            }
            _ => bail!("only commands are measured for this application"),
        })
    }

    async fn status(&self) -> Result<NodeStatus> {
        Ok(match self {
            Self::Runtime(node) => node.status().await?,
            Self::App(node) | Self::AppWithKeys(node) => node.raft().status().await?,
            Self::Baseline(node) => node.raft().status().await?,
            Self::Service(node) => node.raft().status().await?,
            Self::Rows(node) => node.raft().status().await?,
            Self::UnhashedRows(node) => node.raft().status().await?,
            Self::Tables(node) | Self::TablesWithKeys(node) => node.raft().status().await?,
        })
    }

    async fn shutdown(&self) {
        match self {
            Self::Runtime(node) => node.shutdown().await,
            Self::App(node) | Self::AppWithKeys(node) => node.shutdown().await,
            Self::Baseline(node) => node.shutdown().await,
            Self::Service(node) => node.shutdown().await,
            Self::Rows(node) => node.shutdown().await,
            Self::UnhashedRows(node) => node.shutdown().await,
            Self::Tables(node) | Self::TablesWithKeys(node) => node.shutdown().await,
        }
    }
}

pub(super) fn run(place: &Place) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(serve(place))
}

async fn serve(place: &Place) -> Result<()> {
    let node = match place.api {
        Api::Runtime => Node::Runtime(start_runtime(place).await?),
        Api::App => Node::App(builder(place)?.start(Count(0)).await?),
        Api::AppWithKeys => Node::AppWithKeys(builder(place)?.start(Count(0)).await?),
        Api::TablesWithKeys => Node::TablesWithKeys(builder(place)?.start_tables().await?),
        Api::Baseline => Node::Baseline(builder(place)?.start(Baseline::default()).await?),
        Api::Service => Node::Service(builder(place)?.start(Watchdog::default()).await?),
        Api::Rows => Node::Rows(builder(place)?.start(Rows::default()).await?),
        Api::UnhashedRows => Node::UnhashedRows(builder(place)?.start(UnhashedRows::default()).await?),
        Api::Tables => Node::Tables(builder(place)?.start_tables().await?),
    };
    for line in std::io::stdin().lock().lines() {
        let answer = match serde_json::from_str(&line?)? {
            Step::Leads => {
                // A node that replies knows a leader.
                node.propose("first".into()).await?;
                serde_json::to_string(&(node.status().await?.raft.role == RoleKind::Leader))?
            }
            Step::Load { what, clients, seconds, panics_per_second } => tokio::select! {
                load = load(&node, what, clients, Duration::from_secs_f64(seconds)) => serde_json::to_string(&load?)?,
                Err(error) = node.keep_panicking(panics_per_second) => return Err(error),
            },
            Step::Fill { items } => {
                for _ in 0..items / 1000 {
                    match &node {
                        Node::Service(service) => service.propose(Command::Fill(1000)).await?,
                        _ => node.change_rows(panics::Command::Fill(1000)).await?,
                    }
                }
                serde_json::to_string(&())?
            }
            Step::Snapshot => {
                let Node::Rows(rows) = &node else { bail!("only rows in memory need a snapshot") };
                rows.read(|_| ()).await?;
                rows.raft().snapshot().await?;
                serde_json::to_string(&())?
            }
            Step::Panic => {
                let began = Instant::now();
                node.panic().await?;
                serde_json::to_string(&(began.elapsed().as_secs_f64() * 1000.0))?
            }
            Step::Used => {
                serde_json::to_string(&Used { cpu_seconds: part::cpu()?, rss_mib: part::resident_mib()? })?
            }
        };
        part::answer(&answer)?;
    }
    node.shutdown().await;
    Ok(())
}

fn builder(place: &Place) -> Result<quorate::Builder> {
    let (_, own) =
        place.peers.iter().find(|(peer, _)| *peer == place.id).context("the node is not listed")?;
    let builder = quorate::builder(place.dir.join("store"))
        .advertise(own.to_string())
        .peers(place.peers.iter().map(|(_, address)| address.to_string()))
        .secret(&place.secret)
        .remember_keys(keys::LIFETIME, keys::MAX_KEYS)
        .config(|config| config.lease_reads = true);
    Ok(builder)
}

async fn start_runtime(place: &Place) -> Result<runtime::Node<Count>> {
    let id = NodeId(place.id);
    let voters = Membership::of_voters(place.peers.iter().map(|(id, _)| NodeId(*id)));
    let identity = Identity { cluster: CLUSTER.0.into(), node: id };
    let store = RedbStore::create(place.dir.join("store"), identity, &[(GroupId(0), voters)])?;
    let listen = place.peers.iter().find(|(peer, _)| *peer == place.id).context("it is one of them")?.1;
    let peers = place.peers.iter().map(|(id, address)| (NodeId(*id), (*address).into())).collect();
    let file = |name: &str| place.dir.join(name);
    let identity = pki::Identity::load(&file("node.pem"), &file("node.key"), &file("ca.pem"))?;
    let transport = QuicTransport::bind(Options { peers, ..Options::new(listen, identity) })?;
    Ok(runtime::Node::builder(id)
        .lease_reads(true)
        .store(store)
        .transport(Arc::new(transport))
        .start(Count(0))
        .await?)
}

/// Sends one request, and waits for its reply.
async fn ask(node: &Node, what: What, command: &Bytes) -> Result<()> {
    let read = |consistency| node.read(consistency);
    match what {
        What::Command { .. } => node.propose(command.clone()).await,
        What::LinearizableRead => read(Consistency::Linearizable).await.map(drop),
        What::LeaseRead => read(Consistency::Lease).await.map(drop),
        What::StaleRead => read(Consistency::Stale).await.map(drop),
    }
}

/// Sends requests in a loop from several concurrent tasks.
async fn load(node: &Node, what: What, clients: u32, length: Duration) -> Result<Load> {
    let size = if let What::Command { size } = what { size } else { 0 };
    let command = Bytes::from(vec![7; size as usize]);
    // Microseconds, to three digits, up to a minute.
    let all = Arc::new(Mutex::new(Histogram::<u64>::new_with_bounds(1, 60_000_000, 3)?));
    let first_error = Arc::new(OnceLock::new());
    let before = node.status().await?.counts;
    let begun = Instant::now();
    let mut tasks = JoinSet::new();
    for _ in 0..clients {
        let (node, command, all) = (node.clone(), command.clone(), all.clone());
        let first_error = first_error.clone();
        tasks.spawn(async move {
            let (mut failed, mut times) = (0, Vec::with_capacity(TOGETHER));
            let mut asked = Instant::now();
            while asked - begun < length {
                let outcome = ask(&node, what, &command).await;
                let answered = Instant::now();
                match outcome {
                    Ok(()) => times.push(answered - asked),
                    Err(error) => {
                        failed += 1;
                        first_error.get_or_init(|| format!("{error:#}"));
                    }
                }
                if times.len() == TOGETHER {
                    record(&all, &mut times);
                }
                asked = answered;
            }
            record(&all, &mut times);
            failed
        });
    }
    let failed = tasks.join_all().await.into_iter().sum();
    let (seconds, after) = (begun.elapsed().as_secs_f64(), node.status().await?.counts);
    if matches!(what, What::LeaseRead) {
        ensure!(
            node.status().await?.raft.lease_until.is_some(),
            "there is no lease: the reads were by ReadIndex"
        );
    }
    let all = all.lock().unwrap_or_else(PoisonError::into_inner);
    let ms = |micros: u64| micros as f64 / 1000.0;
    Ok(Load {
        clients,
        per_second: all.len() as f64 / seconds,
        p50: ms(all.value_at_quantile(0.5)),
        p99: ms(all.value_at_quantile(0.99)),
        max: ms(all.max()),
        failed,
        first_error: first_error.get().cloned(),
        batch: (after.proposals - before.proposals) as f64 / (after.batches - before.batches).max(1) as f64,
    })
}

/// The number of samples that a task buffers before it takes the lock.
const TOGETHER: usize = 64;

fn record(all: &Mutex<Histogram<u64>>, times: &mut Vec<Duration>) {
    let mut all = all.lock().unwrap_or_else(PoisonError::into_inner);
    for time in times.drain(..) {
        all.saturating_record(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    }
}
