//! An observer that keeps the latest events, and each node's state before them.

use std::collections::{BTreeMap, VecDeque};

use quorate_core::{Action, Message, Raft};
use serde::Serialize;

use super::{
    labels,
    state::{Delta, State},
};
use crate::{
    check::violation::Verdict,
    report::observer::{Observation, Observer, Step},
};

/// One event in the diagram.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Event {
    #[serde(rename = "t")]
    pub(crate) at: u64,
    /// The node's id, or 0 for the whole cluster.
    #[serde(rename = "n")]
    pub(crate) node: u64,
    #[serde(rename = "k")]
    pub(crate) kind: &'static str,
    #[serde(rename = "l")]
    pub(crate) label: String,
    /// The node's clock reading.
    #[serde(rename = "c", skip_serializing_if = "Option::is_none")]
    pub(crate) clock: Option<u64>,
    /// One line per action.
    #[serde(rename = "d", skip_serializing_if = "Vec::is_empty")]
    pub(crate) details: Vec<String>,
    /// The id of the message received.
    #[serde(rename = "m", skip_serializing_if = "Option::is_none")]
    pub(crate) message: Option<u64>,
    /// The first token and token count of a request.
    #[serde(rename = "q", skip_serializing_if = "Option::is_none")]
    pub(crate) asks: Option<(u64, u64)>,
    /// Resolved requests: first token, count and outcome.
    #[serde(rename = "z", skip_serializing_if = "Vec::is_empty")]
    pub(crate) ends: Vec<(u64, u64, String)>,
    /// The nodes that a fault affects.
    #[serde(rename = "w", skip_serializing_if = "Vec::is_empty")]
    pub(crate) whom: Vec<u64>,
    #[serde(rename = "x", skip_serializing_if = "Delta::is_empty")]
    pub(crate) delta: Delta,
}

/// A message in the diagram.
#[derive(Debug, Serialize)]
pub(crate) struct DrawnMessage {
    #[serde(rename = "i")]
    id: u64,
    #[serde(rename = "f")]
    from: u64,
    #[serde(rename = "o")]
    to: u64,
    #[serde(rename = "k")]
    kind: String,
    #[serde(rename = "t")]
    term: u64,
    #[serde(rename = "l")]
    says: String,
    /// The send time, if it was observed.
    #[serde(rename = "s", skip_serializing_if = "Option::is_none")]
    sent: Option<u64>,
    /// When, and why, copies of it were lost.
    #[serde(rename = "x", skip_serializing_if = "Vec::is_empty")]
    lost: Vec<(u64, &'static str)>,
    /// The time of its latest delivery.
    #[serde(skip)]
    seen: u64,
}

/// The last events of a run.
#[derive(Debug)]
pub(crate) struct Recording {
    most: usize,
    /// The number of older events that were dropped.
    pub(crate) forgotten: u64,
    /// Each node's state before the first retained event.
    pub(crate) before: Vec<State>,
    now: Vec<State>,
    pub(crate) events: VecDeque<Event>,
    pub(crate) letters: BTreeMap<u64, DrawnMessage>,
}

impl Recording {
    /// Creates a recording that keeps the last `most` events.
    pub(crate) const fn new(most: usize) -> Self {
        Self {
            most,
            forgotten: 0,
            before: Vec::new(),
            now: Vec::new(),
            events: VecDeque::new(),
            letters: BTreeMap::new(),
        }
    }

    /// Returns the messages that the retained events refer to.
    pub(crate) fn letters(&self) -> impl Iterator<Item = &DrawnMessage> {
        let start = self.events.front().map_or(0, |event| event.at);
        self.letters.values().filter(move |letter| {
            letter.sent.is_some_and(|sent| sent >= start)
                || letter.seen >= start
                || letter.lost.iter().any(|(at, _)| *at >= start)
        })
    }

    fn note(&mut self, seen: &Observation<'_>, at: u64) {
        match seen {
            Observation::Provisioned { slot, membership } => {
                let label = format!("provisioned: {}", labels::membership(membership));
                let fresh = State::fresh(membership);
                self.change(at, *slot, "provisioned", label, |state| *state = fresh);
            }
            Observation::Started { slot, raft } => {
                let label = format!("starts in T{}, log up to {}", raft.term(), raft.last());
                self.change(at, *slot, "start", label, |state| state.start(raft));
            }
            Observation::Crashed { slot, kept, lost } => {
                let label = format!("crashes: {kept} unfinished writes kept, {lost} lost");
                self.change(at, *slot, "crash", label, State::crash);
            }
            Observation::Stepped(step) => self.step(at, step),
            Observation::Durable { slot, write } => {
                let label = format!("durable: {}", labels::write(write));
                self.change(at, *slot, "durable", label, |state| state.on_disk(write));
            }
            Observation::Sent { id, from, to, message } => {
                let letter = letter(*id, *from as u64 + 1, *to as u64 + 1, message);
                self.letters.insert(*id, DrawnMessage { sent: Some(at), ..letter });
            }
            Observation::Lost { id, why } => {
                if let Some(letter) = self.letters.get_mut(id) {
                    letter.lost.push((at, why));
                }
            }
            // The core's `Applied` step already shows this.
            Observation::Applied { restored: false, .. } => {}
            Observation::Applied { slot, index, restored: true } => {
                self.change(at, *slot, "snapshot", format!("restored the snapshot at {index}"), |_| ());
            }
            Observation::SnapshotTaken { slot, index } => {
                self.change(at, *slot, "snapshot", format!("has a durable snapshot at {index}"), |_| ());
            }
            Observation::Fault { slots, what } => self.fault(at, slots, what),
        }
    }

    fn step(&mut self, at: u64, step: &Step<'_>) {
        let Step { slot, now, stimulus, result, actions, raft } = step;
        let (kind, mut label) = stimulus.label.clone();
        for headline in actions.iter().filter_map(labels::headline) {
            label.push_str(" → ");
            label.push_str(&headline);
        }
        let mut ends = Vec::new();
        let asks = stimulus.tokens.map(|tokens| (tokens.first.0, tokens.count));
        if let Err(rejected) = result {
            label.push_str(" ✗ ");
            label.push_str(&rejected.to_string());
            ends.extend(asks.map(|(first, count)| (first, count, format!("refused: {rejected}"))));
        }
        let details = actions.iter().filter_map(labels::action).collect();
        for action in *actions {
            labels::ends(action, |first, count, how| ends.push((first, count, how)));
        }
        let message = stimulus.received.as_ref().map(|(id, from, message)| {
            let new = || letter(*id, from.0, *slot as u64 + 1, message);
            self.letters.entry(*id).or_insert_with(new).seen = at;
            *id
        });
        let whom = Vec::new();
        let delta = self.delta(*slot, |state| look(state, at, step, raft));
        let node = *slot as u64 + 1;
        let clock = Some(now.0);
        self.push(Event { at, node, kind, label, clock, details, message, asks, ends, whom, delta });
    }

    /// Records a fault. A pause or resumption is visible only in the fault's description.
    fn fault(&mut self, at: u64, slots: &[usize], what: &str) {
        let stops =
            ["is stopped", "is paused", "pauses", "stops for"].iter().any(|labels| what.contains(labels));
        let goes_on = ["goes on", "resumes", "is resumed"].iter().any(|labels| what.contains(labels));
        let single = match slots {
            [slot] if *slot < self.now.len() => Some(*slot),
            _ => None,
        };
        let delta = single.map_or_else(Delta::default, |slot| {
            self.delta(slot, |state| match state.life {
                'U' if stops => state.life = 'P',
                'P' if goes_on => state.life = 'U',
                _ => {}
            })
        });
        let whom = slots.iter().map(|slot| *slot as u64 + 1).collect();
        let node = single.map_or(0, |slot| slot as u64 + 1);
        self.push(Event { at, node, kind: "fault", label: what.to_owned(), whom, delta, ..Event::default() });
    }

    fn change(
        &mut self,
        at: u64,
        slot: usize,
        kind: &'static str,
        label: String,
        change: impl FnOnce(&mut State),
    ) {
        let delta = self.delta(slot, change);
        self.push(Event { at, node: slot as u64 + 1, kind, label, delta, ..Event::default() });
    }

    /// Changes a node's state and returns the difference.
    fn delta(&mut self, slot: usize, change: impl FnOnce(&mut State)) -> Delta {
        while self.now.len() <= slot {
            self.now.push(State { life: '-', role: 'F', ..State::default() });
            self.before.push(State { life: '-', role: 'F', ..State::default() });
        }
        let Some(state) = self.now.get_mut(slot) else { return Delta::default() };
        let before = state.clone();
        change(state);
        state.since(&before)
    }

    fn push(&mut self, event: Event) {
        self.events.push_back(event);
        while self.events.len() > self.most {
            let Some(oldest) = self.events.pop_front() else { break };
            self.forgotten += 1;
            let slot = oldest.node.checked_sub(1).and_then(|slot| usize::try_from(slot).ok());
            if let Some(state) = slot.and_then(|slot| self.before.get_mut(slot)) {
                state.change(&oldest.delta);
            }
        }
        // Old messages may still be delivered, but memory must stay bounded.
        while self.letters.len() > 4 * self.most {
            self.letters.pop_first();
        }
    }
}

fn look(state: &mut State, at: u64, step: &Step<'_>, raft: &Raft) {
    for action in step.actions {
        if let Action::Write(write) = action {
            state.write(write);
        }
    }
    state.look(at, step.now, raft);
}

fn letter(id: u64, from: u64, to: u64, message: &Message) -> DrawnMessage {
    DrawnMessage {
        id,
        from,
        to,
        kind: labels::kind(message),
        term: message.term.0,
        says: labels::message(message),
        sent: None,
        lost: Vec::new(),
        seen: 0,
    }
}

impl Observer for Recording {
    fn observe(&mut self, at: u64, seen: &Observation<'_>) -> Verdict {
        self.note(seen, at);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::Membership;

    use super::*;

    fn life(recording: &Recording, slot: usize) -> char {
        recording.now[slot].life
    }

    #[test]
    fn a_stopped_process_is_shown_as_stopped() {
        let mut recording = Recording::new(100);
        let membership = Membership::of_voters([quorate_core::NodeId(1), quorate_core::NodeId(2)]);
        for slot in 0..2 {
            recording.note(&Observation::Provisioned { slot, membership: &membership }, 0);
            recording.now[slot].life = 'U';
        }
        recording.note(&Observation::Fault { slots: &[1], what: "n2 is stopped for 5 µs" }, 1);
        assert_eq!([life(&recording, 0), life(&recording, 1)], ['U', 'P']);
        recording.note(&Observation::Fault { slots: &[1], what: "n2 goes on" }, 2);
        assert_eq!(life(&recording, 1), 'U');
        recording.note(&Observation::Fault { slots: &[0, 1], what: "cut: n1 and n2" }, 3);
        recording.note(&Observation::Crashed { slot: 1, kept: 0, lost: 1 }, 4);
        assert_eq!(life(&recording, 1), 'D');
        let last = recording.events.iter().rev().nth(1).unwrap();
        assert_eq!((last.node, &last.whom[..]), (0, &[1, 2][..]));
    }

    #[test]
    fn drops_events_beyond_its_capacity() {
        let mut recording = Recording::new(3);
        for at in 0..10 {
            recording.note(&Observation::Fault { slots: &[], what: "x" }, at);
        }
        assert_eq!((recording.events.len(), recording.forgotten), (3, 7));
    }
}
