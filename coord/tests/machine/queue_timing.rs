//! When the timers of queues end, and how many ticks that takes, with a leader in virtual time.

use quorate_coord::{
    machine::{Command, Ticker},
    pb::messaging::QueueSettings,
};
use quorate_core::Term;

use crate::queues::{Replica, ordered, plain, send};

/// The server looks at its state this often, unless a tick is due sooner.
const LOOK_MS: u64 = 40;

struct Leader {
    replica: Replica,
    ticker: Ticker,
    now_ms: u64,
    next_look_ms: u64,
    ticks: u64,
}

impl Leader {
    fn new(queue: &str, settings: QueueSettings) -> Self {
        let replica = Replica::with(&[(queue, settings)]);
        Self { replica, ticker: Ticker::new(), now_ms: 0, next_look_ms: 0, ticks: 0 }
    }

    fn pass(&mut self, ms: u64) {
        let end = self.now_ms + ms;
        while self.next_look_ms <= end {
            let (machine, now_ms) = (&self.replica.machine, self.next_look_ms);
            let every = machine.tick_interval_ms();
            match every.map(|every| self.ticker.next_every(every, Term(1), machine.now(), now_ms * 1000)) {
                Some(Ok(tick)) => {
                    self.replica.apply(Command::Tick(tick)).result.unwrap();
                    self.ticks += 1;
                }
                Some(Err(wait_us)) => self.next_look_ms += wait_us.div_ceil(1000).min(LOOK_MS),
                None => (self.ticker, self.next_look_ms) = (Ticker::new(), now_ms + LOOK_MS),
            }
        }
        self.now_ms = end;
    }
}

#[test]
fn timeouts_expire_on_time_after_any_idle_period() {
    for (rest_ms, seconds) in [(0, 1), (333, 2), (9_990, 1), (10_001, 30), (25_017, 600)] {
        let mut leader = Leader::new("q", plain());
        leader.replica.run("q", send("a")).unwrap();
        leader.pass(rest_ms);
        leader.replica.receive("q", 1, seconds);
        leader.pass(u64::from(seconds) * 1000 - 1);
        assert_eq!(leader.replica.counts("q"), [0, 1, 0], "early after {rest_ms} ms");
        // This leaves 40 of the promised 200 ms for commits.
        leader.pass(161);
        assert_eq!(leader.replica.counts("q"), [1, 0, 0], "late after {rest_ms} ms");
    }
}

#[test]
fn an_idle_message_costs_at_most_one_tick_in_ten_seconds() {
    let expiring = QueueSettings { retention_seconds: Some(345_600), ..plain() };
    let delayed = QueueSettings { delay_seconds: Some(900), ..expiring.clone() };
    for (settings, expected) in [(plain(), 0), (expiring, 60), (delayed, 61)] {
        let mut leader = Leader::new("q", settings);
        leader.replica.run("q", send("a")).unwrap();
        leader.pass(600_000 + LOOK_MS);
        assert_eq!(leader.ticks, expected);
    }
}

#[test]
fn deduplication_and_retention_never_expire_early_after_idling() {
    for rest_ms in [0, 5_000, 9_999, 10_490, 10_499] {
        let mut leader = Leader::new("q.fifo", QueueSettings { retention_seconds: Some(400), ..plain() });
        leader.replica.run("q.fifo", ordered("resting")).unwrap();
        leader.pass(20_000 + rest_ms);
        let first = leader.replica.run("q.fifo", ordered("a1")).unwrap().messages;
        leader.pass(300_000);
        assert_eq!(leader.replica.run("q.fifo", ordered("a1")).unwrap().messages, first);
        leader.pass(3_000);
        assert_ne!(leader.replica.clone().run("q.fifo", ordered("a1")).unwrap().messages, first);
        leader.pass(97_000);
        assert_ne!(leader.replica.counts("q.fifo"), [0; 3]);
        leader.pass(13_000);
        assert_eq!(leader.replica.counts("q.fifo"), [0; 3]);
    }
}
