//! Recordings of the core's `Driver`, as in "Check your loop" of `docs/event-loop.md`.

use std::{collections::VecDeque, fs};

use quorate_core::{
    Config, Instant, Membership, NodeId, Store, Token,
    driver::{Action, Driver, Input, Options},
};
use quorate_runtime_tokio::MemoryStore;
use quorate_sim::flight::{FlightError, FlightReport, replay};

use super::cluster::Latest;

const ROUNDS: u64 = 300;

/// Runs three drivers that all get a proposal in each round, and replays their recordings.
///
/// In the round `careless`, the nodes drop their apply jobs, so that they stop at the next one.
fn record_and_replay(
    time_of_round: impl Fn(u64) -> Instant,
    careless: Option<u64>,
) -> Result<FlightReport, FlightError> {
    let ids = [1, 2, 3].map(NodeId);
    let mut nodes = ids.map(|id| {
        let options = Options::new("test", Config::new(id), id.0 << 40);
        let mut store = MemoryStore::new(Membership::of_voters(ids));
        let (driver, applier) =
            Driver::open_recorded(&options, &mut store, Latest::default(), Instant(0), 1).unwrap();
        (driver, applier, store)
    });
    let mut inboxes = ids.map(|_| VecDeque::new());

    for round in 0..ROUNDS {
        let now = time_of_round(round);
        for (slot, (driver, applier, store)) in nodes.iter_mut().enumerate() {
            while let Some(input) = inboxes[slot].pop_front() {
                driver.step(now, input).unwrap();
            }
            let _not_the_leader = driver.step(now, Input::propose(Token(round), b"word"));

            while let Some(action) = driver.poll(now) {
                match action {
                    Action::Send { to, packet } => {
                        inboxes[to.0 as usize - 1].push_back(Input::Receive(packet));
                    }
                    Action::Store(job) => inboxes[slot].push_back(job.run(store)),
                    Action::Snapshot(job) => inboxes[slot].push_back(job.run(&store.snapshots())),
                    Action::Apply(_) if careless == Some(round) => {}
                    Action::Apply(job) => driver.step(now, applier.run(job, |_, _| {})).unwrap(),
                    Action::Stop(error) => assert!(careless.is_some(), "{error}"),
                    _ => {}
                }
            }
        }
    }

    let folder = tempfile::tempdir().unwrap();
    for (id, (driver, ..)) in ids.iter().zip(&mut nodes) {
        fs::write(folder.path().join(format!("{id}.flight")), driver.take_recording()).unwrap();
    }
    replay(&[folder.path().to_owned()])
}

#[test]
fn recorded_drivers_follow_the_contract() {
    let report = record_and_replay(|round| Instant(round * 10_000), None).unwrap();
    assert_eq!(report.nodes.len(), 3);
    assert!(report.committed > ROUNDS / 2, "{}", report.committed);
}

#[test]
fn a_clock_that_wraps_is_named() {
    let error = record_and_replay(|round| Instant(round * 10_000 % 2_000_000), None).unwrap_err();
    assert!(error.to_string().contains("rule 1: the time of node"), "{error}");
}

#[test]
fn a_driver_that_stops_between_two_actions_breaks_no_rule() {
    let report = record_and_replay(|round| Instant(round * 10_000), Some(100)).unwrap();
    assert!((50..150).contains(&report.committed), "{}", report.committed);
}
