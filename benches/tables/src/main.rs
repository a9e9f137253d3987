//! One node for `run`: `node SYSTEM DIR POSITION PORT`. It prints `ready`, and then answers each line of its input.
//!
//! | Line | Effect | Answer |
//! | --- | --- | --- |
//! | `leads` | | 1 or 0 |
//! | `fill ROWS` | Writes that many rows | 0 |
//! | `load ROWS SECONDS RATE` | Overwrites random rows, at most `RATE` per second unless that is 0 | Writes per second, and the p99 and maximum in ms |

use std::{collections::BTreeMap, env, io, time::Duration};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use hdrhistogram::Histogram;
use quorate::{
    App, Node,
    tables::{Table, TableApp, Tables, Tx},
};
use serde::{Deserialize, Serialize};
use tokio::{
    task::{JoinSet, block_in_place},
    time::{Instant, sleep_until},
};

const PROPOSERS: u32 = 64;
const ROW_BYTES: usize = 256;
const ROWS: Table<u64, Bytes> = Table::new("rows");

/// Sets `count` rows from `first` on.
#[derive(Serialize, Deserialize)]
struct Put {
    first: u64,
    count: u64,
    value: Bytes,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Store(BTreeMap<u64, Bytes>);

impl App for Store {
    type Command = Put;
    type Reply = ();

    fn apply(&mut self, Put { first, count, value }: Put) {
        self.0.extend((first..first + count).map(|key| (key, Bytes::copy_from_slice(&value))));
    }

    /// Hashing the whole state would make the comparison too easy.
    fn state_hash(&self) -> Option<u64> {
        None
    }
}

impl TableApp for Store {
    type Command = Put;
    type Reply = ();
    type Error = ();

    fn apply(tx: &mut Tx, Put { first, count, value }: Put) -> Result<(), ()> {
        (first..first + count).for_each(|key| tx.insert(ROWS, key, &value));
        Ok(())
    }
}

#[derive(Clone)]
enum System {
    Tables(Node<Tables<Store>>),
    Memory(Node<Store>),
    #[cfg(feature = "hiqlite")]
    Hiqlite(hiqlite::Client),
}

impl System {
    async fn start(name: &str, dir: &str, position: u16, port: u16) -> Result<Self> {
        let address = |position: u16, offset: u16| format!("127.0.0.1:{}", port + 2 * position + offset);
        let secret = env::var("SECRET").context("set SECRET")?;
        let peers = (0..3).map(|position| address(position, 0));
        let builder = quorate::builder(dir).advertise(address(position, 0)).peers(peers).secret(&secret);
        Ok(match name {
            "tables" => Self::Tables(builder.start_tables().await?),
            "memory" => Self::Memory(builder.start(Store::default()).await?),
            #[cfg(feature = "hiqlite")]
            "hiqlite" => {
                let node = |at: u16| hiqlite::Node {
                    id: u64::from(at) + 1,
                    addr_raft: address(at, 0),
                    addr_api: address(at, 1),
                };
                let config = hiqlite::NodeConfig {
                    node_id: node(position).id,
                    nodes: (0..3).map(node).collect(),
                    listen_addr_api: "127.0.0.1".into(),
                    listen_addr_raft: "127.0.0.1".into(),
                    data_dir: dir.to_owned().into(),
                    secret_raft: secret.clone(),
                    secret_api: secret,
                    wal_sync: hiqlite::LogSync::Immediate,
                    // By default it copies the whole database every 10,000 writes.
                    raft_config: hiqlite::NodeConfig::default_raft_config(10_000_000),
                    ..hiqlite::NodeConfig::default()
                };
                let client = hiqlite::start_node(config).await?;
                client.wait_until_healthy_db().await;
                client
                    .execute(
                        "CREATE TABLE IF NOT EXISTS rows (id INTEGER PRIMARY KEY, value BLOB)",
                        Vec::new(),
                    )
                    .await?;
                Self::Hiqlite(client)
            }
            _ => bail!("unknown system {name}"),
        })
    }

    async fn leads(&self) -> bool {
        match self {
            Self::Tables(node) => node.leader() == Some(node.id()),
            Self::Memory(node) => node.leader() == Some(node.id()),
            #[cfg(feature = "hiqlite")]
            Self::Hiqlite(client) => client.is_leader_db().await,
        }
    }

    async fn put(&self, first: u64, count: u64) -> Result<()> {
        let mut value = vec![0; ROW_BYTES];
        fastrand::fill(&mut value);
        match self {
            Self::Tables(node) => {
                node.propose(Put { first, count, value: value.into() }).await?.ok().context("refused")?
            }
            Self::Memory(node) => node.propose(Put { first, count, value: value.into() }).await?,
            #[cfg(feature = "hiqlite")]
            Self::Hiqlite(client) => {
                let sql = match count {
                    1 => "REPLACE INTO rows VALUES ($1, $2)".to_owned(),
                    _ => format!(
                        "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT {count}) \
                         REPLACE INTO rows SELECT $1 + i, $2 FROM n"
                    ),
                };
                client.execute(sql, vec![i64::try_from(first)?.into(), value.into()]).await?;
            }
        }
        Ok(())
    }

    async fn load(&self, rows: u64, seconds: u64, rate: u64) -> Result<String> {
        let (began, length) = (Instant::now(), Duration::from_secs(seconds));
        let pause = Duration::from_secs(PROPOSERS.into()).checked_div(rate.try_into()?).unwrap_or_default();
        let mut proposers = JoinSet::new();
        for _ in 0..PROPOSERS {
            let system = self.clone();
            proposers.spawn(async move {
                let mut latencies = Histogram::<u64>::new(2)?;
                while began.elapsed() < length {
                    if rate > 0 {
                        sleep_until(began + pause * latencies.len().try_into()?).await;
                    }
                    let sent = Instant::now();
                    system.put(fastrand::u64(..rows), 1).await?;
                    latencies.record(sent.elapsed().as_micros().try_into()?)?;
                }
                anyhow::Ok(latencies)
            });
        }
        let mut all = Histogram::<u64>::new(2)?;
        for latencies in proposers.join_all().await {
            all.add(latencies?)?;
        }
        let [p99, max] = [all.value_at_quantile(0.99), all.max()].map(|micros| micros as f64 / 1000.0);
        Ok(format!("{:.0} {p99} {max}", all.len() as f64 / began.elapsed().as_secs_f64()))
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).init();
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [name, dir, position, port] = &arguments[..] else { bail!("usage: node SYSTEM DIR POSITION PORT") };
    let system = System::start(name, dir, position.parse()?, port.parse()?).await?;
    println!("ready");
    while let Some(line) = block_in_place(|| io::stdin().lines().next()).transpose()? {
        let numbers = line.split(' ').skip(1).map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        match numbers[..] {
            [] => println!("{}", u8::from(system.leads().await)),
            [rows] => {
                for first in (0..rows).step_by(1024) {
                    system.put(first, 1024).await?;
                }
                println!("0");
            }
            [rows, seconds, rate] => println!("{}", system.load(rows, seconds, rate).await?),
            _ => bail!("unknown request: {line}"),
        }
    }
    Ok(())
}
