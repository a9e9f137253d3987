//! One node for `run`: `node SYSTEM DIR POSITION PORT`. It prints `ready`, and then answers each line of its input.
//!
//! | Line | Effect | Answer |
//! | --- | --- | --- |
//! | `leads` | | 1 or 0 |
//! | `fill ROWS` | Writes that many rows | 0 |
//! | `load ROWS SECONDS RATE PROPOSERS` | Overwrites random rows, at most `RATE` per second unless that is 0 | The seconds taken, then pairs of a latency in µs and its count |
//! | `read ROWS SECONDS LENGTH` | Reads `LENGTH` rows at random places | Such reads per second |
//! | `replay` | Replays the archive | The seconds to load its full backup, the seconds to show its steps, and their number |
//!
//! `run --baseline` builds this file against the library of another commit, so it uses only the documented API.

#[cfg(feature = "archive")]
mod archive;

use std::{collections::BTreeMap, env, io, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use hdrhistogram::Histogram;
use quorate::{
    App, Node,
    tables::{AnyTable, Table, TableApp, Tables, Tx, View},
};
use serde::{Deserialize, Serialize};
use tokio::{
    task::{JoinSet, block_in_place},
    time::{Instant, sleep_until},
};

const ROW_BYTES: usize = 256;
const ROWS: Table<u64, String> = Table::new("rows");

/// Each call of `read` visits this many rows, so that the storage is measured rather than the round trip to a quorum.
const ROWS_PER_READ: u64 = 1000;

/// Sets `count` rows from `first` on.
#[derive(Serialize, Deserialize)]
struct Put {
    first: u64,
    count: u64,
    value: String,
}

/// A clone copies every value, as it does for most applications.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Store(BTreeMap<u64, String>);

impl App for Store {
    type Command = Put;
    type Reply = ();

    fn apply(&mut self, Put { first, count, value }: Put) {
        self.0.extend((first..first + count).map(|key| (key, value.clone())));
    }
}

/// A [`Store`] that never pauses to hash its state.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Unhashed(Store);

impl App for Unhashed {
    type Command = Put;
    type Reply = ();

    fn apply(&mut self, put: Put) {
        App::apply(&mut self.0, put);
    }

    fn state_hash(&self) -> Option<u64> {
        None
    }
}

impl TableApp for Store {
    type Command = Put;
    type Reply = ();
    type Error = ();
    const TABLES: &'static [&'static dyn AnyTable] = &[&ROWS];

    fn apply(tx: &mut Tx, Put { first, count, value }: Put) -> Result<(), ()> {
        (first..first + count).for_each(|key| tx.insert(ROWS, key, &value));
        Ok(())
    }
}

#[derive(Clone)]
enum System {
    Tables(Node<Tables<Store>>),
    Memory(Node<Store>),
    Unhashed(Node<Unhashed>),
    #[cfg(feature = "hiqlite")]
    Hiqlite(hiqlite::Client),
}

impl System {
    async fn start(name: &str, dir: &str, position: u16, port: u16) -> Result<Self> {
        let address = |position: u16, offset: u16| format!("127.0.0.1:{}", port + 2 * position + offset);
        let secret = env::var("SECRET").context("set SECRET")?;
        let peers = (0..3).map(|position| address(position, 0));
        let builder = quorate::builder(dir).advertise(address(position, 0)).peers(peers).secret(&secret);
        #[cfg(feature = "archive")]
        let builder = archive::configure(builder)?;

        Ok(match name {
            "tables" => Self::Tables(builder.start_tables().await?),
            "memory" => Self::Memory(builder.start(Store::default()).await?),
            "unhashed" => Self::Unhashed(builder.start(Unhashed::default()).await?),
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
                        "CREATE TABLE IF NOT EXISTS rows (id INTEGER PRIMARY KEY, value TEXT)",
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
            Self::Unhashed(node) => node.leader() == Some(node.id()),
            #[cfg(feature = "hiqlite")]
            Self::Hiqlite(client) => client.is_leader_db().await,
        }
    }

    async fn put(&self, first: u64, count: u64) -> Result<()> {
        let mut value = vec![0; ROW_BYTES];
        fastrand::fill(&mut value);
        value.iter_mut().for_each(|byte| *byte = b'0' + *byte % 64);
        let value = String::from_utf8(value)?;

        match self {
            Self::Tables(node) => node.propose(Put { first, count, value }).await?.ok().context("refused")?,
            Self::Memory(node) => node.propose(Put { first, count, value }).await?,
            Self::Unhashed(node) => node.propose(Put { first, count, value }).await?,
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

    /// Returns the seconds that the load took, and then each latency in µs with its count.
    async fn load(&self, rows: u64, seconds: u64, rate: u64, proposers: u64) -> Result<String> {
        let began = Instant::now();
        let length = Duration::from_secs(seconds);
        let pause = Duration::from_secs(proposers).checked_div(rate.try_into()?).unwrap_or_default();

        let mut tasks = JoinSet::new();
        for _ in 0..proposers {
            let system = self.clone();
            tasks.spawn(async move {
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
        for latencies in tasks.join_all().await {
            all.add(latencies?)?;
        }
        let counts =
            all.iter_recorded().map(|it| format!(" {} {}", it.value_iterated_to(), it.count_at_value()));
        Ok(format!("{}{}", began.elapsed().as_secs_f64(), counts.collect::<String>()))
    }

    /// Returns the point reads per second if `length` is 1, and otherwise the scans of that many rows per second.
    async fn read(&self, rows: u64, seconds: u64, length: u64) -> Result<f64> {
        let Self::Tables(node) = self else { bail!("only tables are read") };
        let per_call = ROWS_PER_READ.div_ceil(length);
        let last_start = rows.checked_sub(length).context("the scan is longer than the table")?;

        let read = move |view: &View| {
            let starts = (0..per_call).map(|_| fastrand::u64(..=last_start));
            let bytes = starts.map(|start| match length {
                1 => view.get(ROWS, start).map_or(0, |value| value.len()),
                _ => view.range(ROWS, start..start + length).map(|(_, value)| value.len()).sum(),
            });
            bytes.sum::<usize>()
        };

        let began = Instant::now();
        let mut done = 0;
        while began.elapsed() < Duration::from_secs(seconds) {
            let bytes = node.read(read).await?;
            ensure!(bytes as u64 == per_call * length * ROW_BYTES as u64, "rows are missing");
            done += per_call;
        }
        Ok(done as f64 / began.elapsed().as_secs_f64())
    }

    async fn answer(&self, line: &str) -> Result<String> {
        let mut words = line.split(' ');
        let request = words.next().unwrap_or_default();
        let numbers = words.map(str::parse).collect::<Result<Vec<u64>, _>>()?;

        Ok(match (request, &numbers[..]) {
            ("leads", []) => u8::from(self.leads().await).to_string(),
            ("fill", &[rows]) => {
                for first in (0..rows).step_by(1024) {
                    self.put(first, 1024).await?;
                }
                "0".to_owned()
            }
            ("load", &[rows, seconds, rate, proposers]) => self.load(rows, seconds, rate, proposers).await?,
            ("read", &[rows, seconds, length]) => self.read(rows, seconds, length).await?.to_string(),
            #[cfg(feature = "archive")]
            ("replay", []) => block_in_place(|| archive::replay(self))?,
            _ => bail!("unknown request: {line}"),
        })
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).init();
    let arguments: Vec<String> = env::args().skip(1).collect();
    #[cfg(feature = "archive")]
    if arguments == ["key"] {
        println!("{}", quorate::archive::Archive::generate_key());
        return Ok(());
    }
    let [name, dir, position, port] = &arguments[..] else { bail!("usage: node SYSTEM DIR POSITION PORT") };

    let system = System::start(name, dir, position.parse()?, port.parse()?).await?;
    println!("ready");
    while let Some(line) = block_in_place(|| io::stdin().lines().next()).transpose()? {
        println!("{}", system.answer(&line).await?);
    }
    Ok(())
}
