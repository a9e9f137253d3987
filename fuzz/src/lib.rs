//! The bodies of the fuzz targets. `fuzz/run` fuzzes them, also on a stable toolchain; `cargo test -p quorate-fuzz`
//! replays the corpora on any toolchain. `fuzz/CAMPAIGNS.md` records the campaigns and their findings.

use std::collections::BTreeSet;

use quorate_core::{Action, driver::Packet, wire};
use quorate_sim::Schedule;

mod choices;
mod coord;
mod ledger;
mod messaging;
pub mod service;
mod store;

pub use coord::{machine, requests, state};
pub use ledger::Ledger;
pub use messaging::messaging;
pub use quorate_coord::fuzz::{dns, json, resp, settings, sqs, txn};
pub use service::service;
pub use store::{contents, store};

#[path = "../../core/tests/common/chaos.rs"]
pub mod chaos;

/// Decodes the input as a driver's packet, and as a frame. It must be rejected, or round-trip.
///
/// # Panics
/// If an accepted packet or frame does not round-trip.
pub fn wire(bytes: &[u8]) {
    if let Ok(packet) = Packet::decode(bytes) {
        let mut encoded = Vec::new();
        packet.encode(&mut encoded);
        assert_eq!(Packet::decode(&encoded), Ok(packet));
    }

    let Ok(message) = wire::decode(bytes) else { return };
    assert_eq!(message.validate(), Ok(()));
    let frame = wire::encode(&message).into_bytes();
    assert_eq!(wire::decode(&frame), Ok(message));
}

/// Decodes the input as peer traffic other than Raft messages, and as the streams that carry it.
///
/// # Panics
/// If a decoded value does not round-trip.
pub fn frames(bytes: &[u8]) {
    quorate_transport_quic::fuzz::stream(bytes);
    quorate_runtime_tokio::fuzz::peer(bytes);
}

/// Reads the input as etcd's database and as a segment of its log.
///
/// # Panics
/// If an accepted database yields a state that a node could not load.
pub fn etcd(bytes: &[u8]) {
    let _is_valid = quorate_coord::fuzz::etcd(bytes);
}

/// Drives one core with arbitrary inputs and checks its invariants.
///
/// # Panics
/// If an invariant is violated.
pub fn core(bytes: &[u8]) {
    let _met = chaos::run(bytes, &mut ());
}

/// Drives a cluster with arbitrary operations and checks every invariant. `quorate-sim draw` converts a
/// failing input into a schedule for replay and shrinking.
///
/// # Panics
/// If an invariant is violated.
pub fn cluster(bytes: &[u8]) {
    if let Err(schedule) = Schedule::draw(bytes) {
        let violation = schedule.violation().map(ToString::to_string).unwrap_or_default();
        panic!("after {} operations: {violation}", schedule.len());
    }
}

/// Returns what a run of these choices covers: inputs, their outcomes, actions and their contents.
#[must_use]
pub fn features(bytes: &[u8]) -> BTreeSet<String> {
    #[derive(Default)]
    struct Seen(BTreeSet<String>);
    impl chaos::Observer for Seen {
        fn action(&mut self, action: &Action) {
            self.0.extend(kind(action));
        }
    }
    let mut seen = Seen::default();
    let met = chaos::run(bytes, &mut seen);
    seen.0.extend(met.into_keys());
    seen.0
}

/// Returns what a cluster run of these choices covers, with approximate counts. Empty on a violation.
#[must_use]
pub fn cluster_features(bytes: &[u8]) -> BTreeSet<String> {
    let Ok(counts) = Schedule::draw(bytes) else { return BTreeSet::new() };
    let often = |(name, count): (&str, u64)| {
        let power = count.checked_ilog2()? / 3;
        Some((0..=power).map(|power| format!("{name} {power}")).collect::<Vec<_>>())
    };
    counts.iter().filter_map(often).flatten().collect()
}

/// Returns the action's subtype, if it has one.
fn kind(action: &Action) -> Option<String> {
    let (what, text) = match action {
        Action::Write(write) => ("rebase", format!("{:?}", write.rebase.as_ref()?)),
        Action::Resolve { outcome, .. } => ("outcome", format!("{outcome:?}")),
        Action::Event(event) => ("event", format!("{event:?}")),
        Action::Send { message, .. } => ("send", format!("{:?}", message.body)),
        Action::Apply(_) | Action::Restore(_) | Action::SendSnapshot(_) | Action::Load(_) => return None,
    };
    text.split([' ', '(', '{']).next().map(|word| format!("{what} {word}"))
}

/// A fuzz target: its name, which also names its corpus, and its function.
pub type Target = (&'static str, fn(&[u8]));

/// Every target.
pub const TARGETS: &[Target] = &[
    ("wire", wire),
    ("core", core),
    ("cluster", cluster),
    ("store", store),
    ("contents", contents),
    ("frames", frames),
    ("machine", machine),
    ("requests", requests),
    ("state", state),
    ("json", json),
    ("txn", txn),
    ("etcd", etcd),
    ("messaging", messaging),
    ("sqs", sqs),
    ("resp", resp),
    ("dns", dns),
    ("service", service),
    ("settings", settings),
];
