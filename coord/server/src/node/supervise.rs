//! The protocol between `quorate dev` and its node processes.
//!
//! A supervised node has two pipes. It writes one [`Event`] per line to stdout. Its stdin carries no data:
//! end of file means that the supervisor wants the node to stop, or has exited. So no node outlives its
//! supervisor, even one killed by SIGKILL.

use std::{
    fmt,
    io::{self, Read as _, Write as _},
    str::FromStr,
    time::Duration,
};

use quorate_runtime_tokio::Leadership;
use tokio::sync::{oneshot, watch};

/// How long a node may take to stop gracefully after stdin closes. Longer than the slowest graceful stop
/// (requests 2 s, node 1 s, peer notification 1 s, span flush 1 s), and shorter than the supervisor's 6 s.
const STOP_TIMEOUT: Duration = Duration::from_millis(5500);

/// An event that a node reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The node is a member.
    Member {
        /// The cluster's id.
        cluster: u64,
        /// The node's id.
        id: u64,
    },
    /// The node serves clients.
    Ready,
    /// The node learned of a leader, or lost it.
    Leader {
        /// The term.
        term: u64,
        /// The leader, if known.
        leader: Option<u64>,
    },
}

impl Event {
    /// Writes the event to stdout. Errors are ignored, because the supervisor may have exited.
    pub(super) fn report(self) {
        let mut out = io::stdout().lock();
        let _gone = writeln!(out, "{self}").and_then(|()| out.flush());
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member { cluster, id } => write!(f, "member {cluster} {id}"),
            Self::Ready => f.write_str("ready"),
            Self::Leader { term, leader } => write!(f, "leader {term} {}", leader.unwrap_or(0)),
        }
    }
}

impl FromStr for Event {
    type Err = ();

    fn from_str(line: &str) -> Result<Self, ()> {
        let words: Vec<&str> = line.split(' ').collect();
        let number = |word: &str| word.parse::<u64>().map_err(drop);
        match words[..] {
            ["member", cluster, id] => Ok(Self::Member { cluster: number(cluster)?, id: number(id)? }),
            ["ready"] => Ok(Self::Ready),
            ["leader", term, leader] => {
                Ok(Self::Leader { term: number(term)?, leader: Some(number(leader)?).filter(|id| *id > 0) })
            }
            _ => Err(()),
        }
    }
}

/// Reports the current leader to the supervisor, and every later change.
pub(super) async fn report_leaders(mut leadership: watch::Receiver<Leadership>) {
    let mut reported = None;
    loop {
        let now = *leadership.borrow_and_update();
        let event = Event::Leader { term: now.term.0, leader: now.leader.map(|leader| leader.0) };
        if reported.replace(event) != Some(event) {
            event.report();
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Watches stdin on a dedicated thread. The receiver completes when stdin closes. If the node does not stop
/// in time after that, the thread exits the process.
pub(super) fn supervisor_gone() -> io::Result<oneshot::Receiver<()>> {
    let (gone, receiver) = oneshot::channel();
    std::thread::Builder::new().name("supervisor".into()).spawn(move || {
        let mut byte = [0];
        // A read error or an unexpected byte also counts as the supervisor's exit.
        let _ended = io::stdin().read(&mut byte);
        let _node = gone.send(());
        std::thread::sleep(STOP_TIMEOUT);
        std::process::exit(1);
    })?;
    Ok(receiver)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_round_trip() {
        let events = [
            Event::Member { cluster: u64::MAX, id: 4 },
            Event::Ready,
            Event::Leader { term: 7, leader: Some(2) },
            Event::Leader { term: u64::MAX, leader: None },
        ];
        for event in events {
            assert_eq!(event.to_string().parse(), Ok(event));
        }
        for line in ["", "readyy", "leader", "leader 1", "leader x 2", "leader 1 2 3"] {
            assert_eq!(line.parse::<Event>(), Err(()), "{line}");
        }
    }
}
