//! A client that retries until a node answers. Its session ensures that a retried command is applied once.

use std::{
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use bytes::{Buf, Bytes};
use quorate_core::sessions::{Command, Reply, SessionId};

use crate::{Result, net};

const GIVE_UP_AFTER: Duration = Duration::from_secs(60);

pub(crate) fn register(nodes: &[SocketAddr]) -> Result<SessionId> {
    match propose(nodes, Command::Register { time: 0 })? {
        Reply::Registered { session, .. } => Ok(session),
        other => Err(format!("cannot open a session: {other:?}").into()),
    }
}

/// Adds `amount` and returns the total. Repeating a session's latest `seq` returns the same total.
pub(crate) fn add(nodes: &[SocketAddr], session: SessionId, seq: u64, amount: u64) -> Result<u64> {
    let acknowledged = seq.checked_sub(1).ok_or("SEQ counts from 1")?;
    let command = Bytes::copy_from_slice(&amount.to_le_bytes());
    match propose(nodes, Command::Apply { session, seq, acknowledged, time: 0, command })? {
        Reply::Applied(mut total) => Ok(total.try_get_u64_le()?),
        other => Err(format!("session {session} rejected command {seq}: {other:?}").into()),
    }
}

pub(crate) fn read(nodes: &[SocketAddr]) -> Result<u64> {
    Ok(request(nodes, net::READ, &[])?.try_get_u64_le()?)
}

fn propose(nodes: &[SocketAddr], command: Command) -> Result<Reply> {
    Ok(request(nodes, net::PROPOSE, &Bytes::from(command))?.try_into()?)
}

/// Tries the nodes in turn. A node that cannot answer, such as a follower asked to propose, disconnects.
fn request(nodes: &[SocketAddr], kind: u8, body: &[u8]) -> Result<Bytes> {
    let attempt = |address: &SocketAddr| {
        let mut stream = net::connect(*address)?;
        net::write_frame(&mut stream, &[&[kind], body])?;
        net::read_frame(&mut stream)
    };
    let started = Instant::now();
    while started.elapsed() < GIVE_UP_AFTER {
        if let Some(reply) = nodes.iter().find_map(|address| attempt(address).ok()) {
            return Ok(reply);
        }
        thread::sleep(Duration::from_millis(50));
    }
    Err("no node answered, so the outcome is unknown; start a majority and repeat the same command".into())
}
