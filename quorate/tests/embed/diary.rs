//! A service that writes down what its context says.
//!
//! The archives in `../fixtures` hold its data, so its state and its existing commands must not change.

use std::time::{Duration, SystemTime};

use quorate::{
    Node,
    service::{Context, Service, TimerId},
};
use serde::{Deserialize, Serialize};

#[derive(Default, Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Diary {
    pub(crate) notes: Vec<Note>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Note {
    pub(crate) number: u32,
    pub(crate) time: SystemTime,
    pub(crate) random: u64,
    pub(crate) index: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Writes a note, and emits its number.
    Note(u32),
    /// Schedules the notes with these numbers, and returns the last timer.
    Later(Duration, std::ops::Range<u32>),
    /// Returns the timer if it was pending.
    Cancel(TimerId),
    /// Schedules a command that cannot be encoded, after this many timers.
    ScheduleUnencodable(u32),
    #[serde(skip)]
    Unencodable,
}

impl Service for Diary {
    type Command = Command;
    type Reply = Option<TimerId>;
    type Event = u32;

    fn apply(&mut self, command: Command, cx: &mut Context<Self>) -> Option<TimerId> {
        match command {
            Command::Note(number) => {
                self.notes.push(Note { number, time: cx.now(), random: cx.random(), index: cx.index() });
                cx.emit(number);
                None
            }
            Command::Later(delay, numbers) => {
                numbers.map(|number| cx.schedule(delay, Command::Note(number))).max()
            }
            Command::Cancel(timer) => cx.cancel(timer).then_some(timer),
            Command::ScheduleUnencodable(timers) => {
                let next = timers.checked_sub(1).map_or(Command::Unencodable, Command::ScheduleUnencodable);
                Some(cx.schedule(Duration::from_secs(1), next))
            }
            Command::Unencodable => unreachable!(),
        }
    }
}

pub(crate) async fn notes(node: &Node<Diary>) -> Vec<Note> {
    node.read(|diary| diary.notes.clone()).await.unwrap()
}

pub(crate) async fn numbers(node: &Node<Diary>) -> Vec<u32> {
    notes(node).await.iter().map(|note| note.number).collect()
}

pub(crate) async fn note(node: &Node<Diary>, number: u32) {
    node.propose(Command::Note(number)).await.unwrap();
}

/// Schedules one note.
pub(crate) async fn later(node: &Node<Diary>, seconds: u64, number: u32) -> TimerId {
    node.propose(Command::Later(Duration::from_secs(seconds), number..number + 1)).await.unwrap().unwrap()
}
