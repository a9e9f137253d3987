//! Trace replay: replays the flight recordings of real nodes (`quorate serve --record DIR`) step by step, and
//! checks the invariants.
//!
//! A recording holds a core's initial state, each input with its time, and each poll of the action queue. The
//! core is deterministic (contract rule 3), so the replay must produce identical actions. The first step
//! that does not is reported as a `replay` violation. A recording is a ring of segments, and the core state
//! at the start of each must equal the replayed state, apart from payloads.
//!
//! Recordings of several nodes are merged by wall-clock time, except that clock skew never makes a message
//! arrive before it was sent.
//!
//! # What is checked
//!
//! The simulator's ghost state knows every payload and the contents of every disk. A recording shows less:
//! only some nodes from some point on, only the terms of recovered entries, and a write's durability only
//! once the core is told of it. The replay therefore has its own checker, based on terms and on the replies
//! that each node received. It shares the quorum arithmetic, membership rules and bounds with the simulator.
//!
//! | invariant | scope |
//! | --- | --- |
//! | S1, S5 | recorded leaders, by the votes that they received |
//! | S2 | all incarnations of a node, from its disk and its messages |
//! | S3, S7, S9, M1 to M5, B1 | each node separately |
//! | S4, S6 | every entry written, loaded or applied, and every commit, across nodes |
//! | S8 | a leader's commits, by its own disk and the acknowledgements that it received |
//! | P1 to P3 | each node separately, and against the other nodes' commits |
//! | D1, D2, D4 | a write counts as durable once its receipt has arrived |
//! | D3 | recovery lies between the durable and the issued state; see below |
//! | T1, R1 | each node separately: a read sees what the same node acknowledged earlier |
//!
//! After a recording that was cut off, D3 only requires the entries that were both durable and committed.
//!
//! Not checked: R2 (no clock is known to be right), R3 to R5, X1 and the state machine, the real
//! contents of a disk, and liveness.
//!
//! # The driver's side of the contract
//!
//! A breach is reported as `contract`, with the rule's number in `docs/architecture.md`. A recording shows these:
//!
//! | rule | breach |
//! | --- | --- |
//! | 1 | The time goes back, or the driver keeps stepping without the tick that is due |
//! | 4, 12 | The applied index decreases, or exceeds what the core has handed out |
//! | 6 | A receipt is out of order, or one before it was dropped. A write that was not durable shows as D3 |
//! | 7 | A start does not have a new incarnation |
//! | 10 | Loaded entries are not the requested ones. A wrong payload shows as S4 |
//! | 14 | A token is used while its earlier request is pending |
//!
//! It does not show what the driver did with an action, such as the entries that it applied.
//!
//! # Recordings that start midway
//!
//! The ring overwrites its oldest segments, and a recorder that falls behind leaves a gap. Whatever preceded
//! such a point is assumed to be correct:
//!
//! | not checked | until |
//! | --- | --- |
//! | S1: the votes that elected the node | the next term |
//! | D1, D2, S8: the durability of pending writes | the last of them is durable |
//! | D3: what the next incarnation recovers | the last pending write is durable |
//! | T1, R1: pending requests, and reads of earlier acknowledgements | those requests end |
//! | S4, T1: entry contents other than length | never, as a midway core state has no payloads |
//! | B1: entries handed to the state machine but not applied | they are applied |
//!
//! If a whole incarnation is missing, D3 only checks that no committed entry is lost. S7 is checked across a
//! gap: the term, commit index and index handed to the state machine must not decrease. If any recording
//! omits payloads, entries are compared by length.
//!
//! The recording of a killed process ends abruptly, possibly in a torn chunk. This is reported, but is not a
//! violation.

mod actions;
mod command;
mod contract;
mod error;
mod known;
mod leader;
mod log;
mod read;
mod requests;
#[cfg(test)]
mod tests;
mod track;
mod view;
mod wire;

use std::{collections::BTreeMap, path::PathBuf};

use quorate_core::{
    GroupId, Input,
    recording::{Ended, Payloads},
};

use crate::{Trace, check::violation::Broken, report::observer::Observer};

pub use command::{FlightArgs, main};
pub use error::{FlightError, FlightViolation};

use known::{Contents, Known};
use read::{Item, Recording, Segment};
use track::Track;
use wire::Wire;

/// The result of replaying recordings to their end without a violation.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize)]
pub struct FlightReport {
    /// Totals for each node.
    pub nodes: Vec<Totals>,
    /// The highest index known to be committed.
    pub committed: u64,
    /// The number of terms whose leader was recorded.
    pub leaders: u64,
    /// Received messages that were matched to a recorded send.
    pub messages: u64,
    /// Received messages whose send is not in the recordings.
    pub messages_from_elsewhere: u64,
    /// The time from the earliest start to the last step, in µs.
    pub duration: u64,
}

/// Totals for the recordings of one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct Totals {
    /// The node's id.
    pub node: u64,
    /// The number of incarnations.
    pub lives: u64,
    /// The number of segments.
    pub segments: u64,
    /// The number of incarnations whose start the ring has overwritten. Requests pending at that point are
    /// not checked.
    pub midway: u64,
    /// The number of gaps within an incarnation.
    pub gaps: u64,
    /// The last incarnation.
    pub incarnation: u64,
    /// The number of steps replayed.
    pub steps: u64,
    /// The number of inputs that the core rejected.
    pub refused: u64,
    /// The number of actions reproduced.
    pub actions: u64,
    /// How the last incarnation's recording ended, or `None` if it was cut off.
    pub ended: Option<Ended>,
    /// Whether any incarnation ends in a torn chunk.
    pub torn: bool,
}

/// Replays the recordings of one node, or of several nodes of one cluster.
///
/// Each path is a segment file, a recording directory, a group's directory within one, or a copy of those.
///
/// # Errors
/// Fails if a file cannot be read or is not a supported recording, or at the first violation.
pub fn replay(files: &[PathBuf]) -> Result<FlightReport, FlightError> {
    replay_traced(files, Trace::Off).0
}

/// Like [`replay`], and writes every event to `trace`.
pub fn replay_traced(files: &[PathBuf], trace: Trace) -> (Result<FlightReport, FlightError>, Trace) {
    replay_observed(files, trace, Vec::new())
}

/// Like [`replay_traced`], with observers.
pub(crate) fn replay_observed(
    files: &[PathBuf],
    trace: Trace,
    observers: Vec<Box<dyn Observer>>,
) -> (Result<FlightReport, FlightError>, Trace) {
    let mut wire = Wire::new(trace, observers);
    let result = read::find(files).and_then(|segments| fly(segments, &mut wire));
    (result, wire.trace)
}

/// Replays recordings that are in memory: the start time in µs and the notes of each incarnation.
#[cfg(feature = "real")]
pub(crate) fn replay_notes(incarnations: Vec<(u64, Vec<u8>)>) -> Result<FlightReport, FlightError> {
    let segments = incarnations.into_iter().filter_map(|(at, notes)| Segment::in_memory(at, notes));
    fly(segments.collect(), &mut Wire::new(Trace::Off, Vec::new()))
}

fn fly(segments: Vec<Segment>, wire: &mut Wire) -> Result<FlightReport, FlightError> {
    let Sorted { nodes, epoch, contents } = sort(segments)?;
    let mut known = Known::new(contents);
    let of_node = |(node, segments): (u64, BTreeMap<_, _>)| {
        Track::new(node, Recording::of(segments.into_values().collect()))
    };
    let mut tracks: Vec<_> = nodes.into_iter().map(of_node).collect();
    let mut duration = 0;
    loop {
        for track in &mut tracks {
            track.fetch(epoch)?;
        }
        let Some(k) = choose(&tracks, wire) else { break };
        let track = &mut tracks[k];
        duration = track.next().map_or(duration, |(at, _)| at.max(duration));
        track.advance(&mut known, wire)?;
    }
    for track in &mut tracks {
        track.finish(wire)?;
    }
    Ok(FlightReport {
        nodes: tracks.into_iter().map(|track| track.totals).collect(),
        committed: known.committed(),
        leaders: known.leaders() as u64,
        messages: wire.matched,
        messages_from_elsewhere: wire.unseen,
        duration,
    })
}

/// Picks the node with the earliest next event, preferring those not waiting for a recorded message to be
/// sent.
fn choose(tracks: &[Track], wire: &Wire) -> Option<usize> {
    let waits = |track: &Track, item: &Item| match item {
        Item::Step(_, Input::Receive { from, message }) => {
            let author = tracks.iter().find(|author| author.node == from.0);
            author.is_some_and(|author| author.next().is_some()) && !wire.has_left(*from, track.node, message)
        }
        Item::Step(..) | Item::Begin(..) | Item::Polled(..) | Item::End(_) => false,
    };
    let next = tracks.iter().enumerate().filter_map(|(k, track)| {
        let (at, item) = track.next()?;
        Some((waits(track, item), at, k))
    });
    next.min().map(|(.., k)| k)
}

/// Segments in order.
struct Sorted {
    /// Keyed by node, then by incarnation and segment number.
    nodes: BTreeMap<u64, BTreeMap<(u64, u64), Segment>>,
    /// The earliest wall-clock time in any segment.
    epoch: u64,
    contents: Contents,
}

/// Puts segments in order.
fn sort(segments: Vec<Segment>) -> Result<Sorted, FlightError> {
    let unrelated = |what: String| FlightError::Unrelated { what };
    let mut group: Option<GroupId> = None;
    let mut epoch = u64::MAX;
    let mut nodes: BTreeMap<u64, BTreeMap<(u64, u64), Segment>> = BTreeMap::new();
    for segment in segments {
        let head = &segment.head;
        if group.is_some_and(|group| group != head.group) {
            let what = "the recordings belong to different groups: replay one group at a time";
            return Err(unrelated(what.to_owned()));
        }
        group = Some(head.group);
        epoch = epoch.min(head.unix_us);
        let (node, life, number) = (head.node, head.incarnation, head.segment);
        let file = segment.file.display().to_string();
        let known = nodes.entry(node.0).or_default();
        if number == 0 && known.get(&(life.0, 0)).is_some_and(|other| other.head.unix_us != head.unix_us) {
            let Broken(invariant, what) = contract::reused_incarnation(node.0, life.0);
            let (node, incarnation, file) = (node.0, life.0, segment.file);
            let found = FlightViolation { invariant, node, incarnation, step: 0, at: 0, file, note: 1, what };
            return Err(FlightError::Violated(Box::new(found)));
        }
        if known.insert((life.0, number), segment).is_some() {
            return Err(unrelated(format!(
                "{file}: duplicate of segment {number} of incarnation {life} of node {node}"
            )));
        }
    }
    let left_out = nodes.values().any(|segments| {
        let mut before = None;
        segments.iter().any(|(&(life, number), segment)| {
            // A core state recorded midway has no payloads.
            let follows = number == 0 || before.replace((life, number)) == Some((life, number - 1));
            before = Some((life, number));
            !follows || segment.is_gap || segment.head.payloads == Payloads::LeftOut
        })
    });
    let contents = Contents(if left_out { Payloads::LeftOut } else { Payloads::Kept });
    Ok(Sorted { nodes, epoch, contents })
}

/// Describes how an incarnation's recording ended.
const fn how(ended: Option<Ended>) -> &'static str {
    match ended {
        None => "cut off",
        Some(Ended::Stopped) => "stopped",
        Some(Ended::Gap) => "the recorder fell behind",
    }
}
