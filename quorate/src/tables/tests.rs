//! Compares the tables with a `BTreeMap`, across checkpoints, folds, refusals, readers and restarts.

use std::{
    any::Any,
    collections::BTreeMap,
    fs, io,
    ops::{Bound, RangeBounds as _},
    path::Path,
    sync::Arc,
};

use redb::StorageBackend;
use serde::{Deserialize, Serialize};

use super::{AnyTable, Index, Rows, Table, TableApp, Tx, View, merge::Source, verify_file};
use crate::{
    app::{Damaged, Engine as _, Managed as _},
    apply::{Check, Context, Settings},
    codec,
    confirm::Repeat,
    env::{StateDir, state_dir::Subdirectory},
};

type Key = (u8, i8);
type Model = BTreeMap<Key, u64>;

const BY_DIGIT: Index<u8, u64> = Index::new("digit", |value| (value % 10) as u8);
const ROWS: Table<Key, u64> = Table::new("r");
const INDEXED: Table<Key, u64> = Table::new("i").indexed_by(&BY_DIGIT);
/// Its neighbours in the file, which no scan may reach.
const OTHERS: [Table<Key, u64>; 2] = [Table::new(""), Table::new("r\0")];
const LOG: Table<i16, ()> = Table::new("log");
const TEXTS: Table<u16, String> = Table::new("texts");

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Write {
    Insert(Key, u64),
    Remove(Key),
    RemoveRange(Key, Key),
    /// Removes this many rows one by one, from the front or from the back.
    Pop(u8, bool),
    Clear,
}

impl Write {
    fn draw(mut random: impl FnMut() -> u64) -> Self {
        let at = key(random());
        match random() % 400 {
            0 => Self::Clear,
            1..4 => Self::RemoveRange(at, (at.0, at.1.saturating_add((random() % 40) as i8))),
            4..6 => Self::Pop((random() % 80) as u8, random().is_multiple_of(2)),
            6..50 => Self::Remove(at),
            _ => Self::Insert(at, random()),
        }
    }

    fn apply(self, tx: &mut Tx, table: Table<Key, u64>) {
        match self {
            Self::Insert(key, value) => tx.insert(table, key, value),
            Self::Remove(key) => assert_eq!(tx.contains_key(table, key), tx.remove(table, key)),
            Self::RemoveRange(from, to) => {
                assert_eq!(tx.range(table, from..=to).count() as u64, tx.remove_range(table, from..=to));
            }
            Self::Pop(count, true) => (0..count).for_each(|_| _ = tx.pop_first(table)),
            Self::Pop(count, false) => (0..count).for_each(|_| _ = tx.pop_last(table)),
            Self::Clear => assert_eq!(tx.len(table), tx.clear(table)),
        }
    }

    fn apply_to_model(self, model: &mut Model) {
        match self {
            Self::Insert(key, value) => _ = model.insert(key, value),
            Self::Remove(key) => _ = model.remove(&key),
            Self::RemoveRange(from, to) => model.retain(|key, _| !(from..=to).contains(key)),
            Self::Pop(count, true) => (0..count).for_each(|_| _ = model.pop_first()),
            Self::Pop(count, false) => (0..count).for_each(|_| _ = model.pop_last()),
            Self::Clear => model.clear(),
        }
    }
}

struct Writes;

impl TableApp for Writes {
    /// The writes, and whether to keep them.
    type Command = (Vec<Write>, bool);
    type Reply = ();
    type Error = ();
    const TABLES: &'static [&'static dyn AnyTable] = &[&ROWS, &INDEXED, &OTHERS[0], &OTHERS[1], &LOG, &TEXTS];

    fn apply(tx: &mut Tx, (writes, is_kept): Self::Command) -> Result<(), ()> {
        for write in writes {
            write.apply(tx, ROWS);
            write.apply(tx, INDEXED);
            OTHERS.into_iter().for_each(|table| tx.insert(table, (0, 0), 0));
        }
        is_kept.then_some(()).ok_or(())
    }
}

/// A real directory with the sizes of a simulation.
#[derive(Debug)]
struct Small(Subdirectory);

impl StateDir for Small {
    fn path(&self) -> &Path {
        self.0.path()
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.0.lock()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn StorageBackend>> {
        self.0.open(name)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn discard(&self, keep: bool) -> io::Result<()> {
        self.0.discard(keep)
    }

    fn is_simulated(&self) -> bool {
        true
    }

    fn spawn(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }
}

fn try_open(dir: &tempfile::TempDir) -> Result<Rows<Writes>, quorate_core::StateError> {
    let dir = Arc::new(Small(Subdirectory::of(dir.path(), crate::env::state_dir::Contents::Tables)));
    dir.lock().unwrap();

    let mut rows = Rows::open(dir, 1 << 20)?;
    rows.configure(Settings {
        version: 1,
        is_legacy: false,
        is_out_of_space: false,
        floor: Default::default(),
        has_legacy_timers: false,
        repeats: Repeat::None,
        hashes_outcomes: false,
        has_other_past: false,
    });
    Ok(rows)
}

fn open(dir: &tempfile::TempDir) -> Rows<Writes> {
    try_open(dir).unwrap()
}

fn apply(rows: &mut Rows<Writes>, writes: &[Write], is_kept: bool) {
    let command = (writes.to_vec(), is_kept);
    rows.begin_step(&codec::encode(&command).unwrap(), false);
    assert_eq!(rows.apply(command, &mut Context::default()).unwrap().is_ok(), is_kept);
}

fn commit(rows: &mut Rows<Writes>) {
    rows.checkpoint(Vec::new()).unwrap()().unwrap();
    rows.tidy();
}

fn runs(view: &View) -> usize {
    view.sources().filter(|source| matches!(source, Source::Run(_))).count()
}

fn key(random: u64) -> Key {
    ([0, 1, 255][random as usize % 3], (random >> 8) as i8)
}

fn check(view: &View, model: &Model, random: u64) {
    let rows = || model.iter().map(|(key, value)| (*key, *value));
    assert_eq!(view.len(ROWS), model.len() as u64);

    let a = key(random);
    let b = key(random >> 16);
    assert_eq!(view.get(ROWS, a), model.get(&a).copied());

    let bound =
        |key, kind: u64| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][kind as usize % 3];
    let range = (bound(a, random >> 32), bound(b, random >> 40));
    let mut expected = rows().filter(|(key, _)| range.contains(key));
    let mut scan = view.range::<_, _, Key>(ROWS, range);
    for bit in 0..24 {
        match random >> bit & 1 {
            0 => assert_eq!(scan.next(), expected.next()),
            _ => assert_eq!(scan.next_back(), expected.next_back()),
        }
    }

    if random.is_multiple_of(16) {
        assert!(view.iter(ROWS).eq(rows()));
        assert!(
            view.prefix(ROWS, (a.0,)).keys().rev().eq(model.keys().rev().copied().filter(|key| key.0 == a.0))
        );

        let digit = (random >> 48) % 10;
        assert!(
            view.find(INDEXED, BY_DIGIT, digit as u8).eq(rows().filter(|(_, value)| value % 10 == digit))
        );
    }
}

#[tokio::test]
async fn tables_behave_like_a_map() {
    let dir = tempfile::tempdir().unwrap();
    let mut rows = open(&dir);
    let mut cx = Context::<crate::app::Nothing>::default();

    let mut model = Model::new();
    let mut durable = Model::new();
    let mut readers = Vec::new();
    let mut pending = None;
    let mut most_runs = 0;

    for _ in 0..3000 {
        match cx.random() % 40 {
            0..10 => match pending.take() {
                None => pending = Some((rows.checkpoint(Vec::new()).unwrap(), model.clone())),
                Some((finish, state)) => durable = finish().map(|()| state).unwrap(),
            },
            10 if cx.random().is_multiple_of(8) => {
                drop((rows, pending.take(), std::mem::take(&mut readers)));
                rows = open(&dir);
                model = durable.clone();
                rows.scratch().unwrap().check(Check::RecentSteps, Arc::default()).unwrap();
            }
            11 => assert_eq!(rows.maintenance(false).unwrap()().unwrap(), None),
            12..20 => readers.insert(0, (rows.detach().unwrap(), model.clone())),
            _ => {
                let writes: Vec<_> = (0..4).map(|_| Write::draw(|| cx.random())).collect();
                let is_kept = !cx.random().is_multiple_of(5);
                apply(&mut rows, &writes, is_kept);
                writes.into_iter().filter(|_| is_kept).for_each(|write| write.apply_to_model(&mut model));
            }
        }

        readers.truncate(3);
        check(rows.view(), &model, cx.random());
        readers.last().inspect(|(view, model)| check(view, model, cx.random()));
        assert!(rows.view().layers.len() <= 16);
        most_runs = most_runs.max(runs(rows.view()));
    }
    assert!((8..40).contains(&most_runs), "{most_runs}");

    // An export checks the incremental hash against the rows.
    let mut export = Vec::new();
    rows.export().unwrap()(&mut export).unwrap();
    for cut in (0..export.len()).step_by(export.len() / 7) {
        open(&tempfile::tempdir().unwrap()).import(&mut &export[..cut]).unwrap_err();
    }

    let other_dir = tempfile::tempdir().unwrap();
    let mut other = open(&other_dir);
    other.import(&mut &export[..]).unwrap();
    check(other.view(), &model, 0);
    assert_eq!(other.state_hash(), rows.state_hash());

    let misread = other.view().guard(|view| view.get(Table::<(i8, i8), u64>::new("r"), (0, 0)));
    assert!(misread.unwrap_err().to_string().contains("its keys are `(u8, i8)`"));
}

/// Returns tables with 768 rows in their base.
fn filled(dir: &tempfile::TempDir) -> Rows<Writes> {
    let mut rows = open(dir);
    let keys =
        [0, 1, 255].into_iter().flat_map(|first| (i8::MIN..=i8::MAX).map(move |second| (first, second)));
    apply(&mut rows, &keys.map(|key| Write::Insert(key, u64::MAX)).collect::<Vec<_>>(), true);
    commit(&mut rows);
    rows
}

#[tokio::test]
async fn a_run_is_not_written_for_keys_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let mut rows = filled(&dir);
    let mut runs_after = |key| {
        rows.tx_for_test().insert(LOG, key, ());
        commit(&mut rows);
        runs(rows.view())
    };

    assert_eq!([runs_after(5), runs_after(6), runs_after(4)], [0, 0, 1]);
}

#[tokio::test]
async fn removing_the_first_row_passes_few_removed_ones() {
    let dir = tempfile::tempdir().unwrap();
    let mut rows = filled(&dir);
    apply(&mut rows, &[Write::Pop(255, true), Write::Pop(255, false)], true);

    let layer = &rows.view().layers[0];
    assert!(layer.rows.keys().filter(|key| key.starts_with(b"r\0\0")).count() <= 64);
    assert_eq!(rows.view().len(ROWS), 768 - 510);
}

#[tokio::test]
async fn idle_tables_fold_their_removals_and_a_start_gives_the_space_back() {
    let dir = tempfile::tempdir().unwrap();
    let size = || dir.path().join("state/tables").metadata().unwrap().len();

    let mut rows = open(&dir);
    (0..1000).for_each(|key| rows.tx_for_test().insert(TEXTS, key, "x".repeat(3000)));
    commit(&mut rows);
    let before = size();

    rows.tx_for_test().remove_range(TEXTS, ..950);
    commit(&mut rows);
    while runs(rows.view()) > 0 {
        rows.maintenance(false).unwrap()().unwrap();
        rows.tidy();
    }
    assert!(rows.usage().reusable > 1 << 20);

    drop(rows);
    assert_eq!(open(&dir).view().iter(TEXTS).count(), 50);
    assert!(size() < before / 4, "{} of {before}", size());
}

/// Returns what a whole pass of the scrubber reports.
fn scrub(rows: &Rows<Writes>) -> Option<String> {
    (0..10).filter_map(|_| rows.maintenance(false).unwrap()().unwrap()).last()
}

#[tokio::test]
async fn only_damage_in_a_page_that_is_in_use_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state/tables");
    let damage = |letter: u8| {
        let mut bytes = fs::read(&path).unwrap();
        let at = bytes.windows(100).position(|text| text == [letter; 100]).unwrap();
        bytes[at] ^= 1;
        fs::write(&path, bytes).unwrap();
    };

    let mut rows = open(&dir);
    for letter in ["a", "b"] {
        rows.tx_for_test().insert(TEXTS, 0, letter.repeat(100));
        commit(&mut rows);
    }

    damage(b'a');
    assert_eq!(scrub(&rows), None);

    // redb has this page in its cache.
    assert!(rows.view().contains_key(TEXTS, 0));
    damage(b'b');
    assert!(scrub(&rows).unwrap().contains("wrong checksum"));

    drop(rows);
    assert!(crate::machine::is_damage(&verify_file(&dir.path().join("state")).unwrap_err()));
}

#[tokio::test]
async fn a_copy_that_mixes_commits_is_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state/tables");

    let mut rows = open(&dir);
    let mut rewrite = |letter: &str| {
        (0..200).for_each(|key| rows.tx_for_test().insert(TEXTS, key, letter.repeat(1000)));
        commit(&mut rows);
        fs::read(&path).unwrap()
    };
    let early = ["a", "b", "c"].map(&mut rewrite)[2].clone();
    let late = ["d", "e", "f", "g"].map(&mut rewrite)[3].clone();

    let mut with_old_header = late.clone();
    with_old_header[4096..8192].copy_from_slice(&early[4096..8192]);

    // Only rows have changed, each page with its checksum, so nothing but the stamps reveals this copy.
    let mut with_new_rows = early.clone();
    let has_rows = |page: &[u8]| page.chunks(100).any(|text| text.iter().all(u8::is_ascii_lowercase));
    for (page, (old, new)) in early.chunks_exact(4096).zip(late.chunks_exact(4096)).skip(1).enumerate() {
        if has_rows(old) && has_rows(new) {
            with_new_rows[(page + 1) * 4096..][..4096].copy_from_slice(new);
            with_new_rows[page * 4..][..4].copy_from_slice(&late[page * 4..][..4]);
        }
    }
    with_new_rows.truncate(early.len() / 4096 * 4096);
    with_new_rows.extend(late.chunks_exact(4096).remainder());

    for mixed in [with_old_header, with_new_rows] {
        let copy = tempfile::tempdir().unwrap();
        fs::create_dir(copy.path().join("state")).unwrap();
        fs::write(copy.path().join("state/tables"), mixed).unwrap();
        assert!(try_open(&copy).unwrap_err().is::<Damaged>());
    }
}

#[tokio::test]
async fn the_file_reuses_its_pages() {
    let dir = tempfile::tempdir().unwrap();
    let mut rows = open(&dir);
    let mut size_after = |checkpoints| {
        for value in 0..checkpoints {
            rows.tx_for_test().insert(ROWS, (0, 0), value);
            commit(&mut rows);
        }
        dir.path().join("state/tables").metadata().unwrap().len()
    };
    assert!(2 * size_after(10) >= size_after(100));
}

#[tokio::test]
async fn the_export_and_the_hash_are_stable() {
    let mut rows = open(&tempfile::tempdir().unwrap());
    rows.tx_for_test().insert(ROWS, (1, -1), 7);
    OTHERS.into_iter().for_each(|table| rows.tx_for_test().insert(table, (0, 0), 0));

    let mut export = Vec::new();
    rows.export().unwrap()(&mut export).unwrap();
    let plain = b"QTBL\x01\
        \x04\0\0\0\0\0\0\x80\x0a\0\0\0\x97\x1d\xe5\x12GJt\r\x01\0\
        \x05\0\0\0r\0\0\x01\x7f\x0a\0\0\0\x9d\xf5\"e.Pe\xcd\x01\x07\
        \x07\0\0\0r\0\xff\0\0\0\x80\x0a\0\0\0\xe0\x0c\xed\xa61\xa8\xf7\xcc\x01\0\
        \0\0\0\0\x14 \xf5\x1e\xa7B\xd1\xa7";

    // The tables' types come between the rows and the hash, and may be missing from a stored export.
    let (head, end) = plain.split_at(plain.len() - 12);
    assert!(export.starts_with(head) && export.ends_with(end), "{export:?}");

    let dir = tempfile::tempdir().unwrap();
    let mut imported = open(&dir);
    imported.import(&mut &plain[..]).unwrap();
    assert_eq!(imported.view().get(ROWS, (1, -1)), Some(7));
}
