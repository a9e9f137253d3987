//! The built-in service itself, in memory and on tables, in two releases. It checks nothing: the model does that.

use std::{collections::VecDeque, fmt::Debug, panic::resume_unwind, time::UNIX_EPOCH};

use quorate::{
    Typed,
    history::{History, Replay},
    outbox::{Outbox, OutboxTable, Pending},
    service::{Context, Service, TimerId},
    tables::{AnyTable, Index, Table, TableService, Tables, Tx, View},
};
use serde::{Deserialize, Serialize};

use super::{
    command::{Applied, Command, Counters, Due, Note, Op, Origin, Reply},
    rows::{Answer, Change, Key, Query, Row, Rows, Source, Tag},
};

/// How many of the last timers a command can cancel.
pub(super) const CANCELLABLE: usize = 16;

/// A release of the service, in memory or on tables.
pub(super) trait Subject: Typed<Command = Command, Reply = Reply, Event = u64, State: Debug> {
    fn counters(state: &Self::State) -> Counters;
    fn query(state: &Self::State, query: &Query) -> Answer;
    fn pending(state: &Self::State) -> Pending<'_, u64>;
    fn replay(history: History) -> quorate::Result<Replay<Self>>;
}

/// What the service keeps besides its rows and its outbox.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Book {
    counters: Counters,
    /// The number of timers so far, and the last ones, newest first. They may have fired.
    scheduled: u64,
    recent: VecDeque<TimerId>,
    /// The number of leader tasks that have started.
    leaders: u64,
    note: Option<(Note, String)>,
}

/// Where the rows and the outbox are.
trait Store {
    fn query(&self, query: &Query) -> Answer;
    fn change(&mut self, change: &Change, step: u64) -> Answer;
    fn push(&mut self, step: u64) -> u64;
    fn remove_delivered(&mut self, ids: Vec<u64>);
}

impl Book {
    fn apply<S>(&mut self, store: &mut dyn Store, command: Command, cx: &mut Context<S>) -> Reply
    where
        S: Typed<Command = Command, Event = u64>,
    {
        self.counters.steps += 1;

        let mut answers = Vec::new();
        for op in command.ops {
            answers.extend(self.perform(store, op, cx)?);
        }

        let now = cx.now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(Applied { counters: self.counters, index: cx.index(), version: cx.version(), now, answers })
    }

    fn perform<S>(&mut self, store: &mut dyn Store, op: Op, cx: &mut Context<S>) -> Result<Option<Answer>, ()>
    where
        S: Typed<Command = Command, Event = u64>,
    {
        let answer = match op {
            Op::Query(query) => store.query(&query),
            Op::Change(change) => store.change(&change, self.counters.steps),
            Op::Random => Answer::Number(cx.random()),
            Op::Push => Answer::Number(store.push(self.counters.steps)),
            Op::Cancel(age) => {
                Answer::Flag(self.recent.get(age.into()).is_some_and(|timer| cx.cancel(*timer)))
            }
            Op::Lead => {
                self.leaders += 1;
                Answer::Number(self.leaders)
            }
            Op::Note(note, printed) => {
                let previous = self.note.replace((note, printed));
                Answer::Flag(
                    previous.iter().chain(&self.note).all(|(note, printed)| format!("{note:?}") == *printed),
                )
            }
            Op::Emit => {
                self.counters.events += 1;
                cx.emit(self.counters.events);
                return Ok(None);
            }
            Op::Schedule(due, ops) => {
                self.schedule(due, ops, cx);
                return Ok(None);
            }
            Op::Delivered(ids) => {
                store.remove_delivered(ids);
                return Ok(None);
            }
            Op::Act(_) | Op::Clocks(_) | Op::Pad(_) => return Ok(None),
            Op::Refuse => return Err(()),
            // Without the panic hook, which would print it.
            Op::Panic => resume_unwind(Box::new("the command has asked for it")),
        };
        Ok(Some(answer))
    }

    fn schedule<S: Typed<Command = Command>>(&mut self, due: Due, ops: Vec<Op>, cx: &mut Context<S>) {
        self.scheduled += 1;
        let command = Command { origin: Origin::Timer(self.scheduled), ops };
        self.recent.push_front(match due {
            Due::After(delay) => cx.schedule(delay, command),
            Due::At(time) => cx.schedule_at(UNIX_EPOCH + time, command),
        });
        self.recent.truncate(CANCELLABLE);
    }
}

// ---- in memory ----

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct InMemory<const RELEASE: u32> {
    book: Book,
    contents: Contents,
}

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Contents {
    rows: Rows,
    outbox: Outbox<u64>,
}

impl Store for Contents {
    fn query(&self, query: &Query) -> Answer {
        self.rows.query(query)
    }

    fn change(&mut self, change: &Change, step: u64) -> Answer {
        self.rows.change(change, step)
    }

    fn push(&mut self, step: u64) -> u64 {
        self.outbox.push(step)
    }

    fn remove_delivered(&mut self, ids: Vec<u64>) {
        self.outbox.remove(ids);
    }
}

impl<const RELEASE: u32> Service for InMemory<RELEASE> {
    type Command = Command;
    type Reply = Reply;
    type Event = u64;
    const VERSION: u32 = RELEASE;

    fn apply(&mut self, command: Command, cx: &mut Context<Self>) -> Reply {
        // Only tables undo a command that returns an error.
        if command.is_refused() {
            return Err(());
        }
        self.book.apply(&mut self.contents, command, cx)
    }

    fn migrate(&mut self, _: u32, cx: &mut Context<Self>) {
        let _is_not_refused = self.book.apply(&mut self.contents, Command::migration(), cx);
    }

    fn required_version(command: &Command) -> u32 {
        command.required_version()
    }

    fn frees_space(command: &Command) -> bool {
        command.only_removes()
    }

    fn is_brief(&self) -> bool {
        self.book.counters.steps.is_multiple_of(2)
    }
}

impl<const RELEASE: u32> Subject for InMemory<RELEASE> {
    fn counters(state: &Self) -> Counters {
        state.book.counters
    }

    fn query(state: &Self, query: &Query) -> Answer {
        state.contents.rows.query(query)
    }

    fn pending(state: &Self) -> Pending<'_, u64> {
        state.contents.outbox.pending()
    }

    fn replay(history: History) -> quorate::Result<Replay<Self>> {
        history.replay(Self::default())
    }
}

// ---- on tables ----

const BY_TAG: Index<Tag, Row> = Index::new("tag", |row| row.tag);
const BY_LABEL: Index<Option<u8>, Row> = Index::unique("label", |row| row.label);
const BY_LENGTH: Index<u64, Row> = Index::new("length", |row: &Row| row.filler.len() as u64).since(2);

const FIRST_ROWS: Table<Key, Row> = Table::new("rows").indexed_by(&BY_TAG).indexed_by(&BY_LABEL);
const SECOND_ROWS: Table<Key, Row> = FIRST_ROWS.indexed_by(&BY_LENGTH);

// Their names are next to that of the rows, so a range that overshoots reaches them.
const BOOK: Table<(), Book> = Table::new("row");
const OUTBOX: OutboxTable<u64> = OutboxTable::new("rows!");

pub(super) struct OnTables<const RELEASE: u32>;

impl<const RELEASE: u32> OnTables<RELEASE> {
    const ROWS: Table<Key, Row> = if RELEASE == 1 { FIRST_ROWS } else { SECOND_ROWS };
}

impl<const RELEASE: u32> TableService for OnTables<RELEASE> {
    type Command = Command;
    type Reply = Applied;
    type Error = ();
    type Event = u64;
    const VERSION: u32 = RELEASE;
    const TABLES: &'static [&'static dyn AnyTable] =
        if RELEASE == 1 { &[&FIRST_ROWS, &BOOK, &OUTBOX] } else { &[&SECOND_ROWS, &BOOK, &OUTBOX] };

    fn apply(tx: &mut Tx, command: Command, cx: &mut Context<Tables<Self>>) -> Reply {
        let mut book = tx.get(BOOK, ()).unwrap_or_default();
        let reply = book.apply(&mut Transaction { tx, rows: Self::ROWS }, command, cx);
        tx.insert(BOOK, (), book);
        reply
    }

    fn migrate(tx: &mut Tx, _: u32, cx: &mut Context<Tables<Self>>) {
        let _is_not_refused = Self::apply(tx, Command::migration(), cx);
    }

    fn required_version(command: &Command) -> u32 {
        command.required_version()
    }
}

impl<const RELEASE: u32> Subject for Tables<OnTables<RELEASE>> {
    fn counters(view: &View) -> Counters {
        view.get(BOOK, ()).unwrap_or_default().counters
    }

    fn query(view: &View, query: &Query) -> Answer {
        query_table(view, OnTables::<RELEASE>::ROWS, query)
    }

    fn pending(view: &View) -> Pending<'_, u64> {
        OUTBOX.pending(view)
    }

    fn replay(history: History) -> quorate::Result<Replay<Self>> {
        history.replay_tables()
    }
}

struct Transaction<'a> {
    tx: &'a mut Tx,
    rows: Table<Key, Row>,
}

impl Store for Transaction<'_> {
    fn query(&self, query: &Query) -> Answer {
        query_table(self.tx, self.rows, query)
    }

    fn change(&mut self, change: &Change, step: u64) -> Answer {
        let Self { tx, rows } = self;
        match change {
            Change::Insert { key, tag, label, size } => {
                tx.insert(*rows, key, Row::new(*tag, *label, *size, step));
                Answer::Flag(true)
            }
            Change::Remove(key) => Answer::Flag(tx.remove(*rows, key)),
            Change::PopFirst => Answer::of_row(tx.pop_first(*rows)),
            Change::PopLast => Answer::of_row(tx.pop_last(*rows)),
            Change::RemoveRange(bounds) => Answer::Number(tx.remove_range(*rows, bounds.clone())),
            Change::RemoveGroup(group) => Answer::Number(tx.remove_prefix(*rows, (*group,))),
            Change::Clear => Answer::Number(tx.clear(*rows)),
        }
    }

    fn push(&mut self, step: u64) -> u64 {
        OUTBOX.push(self.tx, step)
    }

    fn remove_delivered(&mut self, ids: Vec<u64>) {
        OUTBOX.remove(self.tx, ids);
    }
}

fn query_table(view: &View, rows: Table<Key, Row>, query: &Query) -> Answer {
    let (source, turns, keys_only) = match query {
        Query::Get(key) => return Answer::of_row(view.get(rows, key).map(|row| (key.clone(), row))),
        Query::Contains(key) => return Answer::Flag(view.contains_key(rows, key)),
        Query::Len => return Answer::Number(view.len(rows)),
        Query::Scan { source, turns, keys_only } => (source, *turns, *keys_only),
    };

    let scan = match source {
        Source::All => view.iter(rows),
        Source::Range(bounds) => view.range(rows, bounds.clone()),
        Source::Group(group) => view.prefix(rows, (*group,)),
        Source::Tag(tag) => view.find(rows, BY_TAG, tag),
        Source::Tags(bounds) => view.find_range(rows, BY_TAG, *bounds),
        Source::TagGroup(first) => view.find_prefix(rows, BY_TAG, (*first,)),
        Source::Label(label) => view.find(rows, BY_LABEL, Some(*label)),
        Source::ShorterThan(length) => view.find_range(rows, BY_LENGTH, ..*length),
    };
    if keys_only {
        Answer::of_scan(scan.keys().map(|key| (key, None)), turns)
    } else {
        Answer::of_scan(scan.map(|(key, row)| (key, Some(row.checksum()))), turns)
    }
}
