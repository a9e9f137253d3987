//! The flight recorder's files. `sim/tests/it/flight` tests that recordings replay in the simulator.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use quorate_core::{
    Entry, GroupId, Membership, NodeId, StateMachine,
    recording::{MAGIC, VERSION},
};
use quorate_runtime_tokio::{
    DumpError, MemoryStore, Node, Payloads, ProposeError, Recording, RecordingEnded, RecordingStatus,
    StopReason,
};
use tempfile::{TempDir, tempdir};

use crate::support::alone;

const SECRET: &[u8] = b"the secret of a client";

/// Keeps no state, and takes no snapshots.
pub(crate) struct Nothing;

impl StateMachine for Nothing {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        assert_ne!(entry.payload.as_ref(), b"panic");
        Bytes::new()
    }
}

fn group(dir: &TempDir) -> PathBuf {
    dir.path().join("group-0")
}

async fn start(store: MemoryStore, recording: Recording) -> Node<Nothing> {
    let node = Node::builder(NodeId(1)).store(store).record(recording);
    // A small core, so that a small ring has several segments.
    node.config(|config| config.max_cached_bytes = 2000).start(Nothing).await.unwrap()
}

async fn fill(node: &Node<Nothing>, is: impl Fn(&RecordingStatus) -> bool) {
    while !is(&node.recording().unwrap()) {
        node.propose(vec![7; 500]).await.unwrap();
    }
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    let mut found: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    found.retain(|path| path.extension().is_some_and(|end| end == "flight"));
    found.sort();
    found
}

fn kept(dir: &Path) -> Vec<PathBuf> {
    let mut found: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    found.retain(|path| path.file_name().unwrap().to_string_lossy().starts_with("kept-"));
    found.sort();
    found
}

fn bytes(dir: &Path) -> u64 {
    segments(dir).iter().map(|path| fs::metadata(path).unwrap().len()).sum()
}

#[tokio::test]
async fn ring_stays_within_its_limit_and_segments_have_headers() {
    let dir = tempdir().unwrap();
    let node = start(alone(), Recording::to_dir(dir.path()).max_bytes(100_000)).await;
    fill(&node, |status| status.bytes > 500_000).await;
    node.shutdown().await;
    let status = node.recording().unwrap();
    assert_eq!((status.ended, status.gaps, status.missing), (Some(RecordingEnded::Stopped), 0, 0));
    let (found, total) = (segments(&group(&dir)), bytes(&group(&dir)));
    assert!(total <= 100_000 && total > 50_000, "{total}");
    assert_eq!((status.on_disk, status.segments), (total, found.len() as u64));
    assert!((2..=5).contains(&found.len()), "{found:?}");
    for path in found {
        let segment = fs::read(path).unwrap();
        assert_eq!(segment[..16], MAGIC);
        assert_eq!(segment[16..20], VERSION.to_le_bytes());
    }
}

#[tokio::test]
async fn restart_continues_the_ring_and_other_nodes_are_locked_out() {
    let (dir, store) = (tempdir().unwrap(), alone());
    let recording = || Recording::to_dir(dir.path());
    let first = start(store.clone(), recording()).await;
    let other = start(alone(), recording()).await;
    fill(&other, |status| status.ended.is_some()).await;
    assert!(matches!(other.recording().unwrap().ended, Some(RecordingEnded::Failed { .. })));
    first.propose("word").await.unwrap();
    first.shutdown().await;
    start(store, recording()).await.shutdown().await;
    let found = segments(&group(&dir));
    assert_eq!(found.len(), 2);
    // A store that was made anew counts from one again: what was there is kept aside.
    start(alone(), recording()).await.shutdown().await;
    assert_eq!(segments(&group(&dir)).len(), 1);
    let kept = kept(&group(&dir));
    assert_eq!((kept.len(), segments(&kept[0]).len()), (1, 2));
}

#[tokio::test]
async fn each_group_has_a_directory_of_its_own() {
    let dir = tempdir().unwrap();
    let rings = dir.path().join("rings");
    for group in [3, 4].map(GroupId) {
        let store = alone().with_group(group, Membership::of_voters([NodeId(1)]));
        let builder = Node::builder(NodeId(1)).group(group).store(store).record(Recording::to_dir(&rings));
        builder.start(Nothing).await.unwrap().shutdown().await;
        assert_eq!(segments(&rings.join(format!("group-{group}"))).len(), 1);
    }
}

#[tokio::test]
async fn dumps_the_recording_while_the_node_runs() {
    let dir = tempdir().unwrap();
    let node = start(alone(), Recording::to_dir(dir.path()).max_bytes(100_000)).await;
    fill(&node, |status| status.segments >= 3).await;
    node.propose(SECRET).await.unwrap();
    let to = dir.path().join("some/where");
    let dump = node.dump_recording(&to).await.unwrap();
    assert_eq!((dump.segments as usize, dump.bytes), (segments(&to).len(), bytes(&to)));
    // All of what was done before it was asked for.
    let newest = fs::read(segments(&to).last().unwrap()).unwrap();
    assert!(newest.windows(SECRET.len()).any(|window| window == SECRET));
    // What is there is left alone.
    let again = node.dump_recording(&to).await.unwrap_err();
    assert!(matches!(&again, DumpError::Io { source, .. } if source.kind() == io::ErrorKind::AlreadyExists));
    // It is a copy: the ring goes on without it.
    let before: Vec<_> = segments(&to).iter().map(|path| fs::read(path).unwrap()).collect();
    fill(&node, |status| status.bytes > 400_000).await;
    let after: Vec<_> = segments(&to).iter().map(|path| fs::read(path).unwrap()).collect();
    assert!(before == after);
    node.shutdown().await;
    assert!(matches!(node.dump_recording(dir.path().join("late")).await, Err(DumpError::Ended { .. })));
    let unrecorded = Node::builder(NodeId(1)).store(alone()).start(Nothing).await.unwrap();
    assert!(matches!(unrecorded.dump_recording(dir.path().join("none")).await, Err(DumpError::NotRecorded)));
}

#[tokio::test]
async fn keeps_the_last_four_recordings_of_failures() {
    let (dir, store) = (tempdir().unwrap(), alone());
    let recording = || Recording::to_dir(dir.path());
    start(store.clone(), recording()).await.shutdown().await;
    assert!(kept(&group(&dir)).is_empty(), "a shutdown is no such end");
    let mut names = std::collections::BTreeSet::new();
    for life in 0..6 {
        // It panics as it applies that again.
        let node = start(store.clone(), recording()).await;
        if life == 0 {
            let error = node.propose("panic").await.unwrap_err();
            assert!(matches!(error, ProposeError::Unknown { .. }), "{error:?}");
        }
        assert!(matches!(node.stopped().await.why, StopReason::Panicked { .. }));
        node.shutdown().await;
        let kept = kept(&group(&dir));
        assert_eq!(kept.len(), usize::min(life + 1, 4));
        assert!(names.insert(kept.last().unwrap().clone()), "a name was used twice");
        // The newest has the newest life.
        assert_eq!(
            segments(kept.last().unwrap()).last().unwrap().file_name(),
            segments(&group(&dir)).last().unwrap().file_name()
        );
    }
}

#[tokio::test]
async fn payloads_can_be_left_out() {
    for (payloads, there) in [(Payloads::Kept, true), (Payloads::LeftOut, false)] {
        let dir = tempdir().unwrap();
        // With the actions as well: they have payloads, too.
        let recording = Recording::to_dir(dir.path()).max_bytes(100_000).payloads(payloads).actions(true);
        let node = start(alone(), recording).await;
        for _ in 0..3 {
            node.propose(SECRET).await.unwrap();
        }
        fill(&node, |status| status.segments >= 2).await;
        // In a core at the beginning of a segment, too.
        let begun = node.recording().unwrap().bytes;
        while node.recording().unwrap().bytes < begun + 60_000 {
            node.propose(SECRET).await.unwrap();
        }
        node.shutdown().await;
        let all: Vec<u8> = segments(&group(&dir)).iter().flat_map(|path| fs::read(path).unwrap()).collect();
        let half = &SECRET[..SECRET.len() / 2];
        assert_eq!(all.windows(half.len()).any(|window| window == half), there);
    }
}

#[tokio::test]
async fn unusable_directory_ends_the_recording_but_not_the_node() {
    let dir = tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "precious").unwrap();
    let node = start(alone(), Recording::to_dir(&file)).await;
    fill(&node, |status| status.ended.is_some()).await;
    assert!(matches!(node.recording().unwrap().ended, Some(RecordingEnded::Failed { .. })));
    node.shutdown().await;
    assert_eq!(fs::read_to_string(&file).unwrap(), "precious");
}
