//! Checks that a node keeps running when the recorder's disk is slow or full.

use std::{io, sync::mpsc, time::Duration};

use quorate_core::{Membership, NodeId};

use super::*;
use crate::{MemoryStore, Node, types::testing::Nothing};

async fn start(recording: Recording) -> Node<Nothing> {
    let store = MemoryStore::new(Membership::of_voters([NodeId(1)]));
    Node::builder(NodeId(1)).store(store).record(recording).start(Nothing).await.unwrap()
}

/// Until the recording is like that; the node must take proposals all the while.
async fn until(node: &Node<Nothing>, bytes: usize, is: impl Fn(&RecordingStatus) -> bool) -> RecordingStatus {
    loop {
        node.propose(vec![7; bytes]).await.unwrap();
        let status = node.recording().unwrap();
        if is(&status) {
            return status;
        }
    }
}

#[tokio::test]
async fn write_error_ends_the_recording_but_not_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let full = |_: &mut File, _: &[u8]| Err(io::ErrorKind::StorageFull.into());
    let node = start(Recording::to_dir(dir.path()).put(full)).await;
    let status = until(&node, 100, |status| status.ended.is_some()).await;
    assert!(matches!(status.ended, Some(RecordingEnded::Failed { .. })));
    assert!(matches!(node.dump_recording(dir.path().join("dump")).await, Err(DumpError::Ended { .. })));
    node.propose("on").await.unwrap();
    node.shutdown().await;
}

/// The queue is bounded, so steps that do not fit are dropped and the recording resumes after a gap.
#[tokio::test]
async fn slow_disk_causes_one_gap() {
    let dir = tempfile::tempdir().unwrap();
    let (go_on, stuck) = mpsc::channel::<()>();
    let mut stuck = Some(stuck);
    let slow = move |file: &mut File, bytes: &[u8]| {
        // The first write blocks until it is released.
        if let Some(stuck) = stuck.take() {
            let _until = stuck.recv_timeout(Duration::from_secs(60));
        }
        file.write_all(bytes)
    };
    let node = start(Recording::to_dir(dir.path()).put(slow)).await;
    let status = until(&node, 100_000, |status| status.missing > 300).await;
    assert_eq!((status.gaps, status.ended), (1, None));
    drop(go_on);
    let before = status.steps;
    let status = until(&node, 100, |status| status.steps > before + 50 && status.segments > 1).await;
    assert_eq!((status.gaps, status.segments), (1, 2));
    node.shutdown().await;
    let status = node.recording().unwrap();
    assert_eq!((status.gaps, status.ended), (1, Some(RecordingEnded::Stopped)));
}
