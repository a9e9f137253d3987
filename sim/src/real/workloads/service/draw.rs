//! Draws the operations of the built-in service. Each seed enables its own subset, so that some runs dwell on a few.

use std::{ops::Bound, time::Duration};

use super::{
    command::{Due, Lossy, Note, Op, Padding},
    rows::{Bounds, Change, Key, Query, Source, Tag},
};
use crate::rng::Rng;

/// They differ in the bytes that the encoding of keys must escape, and some are prefixes of others.
const NAMES: [&str; 7] = ["", "\0", "a", "a\0", "a\u{1}", "ab", "\u{ff}"];
const GROUPS: [i8; 5] = [i8::MIN, -1, 0, 1, i8::MAX];

/// A timer may set another, and so on this often.
const MAX_DEPTH: u32 = 2;

/// Timers that are due later than this fire only after the jump in time.
pub(super) const DISTANT: Duration = Duration::from_secs(200);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Choice {
    Query,
    Insert,
    Remove,
    RemoveMany,
    Emit,
    Random,
    Delay,
    Date,
    Cancel,
    Push,
    Note,
    Pad,
}

/// What a seed draws, and how often.
#[derive(Debug)]
pub(super) struct Menu {
    choices: Vec<Choice>,
    /// How many of the groups and of the names it uses. With few, most writes hit the same rows.
    groups: usize,
    names: usize,
    largest_row: u64,
    refusals: f64,
    pub(super) panics: f64,
}

impl Menu {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let mut choices = vec![Choice::Insert, Choice::Query, Choice::Emit];
        for (choice, weight) in [
            (Choice::Query, 4),
            (Choice::Insert, 12),
            (Choice::Remove, 3),
            (Choice::RemoveMany, 1),
            (Choice::Emit, 3),
            (Choice::Random, 1),
            (Choice::Delay, 3),
            (Choice::Date, 2),
            (Choice::Cancel, 1),
            (Choice::Push, 2),
            (Choice::Note, 1),
            (Choice::Pad, 1),
        ] {
            choices.extend(std::iter::repeat_n(choice, if rng.chance(0.7) { weight } else { 0 }));
        }

        Self {
            choices,
            groups: rng.pick(&[2, GROUPS.len(), GROUPS.len()]),
            names: rng.pick(&[2, NAMES.len(), NAMES.len()]),
            largest_row: rng.pick(&[20, 300, 3000]),
            refusals: rng.pick(&[0.0, 0.1, 0.3]),
            panics: rng.pick(&[0.0, 0.0, 0.02]),
        }
    }

    /// Draws the operations of a command that is sent at `now`, since the Unix epoch.
    pub(super) fn ops(&self, rng: &mut Rng, now: Duration) -> Vec<Op> {
        self.ops_at_depth(rng, now, 0)
    }

    fn ops_at_depth(&self, rng: &mut Rng, now: Duration, depth: u32) -> Vec<Op> {
        let count = rng.magnitude(1, if depth == 0 { 8 } else { 3 });
        let mut ops: Vec<Op> = (0..count).map(|_| self.op(rng, now, depth)).collect();

        if rng.chance(self.panics) {
            ops.push(Op::Panic);
        } else if rng.chance(self.refusals) {
            ops.push(Op::Refuse);
        }
        ops
    }

    fn op(&self, rng: &mut Rng, now: Duration, depth: u32) -> Op {
        match rng.pick(&self.choices) {
            // A timer's command must not need a version that the cluster may lack.
            Choice::Query => {
                let version = if depth == 0 && rng.chance(0.1) { 2 } else { 1 };
                Op::Query(self.query(rng, version))
            }
            Choice::Insert => Op::Change(Change::Insert {
                key: self.key(rng),
                tag: tag(rng),
                label: rng.chance(0.2).then(|| rng.below(12) as u8),
                size: rng.below(self.largest_row) as u16,
            }),
            Choice::Remove => Op::Change(self.removal_of_one(rng)),
            Choice::RemoveMany => Op::Change(self.removal_of_many(rng)),
            Choice::Emit => Op::Emit,
            Choice::Random => Op::Random,
            Choice::Delay | Choice::Date | Choice::Pad if depth >= MAX_DEPTH => Op::Emit,
            Choice::Delay => Op::Schedule(Due::After(delay(rng)), self.ops_at_depth(rng, now, depth + 1)),
            Choice::Date => {
                // Some are in the past, and some are due together.
                let time = now + delay(rng) - Duration::from_millis(rng.pick(&[0, 0, 500]));
                let time = if rng.chance(0.3) { Duration::from_secs(time.as_secs()) } else { time };
                Op::Schedule(Due::At(time), self.ops_at_depth(rng, now, depth + 1))
            }
            Choice::Cancel => Op::Cancel(rng.magnitude(1, 16) as u8 - 1),
            Choice::Push => Op::Push,
            Choice::Note => note_op(note(rng)),
            Choice::Pad => padding(rng.magnitude(500, 4_000) as usize),
        }
    }

    pub(super) fn query(&self, rng: &mut Rng, version: u32) -> Query {
        let source = match rng.below(if version >= 2 { 14 } else { 11 }) {
            0 => return Query::Get(self.key(rng)),
            1 => return Query::Contains(self.key(rng)),
            2 => return Query::Len,
            3 => Source::All,
            4 | 5 => Source::Range(bounds(rng, |rng| self.key(rng))),
            6 => Source::Group(self.key(rng).0),
            7 => Source::Tag(tag(rng)),
            8 => Source::Tags(bounds(rng, tag)),
            9 => Source::TagGroup(tag(rng).0),
            10 => Source::Label(rng.below(12) as u8),
            _ => Source::ShorterThan(rng.below(self.largest_row)),
        };
        let any = rng.next() as u32;
        Query::Scan { source, turns: rng.pick(&[0, u32::MAX, any]), keys_only: rng.chance(0.3) }
    }

    pub(super) fn removal_of_one(&self, rng: &mut Rng) -> Change {
        match rng.below(4) {
            0 => Change::PopFirst,
            1 => Change::PopLast,
            _ => Change::Remove(self.key(rng)),
        }
    }

    fn removal_of_many(&self, rng: &mut Rng) -> Change {
        match rng.below(8) {
            0 => Change::Clear,
            1..4 => Change::RemoveGroup(self.key(rng).0),
            _ => Change::RemoveRange(bounds(rng, |rng| self.key(rng))),
        }
    }

    fn key(&self, rng: &mut Rng) -> Key {
        (rng.pick(&GROUPS[GROUPS.len() - self.groups..]), rng.pick(&NAMES[..self.names]).to_owned())
    }
}

fn tag(rng: &mut Rng) -> Tag {
    (rng.pick(&[0, 1, u8::MAX]), rng.pick(&[0, 1, u8::MAX]))
}

/// The start may be after the end.
fn bounds<K>(rng: &mut Rng, value: impl Fn(&mut Rng) -> K) -> Bounds<K> {
    let mut bound = || match rng.below(5) {
        0 => Bound::Unbounded,
        1 | 2 => Bound::Included(value(rng)),
        _ => Bound::Excluded(value(rng)),
    };
    (bound(), bound())
}

fn delay(rng: &mut Rng) -> Duration {
    match rng.below(20) {
        0 => Duration::ZERO,
        1 => Duration::from_secs(1),
        2..7 => Duration::from_micros(rng.below(100_000)),
        7..17 => Duration::from_micros(rng.below(3_000_000)),
        // Longer than the time between two ticks.
        17 => Duration::from_micros(rng.below(13_000_000)),
        _ => Duration::from_secs(rng.pick(&[300, 3_600, 30 * 86_400])),
    }
}

pub(super) fn padding(bytes: usize) -> Op {
    Op::Pad(Padding(vec![b'x'; bytes].into()))
}

pub(super) fn note_op(note: Note) -> Op {
    let printed = format!("{note:?}");
    Op::Note(note, printed)
}

pub(super) fn lossy_note() -> Note {
    Note::Nested { list: vec![Note::Lossy(Lossy { value: true })], map: [].into() }
}

fn note(rng: &mut Rng) -> Note {
    let bits = rng.next();
    match rng.below(4) {
        0 => Note::Empty,
        1 => Note::Maybe(rng.pick(&[None, Some(None), Some(Some(()))])),
        2 => Note::Scalars(-i128::from(bits) << 9, bits as f32, 1.0 / bits as f64, rng.chance(0.5), 'é'),
        _ => Note::Nested { list: vec![note(rng)], map: [("key".into(), (note(rng), -1))].into() },
    }
}
