//! Timers that run on the calendar. The simulator's `effects` workload adds faults and tables.

use std::time::{Duration, SystemTime};

use quorate::{
    Node,
    service::{Context, Service, TimerId},
    testing::Cluster,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// The names of the timers that have fired.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Bell(String);

#[derive(Serialize, Deserialize)]
enum Command {
    At(SystemTime, char),
    After(Duration, char),
    Cancel(TimerId),
    Ring(char),
    All(Vec<Command>),
}

impl Service for Bell {
    type Command = Command;
    type Reply = Option<TimerId>;
    type Event = ();

    fn apply(&mut self, command: Command, cx: &mut Context<Self>) -> Option<TimerId> {
        match command {
            Command::At(time, name) => return Some(cx.schedule_at(time, Command::Ring(name))),
            Command::After(delay, name) => return Some(cx.schedule(delay, Command::Ring(name))),
            Command::Cancel(timer) => assert!(cx.cancel(timer)),
            Command::Ring(name) => self.0.push(name),
            Command::All(commands) => {
                for command in commands {
                    self.apply(command, cx);
                }
            }
        }
        None
    }
}

async fn rung(node: &Node<Bell>) -> String {
    node.read(|bell| bell.0.clone()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_calendar_timer_counts_downtime_and_a_delay_does_not() {
    let wall = SystemTime::now();
    let began = Instant::now();
    let mut cluster = Cluster::start(Bell::default).await.unwrap();
    let set = async |command| cluster.node(0).propose(command).await.unwrap().unwrap();

    set(Command::After(500 * SECOND, 'd')).await;
    set(Command::At(wall + 1200 * SECOND, 'c')).await;
    set(Command::At(wall + 600 * SECOND, 'b')).await;
    set(Command::At(wall + 500 * SECOND, 'a')).await;
    let cancelled = set(Command::At(wall + 550 * SECOND, 'x')).await;
    cluster.node(1).propose(Command::Cancel(cancelled)).await.unwrap();

    for position in 0..3 {
        rung(cluster.node(position)).await;
        cluster.node(position).raft().snapshot().await.unwrap();
    }
    for position in 0..3 {
        cluster.stop(position).await;
    }
    sleep(1000 * SECOND).await;
    cluster.restart(0..3).await.unwrap();

    // No command has come, and the next regular tick is 10 s away.
    sleep(SECOND).await;
    assert_eq!(rung(cluster.node(2)).await, "ab");

    cluster.node(2).wait_for(|bell| bell.0.contains('c').then_some(())).await.unwrap();
    assert!((1199 * SECOND..1201 * SECOND).contains(&began.elapsed()), "{:?}", began.elapsed());
    assert_eq!(rung(cluster.node(2)).await, "abc");
}

#[tokio::test(start_paused = true)]
async fn both_kinds_fire_in_order_and_extreme_times_are_safe() {
    let cluster = Cluster::start(Bell::default).await.unwrap();
    let wall = SystemTime::now();
    for command in [
        Command::At(wall + Duration::from_secs(1 << 60), 'x'),
        Command::At(wall + 30 * SECOND, 'd'),
        Command::After(40 * SECOND, 'e'),
        Command::After(10 * SECOND, 'b'),
        Command::At(wall + 20 * SECOND, 'c'),
        Command::At(SystemTime::UNIX_EPOCH, 'a'),
    ] {
        cluster.node(0).propose(command).await.unwrap();
    }

    sleep(SECOND).await;
    assert_eq!(rung(cluster.node(1)).await, "a");
    sleep(100 * SECOND).await;
    assert_eq!(rung(cluster.node(1)).await, "abcde");
}

#[tokio::test(start_paused = true)]
async fn timers_that_are_due_together_fire_most_overdue_first() {
    let cluster = Cluster::start(Bell::default).await.unwrap();
    let timers = vec![
        Command::After(Duration::ZERO, 'c'),
        Command::At(SystemTime::UNIX_EPOCH + SECOND, 'b'),
        Command::At(SystemTime::UNIX_EPOCH, 'a'),
    ];
    cluster.node(0).propose(Command::All(timers)).await.unwrap();

    sleep(SECOND).await;
    assert_eq!(rung(cluster.node(1)).await, "abc");
}
