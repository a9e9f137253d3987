//! Seat reservations with expiring holds: timers, events, a leader's task, health, backups and a simulation.
//!
//! Each line of input is a request: `hold 7 ada 60000` (seat, customer, milliseconds), `buy 7 ada`, `seats`, `status`,
//! `backup FILE` or `resume`. The node stops at the end of its input. To start from a backup, set `RESTORE=FILE`. Such a
//! cluster sends no invoices until `resume`.

use std::{
    collections::{BTreeMap, BTreeSet},
    env::var,
    error::Error,
    io,
    time::Duration,
};

use quorate::{
    Node,
    service::{Context, Service, TimerId},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

#[derive(Default, Clone, Debug, Serialize, Deserialize)]
struct Hall {
    seats: BTreeMap<u32, Seat>,
    /// The seats in the order of their sale, and of their invoices.
    sales: Vec<u32>,
    invoices: Vec<u32>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Seat {
    holder: String,
    /// `None` once the seat is sold.
    expiry: Option<TimerId>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Op {
    Hold { seat: u32, who: String, ms: u64 },
    Buy { seat: u32, who: String },
    Expire(u32),
    Invoiced(u32),
}

#[derive(Debug, Serialize, Deserialize)]
enum Refusal {
    Taken,
    NotHeld,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Held(u32),
    Sold(u32),
    Expired(u32),
}

impl Service for Hall {
    type Command = Op;
    type Reply = Result<(), Refusal>;
    type Event = Event;

    fn apply(&mut self, op: Op, cx: &mut Context<Self>) -> Result<(), Refusal> {
        match op {
            Op::Hold { seat, .. } if self.seats.contains_key(&seat) => return Err(Refusal::Taken),
            Op::Hold { seat, who, ms } => {
                let expiry = cx.schedule(Duration::from_millis(ms), Op::Expire(seat));
                self.seats.insert(seat, Seat { holder: who, expiry: Some(expiry) });
                cx.emit(Event::Held(seat));
            }
            Op::Buy { seat, who } => {
                let held = self.seats.get_mut(&seat).filter(|held| held.holder == who);
                let expiry = held.and_then(|held| held.expiry.take()).ok_or(Refusal::NotHeld)?;
                cx.cancel(expiry);
                self.sales.push(seat);
                cx.emit(Event::Sold(seat));
            }
            Op::Expire(seat) => {
                self.seats.remove(&seat);
                cx.emit(Event::Expired(seat));
            }
            Op::Invoiced(seat) => self.invoices.push(seat),
        }
        Ok(())
    }
}

/// Invoices one sale after another. It runs on the leader, whose fence keeps a sale from being recorded twice.
async fn invoice(leader: Node<Hall>) -> quorate::Result<()> {
    loop {
        let next = leader.read(|hall| hall.sales.get(hall.invoices.len()).copied()).await?;
        // This stands for the call to a billing system.
        sleep(Duration::from_millis(300)).await;
        if let Some(seat) = next {
            leader.propose(Op::Invoiced(seat)).await?.expect("an invoice is never refused");
        }
    }
}

/// Keeps a view of the taken seats, and shows each event with the view before it.
async fn follow(node: Node<Hall>, show: fn(Event, &BTreeSet<u32>)) -> quorate::Result<()> {
    loop {
        let (mut taken, mut events) =
            match node.subscribe_from(|hall| hall.seats.keys().copied().collect()).await {
                Err(quorate::Error::Unavailable(_)) => continue,
                subscribed => subscribed?,
            };
        // After a gap, the view must be read again.
        while let Some(Ok(event)) = events.next().await {
            show(event, &taken);
            match event {
                Event::Held(seat) | Event::Sold(seat) => taken.insert(seat),
                Event::Expired(seat) => taken.remove(&seat),
            };
        }
    }
}

async fn answer(node: &Node<Hall>, request: &str) -> Result<String, Box<dyn Error>> {
    let op = match request.split_whitespace().collect::<Vec<_>>()[..] {
        ["hold", seat, who, ms] => Op::Hold { seat: seat.parse()?, who: who.into(), ms: ms.parse()? },
        ["buy", seat, who] => Op::Buy { seat: seat.parse()?, who: who.into() },
        ["seats"] => return Ok(node.read(|hall| format!("{hall:?}")).await?),
        ["status"] => return Ok(format!("ready: {}, {:?}", node.is_ready().await, node.status().await)),
        ["backup", file] => return Ok(node.backup(file).await.map(|()| "saved".to_owned())?),
        ["resume"] => return Ok(node.resume().await.map(|()| "resumed".to_owned())?),
        _ => {
            return Err(
                "expected `hold SEAT WHO MS`, `buy SEAT WHO`, `seats`, `status`, `backup FILE` or `resume`"
                    .into(),
            );
        }
    };
    Ok(format!("{:?}", node.propose(op).await?))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let setting = |name| var(name).map_err(|_| format!("set the environment variable {name}"));
    let mut builder = quorate::builder(setting("DATA")?)
        .advertise(setting("ADDRESS")?)
        .peers([setting("PEERS")?])
        .secret(setting("QUORATE_SECRET")?);
    if let Ok(file) = var("RESTORE") {
        builder = builder.restore(file);
    }
    let health = builder.health();
    tokio::spawn(async move {
        while !health.is_ready().await {
            eprintln!("{:?}", health.status().await);
            sleep(Duration::from_secs(5)).await;
        }
    });
    let node = builder.start(Hall::default()).await?;
    tokio::spawn(node.while_leader(invoice));
    tokio::spawn(follow(node.clone(), |event, taken| println!("event: {event:?}, after {taken:?}")));
    for line in io::stdin().lines() {
        println!("{}", answer(&node, &line?).await.unwrap_or_else(|error| format!("error: {error}")));
    }
    node.shutdown().await;
    Ok(())
}

/// Run these with `cargo test --example seats`.
#[cfg(test)]
mod tests {
    use quorate_sim::{AppBuilder, Simulation, workload::Random};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hold_expires_under_the_next_leader() {
        let mut cluster = quorate::testing::Cluster::start(Hall::default).await.unwrap();
        let leader = cluster.leader().await;
        let node = cluster.node((leader + 1) % 3).clone();
        let mut events = node.subscribe();
        node.propose(Op::Hold { seat: 7, who: "ada".into(), ms: 60_000 }).await.unwrap().unwrap();
        cluster.stop(leader).await;
        assert!(matches!(events.next().await, Some(Ok(Event::Held(7)))));
        assert!(matches!(events.next().await, Some(Ok(Event::Expired(7)))));
    }

    #[test]
    fn the_service_survives_faults() {
        simulation().run().unwrap();
    }

    fn simulation() -> AppBuilder<Hall> {
        Simulation::builder()
            .app(Hall::default)
            .invariant("no seat is sold twice", |hall| are_distinct(&hall.sales))
            .invariant("no sale is invoiced twice", |hall| hall.sales.starts_with(&hall.invoices))
            .invariant("no customer has two seats", |hall| {
                are_distinct(hall.seats.values().map(|seat| &seat.holder))
            })
            .eventually("every sale is invoiced", |hall| hall.sales == hall.invoices)
            .client(customer)
            .leader_task(|leader, _| invoice(leader))
            .task(|node, _| follow(node, check_view))
    }

    /// Tries up to three seats, and usually buys the one that it gets.
    async fn customer(node: Node<Hall>, mut rng: Random) -> quorate::Result<()> {
        let who = format!("{:x}", rng.bits());
        for _ in 0..3 {
            let name = who.clone();
            let own = move |hall: &Hall| {
                hall.seats.iter().find(|(_, seat)| seat.holder == name).map(|(seat, _)| *seat)
            };
            let op = match node.read(own).await? {
                None => Op::Hold { seat: rng.below(60) as u32, who: who.clone(), ms: rng.below(3000) },
                Some(seat) if rng.chance(0.4) => Op::Buy { seat, who: who.clone() },
                Some(_) => break,
            };
            let _refusals_are_normal = node.propose(op).await?;
        }
        Ok(())
    }

    fn check_view(event: Event, taken: &BTreeSet<u32>) {
        let (Event::Held(seat) | Event::Sold(seat) | Event::Expired(seat)) = event;
        let was_free = matches!(event, Event::Held(_));
        assert!(taken.contains(&seat) != was_free, "the view is wrong: {event:?} follows {taken:?}");
    }

    fn are_distinct<T: Ord>(items: impl IntoIterator<Item = T>) -> bool {
        let mut seen = BTreeSet::new();
        items.into_iter().all(|item| seen.insert(item))
    }
}
