//! Resource limits and timeouts.

use std::{fmt::Debug, time::Duration};

/// The capacity of a send queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueLimit {
    /// The maximum number of messages; at least 1.
    pub messages: usize,
    /// The maximum size in bytes, counted as the entries plus 64 bytes per message.
    pub bytes: usize,
}

/// Resource limits and timeouts. The defaults suit one datacentre and an election timeout of one second.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The capacity of each peer's control queue. On overflow, the oldest messages are dropped.
    pub control: QueueLimit,
    /// The capacity of each peer's append queue. On overflow, the newest messages are dropped. An empty queue
    /// accepts one append of any size.
    pub append: QueueLimit,
    /// Messages that have waited longer than this for a connection are dropped, since the sender has repeated
    /// them.
    pub stale: Duration,
    /// The maximum size of a forwarded request in bytes; at most 1 GiB.
    pub forward_bytes: usize,
    /// The maximum size of a response in bytes, and the memory budget for unsent long responses across all
    /// peers; at most 1 GiB. A request whose response exceeds either has already run, so its caller gets an
    /// unknown outcome.
    pub answer_bytes: usize,
    /// The timeout for a forwarded request and for opening a bulk stream.
    pub forward_timeout: Duration,
    /// The maximum number of concurrent forwarded requests per peer; at least 1. Further requests wait at the
    /// sender, or are refused as busy if the sender's limit is higher.
    pub forwards: u32,
    /// The maximum number of requests to one peer that may wait for a slot, in addition to those in flight.
    /// Further requests fail as busy, as does a request that has waited for half of `forward_timeout`.
    pub forwards_waiting: u32,
    /// The memory budget in bytes for requests being served, across all peers. Requests beyond it are
    /// refused.
    pub forward_memory: usize,
    /// The maximum number of bulk streams that each side of a connection may have open, from 0 to 64. Further
    /// streams are refused. An unread stream buffers up to `stream_window` bytes at each end.
    pub bulk_streams: u32,
    /// The timeout for connecting to one address.
    pub dial_timeout: Duration,
    /// The delay after the first failed connection attempt. It doubles after each failure, with jitter.
    pub backoff_min: Duration,
    /// The maximum delay between connection attempts.
    pub backoff_max: Duration,
    /// A connection that receives nothing for this long is closed.
    pub idle_timeout: Duration,
    /// The keep-alive interval of an idle connection. Must be less than half of `idle_timeout`, so that one
    /// lost packet does not close the connection.
    pub keep_alive: Duration,
    /// Whether to ping a peer and probe its port when an acknowledgement is overdue. A leader whose port is closed, or
    /// that answers no ping, is then replaced without an election timeout. Only
    /// addresses that this node dialled or that are in the address book are probed. Disable this behind a firewall that
    /// rejects non-QUIC datagrams.
    pub probe: bool,
    /// The interval at which the certificates of connected peers are revalidated.
    pub recheck: Duration,
    /// The flow-control window of one stream in bytes, from 16 KiB to 64 MiB.
    ///
    /// The connection window is four times this, plus twice this for each of `bulk_streams` (either side may
    /// open that many), so that blocked streams leave room for the others. That is 48 MiB by default.
    pub stream_window: u32,
    /// The requested size of the UDP socket's buffers. The operating system may grant less, in which case
    /// bursts cause packet loss and retransmission, and a warning is logged.
    pub socket_buffer: usize,
    /// The maximum number of concurrent incoming handshakes; at least 4. Above half of it, source addresses
    /// must be validated first. A quarter is reserved for addresses in the address book.
    pub handshakes: usize,
    /// The maximum number of connections that one peer may make in ten seconds; at least 1. Further ones are
    /// refused.
    pub reconnects: u32,
    /// The capacity of the peer table, which holds the address book and other nodes of the cluster that have
    /// connected.
    pub peers: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            control: QueueLimit { messages: 8192, bytes: 4 << 20 },
            append: QueueLimit { messages: 4096, bytes: 64 << 20 },
            stale: Duration::from_millis(500),
            forward_bytes: 4 << 20,
            answer_bytes: 256 << 20,
            forward_timeout: Duration::from_secs(5),
            forwards: 256,
            forwards_waiting: 8192,
            forward_memory: 64 << 20,
            bulk_streams: 4,
            dial_timeout: Duration::from_secs(2),
            backoff_min: Duration::from_millis(25),
            backoff_max: Duration::from_secs(1),
            idle_timeout: Duration::from_secs(2),
            keep_alive: Duration::from_millis(400),
            probe: true,
            recheck: Duration::from_secs(10),
            stream_window: 4 << 20,
            socket_buffer: 4 << 20,
            handshakes: 64,
            reconnects: 50,
            peers: 128,
        }
    }
}

/// The error returned when a limit is out of range or conflicts with another.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the limit {name} is {found}, and must be {rule}")]
pub struct LimitsError {
    /// The name of the limit.
    pub name: &'static str,
    /// Its value.
    pub found: String,
    /// The requirement that it violates.
    pub rule: &'static str,
}

impl Limits {
    /// Validates the limits. [`QuicTransport::bind`](crate::QuicTransport::bind) performs the same check.
    #[doc(alias = "validate")]
    ///
    /// # Errors
    /// Returns the first limit that is out of range or conflicts with another.
    pub fn check(&self) -> Result<(), LimitsError> {
        const HOUR: Duration = Duration::from_secs(3600);
        let times = [
            ("forward_timeout", self.forward_timeout),
            ("dial_timeout", self.dial_timeout),
            ("backoff_min", self.backoff_min),
            ("idle_timeout", self.idle_timeout),
            ("keep_alive", self.keep_alive),
            ("recheck", self.recheck),
        ];
        for (name, time) in times {
            let fits = (Duration::from_millis(1)..=24 * HOUR).contains(&time);
            rule(fits, name, time, "from a millisecond to a day")?;
        }
        rule(
            self.keep_alive < self.idle_timeout / 2,
            "keep_alive",
            self.keep_alive,
            "less than half of idle_timeout",
        )?;
        rule(
            (self.backoff_min..=24 * HOUR).contains(&self.backoff_max),
            "backoff_max",
            self.backoff_max,
            "from backoff_min to a day",
        )?;
        for (name, queue) in [("control", self.control), ("append", self.append)] {
            rule(queue.messages > 0, name, queue.messages, "at least one message")?;
        }
        let window = (16 << 10..=64 << 20).contains(&self.stream_window);
        rule(window, "stream_window", self.stream_window, "from 16 KiB to 64 MiB")?;
        rule(self.bulk_streams <= 64, "bulk_streams", self.bulk_streams, "at most 64")?;
        rule((1..=1 << 16).contains(&self.forwards), "forwards", self.forwards, "from 1 to 65536")?;
        for (name, bytes) in [("forward_bytes", self.forward_bytes), ("answer_bytes", self.answer_bytes)] {
            rule(bytes <= 1 << 30, name, bytes, "at most 1 GiB")?;
        }
        rule((4..=1 << 16).contains(&self.handshakes), "handshakes", self.handshakes, "from 4 to 65536")?;
        rule(self.reconnects > 0, "reconnects", self.reconnects, "at least 1")
    }
}

fn rule(kept: bool, name: &'static str, found: impl Debug, rule: &'static str) -> Result<(), LimitsError> {
    if kept { Ok(()) } else { Err(LimitsError { name, found: format!("{found:?}"), rule }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_limits_are_reported_by_name() {
        assert_eq!(Limits::default().check(), Ok(()));
        let wrong = |change: &dyn Fn(&mut Limits)| {
            let mut limits = Limits::default();
            change(&mut limits);
            limits.check().unwrap_err()
        };
        let error = wrong(&|limits| limits.keep_alive = limits.idle_timeout / 2);
        assert_eq!(
            error.to_string(),
            "the limit keep_alive is 1s, and must be less than half of idle_timeout"
        );
        for (name, error) in [
            ("idle_timeout", wrong(&|limits| limits.idle_timeout = Duration::ZERO)),
            ("idle_timeout", wrong(&|limits| limits.idle_timeout = Duration::MAX)),
            ("recheck", wrong(&|limits| limits.recheck = Duration::ZERO)),
            ("backoff_max", wrong(&|limits| limits.backoff_max = Duration::from_millis(1))),
            ("control", wrong(&|limits| limits.control.messages = 0)),
            ("append", wrong(&|limits| limits.append.messages = 0)),
            ("stream_window", wrong(&|limits| limits.stream_window = 100)),
            ("stream_window", wrong(&|limits| limits.stream_window = u32::MAX)),
            ("bulk_streams", wrong(&|limits| limits.bulk_streams = 65)),
            ("forwards", wrong(&|limits| limits.forwards = 0)),
            ("forward_bytes", wrong(&|limits| limits.forward_bytes = usize::MAX)),
            ("answer_bytes", wrong(&|limits| limits.answer_bytes = usize::MAX)),
            ("handshakes", wrong(&|limits| limits.handshakes = 3)),
            ("reconnects", wrong(&|limits| limits.reconnects = 0)),
        ] {
            assert_eq!(error.name, name, "{error}");
        }
    }
}
