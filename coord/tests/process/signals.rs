//! SIGUSR1 never terminates a node. SIGHUP is tested in `certificates.rs`, and SIGTERM and SIGINT in `cli.rs`.

use crate::common;

use common::{Cluster, signal};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_recording_survives_sigusr1() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    signal(node.pid(), "USR1");
    node.logged(&["SIGUSR1: recording is disabled"]).await;
    assert!(node.runs());
    node.stop("TERM");
}

/// Reads the caught signals from `/proc`, so that the signal need not arrive exactly while the store opens.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigusr1_is_handled_while_the_store_opens() {
    use std::{
        fs, thread,
        time::{Duration, Instant},
    };

    const HANGUP: u64 = 1 << (1 - 1);
    const USER_1: u64 = 1 << (10 - 1);

    let caught = |pid| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
        u64::from_str_radix(mask.trim(), 16).unwrap()
    };
    let mut cluster = Cluster::make(1);
    let node = &mut cluster.nodes[0];
    let recording = node.dir.join("recording");
    node.start_with(&["--record", recording.to_str().unwrap()]);
    let deadline = Instant::now() + Duration::from_secs(60);
    // From the moment on that certificates can be renewed, which is before the store is opened.
    while caught(node.pid()) & HANGUP == 0 {
        assert!(Instant::now() < deadline, "SIGHUP is never caught");
        thread::yield_now();
    }
    assert_ne!(caught(node.pid()) & USER_1, 0, "SIGUSR1 would end it");
    signal(node.pid(), "USR1");
    node.logged(&["recording dumped"]).await;
    let mut names = fs::read_dir(&recording).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(names.any(|name| name.to_string_lossy().starts_with("dump-")));
    node.stop("TERM");
}
