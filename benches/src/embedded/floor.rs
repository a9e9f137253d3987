//! Lower bounds on the latency of a proposal.

use std::{
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use redb::{Database, TableDefinition};

const TABLE: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("log");
const ROUND_TRIPS: usize = 2000;

/// Echoes datagrams to their senders until the process exits.
pub(super) fn echo() -> Result<SocketAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = socket.local_addr()?;
    std::thread::spawn(move || {
        let mut bytes = [0; 64];
        while let Ok((length, from)) = socket.recv_from(&mut bytes) {
            let _lost = socket.send_to(bytes.get(..length).unwrap_or_default(), from);
        }
    });
    Ok(address)
}

/// How long a datagram takes there and back: the p50, in ms.
pub(super) fn round_trip(to: SocketAddr) -> Result<f64> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(to)?;
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut times = Vec::new();
    for _ in 0..ROUND_TRIPS {
        let sent = Instant::now();
        socket.send(b"ping")?;
        socket.recv(&mut [0; 64]).context("a datagram on loopback was lost")?;
        times.push(sent.elapsed());
    }
    median(times)
}

/// How long a commit of one value takes: the p50, in ms.
pub(super) fn commit(dir: &Path, length: Duration, size: u32) -> Result<f64> {
    let path = dir.join("floor.redb");
    let db = Database::create(&path)?;
    let value = vec![7; size as usize];
    let (begun, mut times) = (Instant::now(), Vec::new());
    for n in 0.. {
        let started = Instant::now();
        if started - begun >= length {
            break;
        }
        let txn = db.begin_write()?;
        txn.open_table(TABLE)?.insert(n, value.as_slice())?;
        txn.commit()?;
        times.push(started.elapsed());
    }
    drop(db);
    std::fs::remove_file(path)?;
    median(times)
}

fn median(mut times: Vec<Duration>) -> Result<f64> {
    times.sort_unstable();
    Ok(times.get(times.len() / 2).context("nothing was done")?.as_secs_f64() * 1000.0)
}
