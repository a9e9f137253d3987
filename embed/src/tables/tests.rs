//! Compares the tables with a `BTreeMap`, across checkpoints, refusals, readers and restarts.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use super::{Rows, Table, TableApp, Tx, View};
use crate::{
    env::{StateDir, state_dir::Subdirectory},
    state::{Context, Engine as _},
};

type Key = (u8, i8);
type Model = BTreeMap<Key, u64>;

const ROWS: Table<Key, u64> = Table::new("r");
/// Its neighbours in the file, which no scan may reach.
const OTHERS: [Table<Key, u64>; 2] = [Table::new(""), Table::new("r\0")];

struct Writes;

impl TableApp for Writes {
    /// The writes, and whether to keep them.
    type Command = (Vec<(Key, Option<u64>)>, bool);
    type Reply = ();
    type Error = ();

    fn apply(tx: &mut Tx, (writes, is_kept): Self::Command) -> Result<(), ()> {
        for (key, value) in writes {
            match value {
                Some(value) => tx.insert(ROWS, key, value),
                None => assert_eq!(tx.contains_key(ROWS, key), tx.remove(ROWS, key)),
            }
            OTHERS.into_iter().for_each(|table| tx.insert(table, (0, 0), 0));
        }
        is_kept.then_some(()).ok_or(())
    }
}

fn open(dir: &tempfile::TempDir) -> Rows<Writes> {
    let dir = Arc::new(Subdirectory::of(dir.path()));
    dir.lock().unwrap();
    Rows::open(dir, 0).unwrap()
}

fn key(random: u64) -> Key {
    ([0, 1, 255][random as usize % 3], (random >> 8) as i8 / 16)
}

fn check(view: &View, model: &Model, random: u64) {
    let copied = |(key, value): (&Key, &u64)| (*key, *value);
    assert!(view.iter(ROWS).eq(model.iter().map(copied)));
    let (a, b) = (key(random), key(random >> 16));
    assert_eq!(view.get(ROWS, a), model.get(&a).copied());
    assert!(view.prefix(ROWS, (a.0,)).eq(model.iter().map(copied).filter(|(key, _)| key.0 == a.0)));
    let bound =
        |key, kind: u64| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][kind as usize % 3];
    let range = (bound(a, random >> 32), bound(b, random >> 40));
    let mut expected =
        model.iter().map(copied).filter(|(key, _)| std::ops::RangeBounds::contains(&range, key));
    let mut scan = view.range::<_, _, Key>(ROWS, range);
    for bit in 0..64 {
        match random >> bit & 1 {
            0 => assert_eq!(scan.next(), expected.next()),
            _ => assert_eq!(scan.next_back(), expected.next_back()),
        }
    }
}

#[tokio::test]
async fn tables_behave_like_a_map() {
    let (dir, other_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (mut rows, mut cx) = (open(&dir), Context::default());
    let (mut model, mut durable) = (Model::new(), Model::new());
    let (mut readers, mut pending) = (Vec::new(), None);
    for _ in 0..1500 {
        match cx.random() % 40 {
            0 | 1 => match pending.take() {
                None => pending = Some((rows.checkpoint(Vec::new()).unwrap(), model.clone())),
                Some((finish, state)) => durable = finish().map(|()| state).unwrap(),
            },
            2 if cx.random().is_multiple_of(4) => {
                drop((rows, pending.take(), std::mem::take(&mut readers)));
                (rows, model) = (open(&dir), durable.clone());
            }
            3..15 => readers.insert(0, (rows.detach().unwrap(), model.clone())),
            _ => {
                let write = |_| (key(cx.random()), (cx.random() % 4).checked_sub(1));
                let (writes, is_kept) =
                    ((0..3).map(write).collect::<Vec<_>>(), !cx.random().is_multiple_of(4));
                assert_eq!(rows.apply((writes.clone(), is_kept), &mut cx).unwrap().is_ok(), is_kept);
                for (key, value) in writes.into_iter().filter(|_| is_kept) {
                    model.remove(&key);
                    model.extend(value.map(|value| (key, value)));
                }
            }
        }
        readers.truncate(3);
        check(rows.view(), &model, cx.random());
        readers.last().inspect(|(view, model)| check(view, model, cx.random()));
        assert!(rows.view().layers.len() <= 16);
    }
    // An export checks the incremental hash against the rows.
    let (mut export, mut other) = (Vec::new(), open(&other_dir));
    rows.export().unwrap()(&mut export).unwrap();
    assert!(
        (0..export.len())
            .step_by(97)
            .all(|cut| open(&tempfile::tempdir().unwrap()).import(&mut &export[..cut]).is_err())
    );
    other.import(&mut &export[..]).unwrap();
    check(other.view(), &model, 0);
    assert_eq!(other.state_hash(), rows.state_hash());
}

#[tokio::test]
async fn the_file_reuses_its_pages() {
    let dir = tempfile::tempdir().unwrap();
    let mut rows = open(&dir);
    let mut size_after = |checkpoints| {
        for value in 0..checkpoints {
            rows.apply((vec![((0, 0), Some(value))], true), &mut Context::default()).unwrap().unwrap();
            rows.checkpoint(Vec::new()).unwrap()().unwrap();
        }
        dir.path().join("state/tables").metadata().unwrap().len()
    };
    assert!(2 * size_after(10) >= size_after(100));
}

#[tokio::test]
async fn the_export_and_the_hash_are_stable() {
    let (mut rows, mut export) = (open(&tempfile::tempdir().unwrap()), Vec::new());
    rows.apply((vec![((1, -1), Some(7))], true), &mut Context::default()).unwrap().unwrap();
    rows.export().unwrap()(&mut export).unwrap();
    let expected = b"QTBL\x01\
        \x04\0\0\0\0\0\0\x80\x0a\0\0\0\x97\x1d\xe5\x12GJt\r\x01\0\
        \x05\0\0\0r\0\0\x01\x7f\x0a\0\0\0\x9d\xf5\"e.Pe\xcd\x01\x07\
        \x07\0\0\0r\0\xff\0\0\0\x80\x0a\0\0\0\xe0\x0c\xed\xa61\xa8\xf7\xcc\x01\0\
        \0\0\0\0\x14 \xf5\x1e\xa7B\xd1\xa7";
    assert_eq!(export, expected);
}
