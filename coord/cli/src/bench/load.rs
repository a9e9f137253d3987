//! Closed-loop load: many clients, each with one request in flight.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use hyper::rt::Executor as _;
use quorate_coord_api::support::executor::ConnectionExecutor;
use quorate_coord_client::{Client, Compare, Endpoint, Error, Get, Options, Put, Txn};
use serde_json::{Map, Value, json};
use tokio::{sync::oneshot, time::timeout};
use tonic_health::pb::HealthCheckRequest;

use super::{
    Load,
    report::{Progress, Report},
    wire::{self, Outcome, UnaryRequest, Wire},
};
use crate::{Failure, Result, client::Common};

/// A client gives up after this many consecutive failures.
const GIVE_UP: u32 = 3;

/// Timeout for the initial connection to a node.
const CONNECT: Duration = Duration::from_secs(1);

/// The operation that clients repeat.
#[derive(Debug, Clone)]
pub(super) enum Work {
    Put { keys: u64, value: Bytes },
    Get { keys: u64, range: u32, serializable: bool },
    Txn { keys: u64, value: Bytes, puts: u32 },
    Mixed { keys: u64, value: Bytes, reads: u64 },
    Lock { names: u64 },
    Ping,
}

impl Work {
    /// Returns the name of the operation in the report.
    fn name(&self) -> &'static str {
        match self {
            Self::Put { .. } => "puts",
            Self::Get { .. } => "gets",
            Self::Txn { .. } => "txns",
            Self::Mixed { .. } => "requests",
            Self::Lock { .. } => "locks",
            Self::Ping => "pings",
        }
    }

    fn details(&self) -> Vec<(&'static str, Value)> {
        match self {
            Self::Put { value, .. } => vec![("value_size", value.len().into())],
            Self::Get { range, serializable, .. } => {
                vec![("range", (*range).into()), ("serializable", (*serializable).into())]
            }
            Self::Txn { value, puts, .. } => {
                vec![("value_size", value.len().into()), ("puts_each", (*puts).into())]
            }
            Self::Mixed { value, reads, .. } => {
                vec![("value_size", value.len().into()), ("reads_percent", (*reads).into())]
            }
            Self::Lock { names } => vec![("names", (*names).into())],
            Self::Ping => vec![],
        }
    }

    /// Performs the `n`th operation.
    async fn once(&self, by: &mut Connection, n: u64) -> Result<(), Error> {
        match self {
            Self::Put { keys, value } => by.ask(Put::new(key(n % keys), value.clone())).await,
            Self::Get { keys, range, serializable } => {
                let first = n % keys;
                // Use an exact range, because with a limit the server would still count all keys.
                let get = match range {
                    1 => Get::key(key(first)),
                    more => Get::range(key(first), key(first + u64::from(*more))),
                };
                by.ask(if *serializable { get.serializable() } else { get }).await
            }
            Self::Txn { keys, value, puts } => {
                let n = n * u64::from(*puts);
                let mut txn = Txn::new().when(Compare::version(key(n % keys)).greater(-1));
                // A transaction must not put a key twice.
                for more in 0..u64::from(*puts).min(*keys) {
                    txn = txn.then(Put::new(key((n + more) % keys), value.clone()));
                }
                by.ask(txn).await
            }
            // 37 is coprime to 100, so reads and writes interleave without long runs of either.
            Self::Mixed { keys, value, reads } => {
                let key = key(n % keys);
                if n.wrapping_mul(37) % 100 < *reads {
                    by.ask(Get::key(key)).await
                } else {
                    by.ask(Put::new(key, value.clone())).await
                }
            }
            Self::Lock { names } => {
                let name = format!("bench-lock/{}", n % names);
                Box::pin(async { by.client.lock(name).await?.release().await }).await
            }
            Self::Ping => by.ask(HealthCheckRequest::default()).await,
        }
    }
}

fn key(n: u64) -> String {
    format!("bench/{n:08}")
}

/// A client's connection to its node.
#[derive(Clone)]
struct Connection {
    client: Client,
    /// The raw HTTP/2 connection, until it fails.
    wire: Option<Wire>,
}

impl Connection {
    /// Opens the `n`th connection. For a raw HTTP/2 connection, also returns a future that completes once the
    /// node has accepted it.
    async fn open(
        options: &Options,
        common: &Common,
        n: usize,
        work: &Work,
        executor: &ConnectionExecutor,
    ) -> Result<(Self, Option<BoxFuture<'static, ()>>)> {
        let endpoint = endpoint(common, n)?;
        if common.uses_tls() || common.user.is_some() || matches!(work, Work::Lock { .. }) {
            return Ok((Self { client: connect(options, common, n).await?, wire: None }, None));
        }
        let connected = timeout(CONNECT, wire::connect(endpoint, common.timeout, executor)).await;
        let (wire, greeted) = connected
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .map_err(|error| Failure::new(format!("{endpoint}: {error}; is the cluster running?")))?;
        let client = options.clone().connect_lazy([endpoint])?;
        Ok((Self { client, wire: Some(wire) }, Some(greeted)))
    }

    async fn ask<R: UnaryRequest>(&mut self, request: R) -> Result<(), Error> {
        let Some(wire) = &mut self.wire else { return self.ask_client(request).await };
        match wire.ask(&request).await {
            Outcome::Done => return Ok(()),
            Outcome::TimedOut => return Err(Error::OutcomeUnknown("no answer in time".into())),
            Outcome::Lost => {
                self.wire = None;
                if !request.only_reads() {
                    return Err(Error::OutcomeUnknown("the connection broke".into()));
                }
            }
            // Retry through the client, which interprets the error and decides whether to continue.
            Outcome::Refused => {}
        }
        self.ask_client(request).await
    }

    /// Boxes the future, so that it does not enlarge the future of every request.
    async fn ask_client<R: UnaryRequest>(&self, request: R) -> Result<(), Error> {
        Box::pin(self.client.run(request)).await.map(drop)
    }
}

struct Shared {
    work: Work,
    left: AtomicU64,
    deadline: Option<Instant>,
    next: AtomicU64,
    done: Arc<AtomicU64>,
    /// Shared by all clients, because it takes 136 KiB.
    report: Mutex<Report>,
}

impl Shared {
    fn report(&self) -> MutexGuard<'_, Report> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of the next operation, or `None` when the run is over.
    fn next(&self) -> Option<u64> {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return None;
        }
        self.left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).ok()?;
        Some(self.next.fetch_add(1, Relaxed))
    }
}

/// Connects the clients, runs the load and prints the report.
pub(super) async fn run(load: Load, work: Work, common: &Common) -> Result {
    let options = common.options()?;
    // Connect first, so that connection setup is not measured.
    let connections = load.connections.unwrap_or(load.clients).min(load.clients) as usize;
    let (mut opened, mut greetings) = (Vec::new(), Vec::new());
    for n in 0..connections {
        // A connection and its clients run in one task, so that concurrent requests share a write.
        let (executor, run) = ConnectionExecutor::new();
        tokio::spawn(run);
        let (connection, greeted) = Connection::open(&options, common, n, &work, &executor).await?;
        opened.push((connection, executor));
        greetings.extend(greeted);
    }
    // If a node is silent, the requests will report it.
    let _or_silent = timeout(CONNECT, join_all(greetings)).await;
    let (deadline, done) = (load.end.deadline(), Arc::new(AtomicU64::new(0)));
    let shared = Arc::new(Shared {
        left: AtomicU64::new(load.end.total.unwrap_or(u64::MAX)),
        deadline,
        next: AtomicU64::new(0),
        done: done.clone(),
        report: Mutex::new(Report::new()?),
        work,
    });
    let started = Instant::now();
    let progress = Progress::show(load.end.total, deadline, done);
    let clients = opened.iter().cycle().take(load.clients as usize).map(|(connection, executor)| {
        let (ends, ended) = oneshot::channel();
        executor.execute(client_loop(connection.clone(), shared.clone(), ends));
        ended
    });
    for ended in clients.collect::<Vec<_>>() {
        ended.await.map_err(|_dropped| Failure::new("a client has panicked"))?;
    }
    let took = started.elapsed();
    // Closing the connections is not measured either.
    drop((progress, opened));
    let mut details = Map::new();
    details.insert("clients".to_owned(), load.clients.into());
    details.insert("connections".to_owned(), connections.into());
    details.insert("endpoints".to_owned(), json!(common.endpoints().count().min(connections)));
    details.extend(shared.work.details().into_iter().map(|(name, value)| (name.to_owned(), value)));
    shared.report().print(common.json, shared.work.name(), took, details)
}

fn endpoint(common: &Common, n: usize) -> Result<&Endpoint> {
    common.endpoints().cycle().nth(n).ok_or_else(|| Failure::new("there is no endpoint"))
}

/// Connects the `n`th client, on its own connection.
pub(super) async fn connect(options: &Options, common: &Common, n: usize) -> Result<Client> {
    let endpoint = endpoint(common, n)?;
    let reached = options.clone().timeout(CONNECT).connect([endpoint]).await;
    reached.map_err(|error| Failure::new(format!("{error}; is the cluster running?")))?;
    Ok(options.clone().connect([endpoint]).await?)
}

async fn client_loop(mut connection: Connection, shared: Arc<Shared>, ends: oneshot::Sender<()>) {
    let mut in_a_row = 0;
    while let Some(n) = shared.next() {
        let asked = Instant::now();
        match shared.work.once(&mut connection, n).await {
            Ok(()) => {
                let took = asked.elapsed();
                shared.report().took(took);
                shared.done.fetch_add(1, Relaxed);
                in_a_row = 0;
            }
            Err(error) => {
                shared.report().failed(error.to_string());
                in_a_row += 1;
                if in_a_row == GIVE_UP {
                    break;
                }
            }
        }
    }
    let _gone = ends.send(());
}

/// Returns deterministic, incompressible bytes (xorshift).
pub(super) fn value(size: u32) -> Bytes {
    let mut state = 0x9E37_79B9_7F4A_7C15_u64;
    let byte = |_| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()[0]
    };
    (0..size).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_load_stops_at_its_total_or_deadline() {
        let shared = |left, deadline| Shared {
            work: Work::Lock { names: 1 },
            left: AtomicU64::new(left),
            deadline,
            next: AtomicU64::new(0),
            done: Arc::default(),
            report: Mutex::new(Report::new().unwrap()),
        };
        let three = shared(3, None);
        assert!(std::iter::from_fn(|| three.next()).eq(0..3));
        assert_eq!(shared(3, Some(Instant::now())).next(), None);
        assert_eq!([0, 41].map(key), ["bench/00000000", "bench/00000041"], "as the help says");
    }

    #[test]
    fn values_have_the_requested_size_and_varied_bytes() {
        assert_eq!(value(0).len(), 0);
        let value = value(256);
        assert_eq!(value.len(), 256);
        assert!(value.iter().any(|byte| *byte != value[0]));
    }
}
