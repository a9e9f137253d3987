//! Short runs of every scenario. They check violations, elections and rejections, but not times, because the
//! machine may be busy. `.ci/hosts` runs a longer one.
#![cfg(target_os = "linux")]

use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Mutex, OnceLock, PoisonError, mpsc},
    thread,
    time::Duration,
};

use quorate_hosts::sandbox::Sandbox;
use serde_json::Value;

/// More than this, and something is stuck.
const LIMIT: Duration = Duration::from_secs(300);

/// One at a time: each has three nodes and their clients on a machine that may be small.
static TURN: Mutex<()> = Mutex::new(());

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn history_is_linearizable_under_network_and_process_faults() {
    let args = ["nemesis", "--seconds", "14", "--least", "1500", "--most", "2500", "--calm", "700"];
    let Some(found) = run(&args) else { return };
    assert!(found["fault_seconds"].as_f64().unwrap() >= 14.0);
    let verdict = &found["verdict"];
    assert!(verdict["linearizable"].as_u64().unwrap() > 10, "too little was done to be judged: {verdict}");
    assert!(verdict["violations"].as_array().unwrap().is_empty() && verdict["undecided"] == 0);
    // The faults were there: no link was cut without a packet having met it.
    let strikes = found["strikes"].as_array().unwrap();
    let cuts = [
        "isolate-leader",
        "isolate-follower",
        "halves",
        "cut-pair",
        "leader-mute",
        "leader-deaf",
        "flapping",
    ];
    if strikes.iter().any(|strike| cuts.contains(&strike["kind"].as_str().unwrap())) {
        assert!(found["traffic"]["cut"].as_u64().unwrap() > 0, "{found}");
    }
    assert!(found["traffic"]["passed"].as_u64().unwrap() > 1_000, "{found}");
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn five_node_history_is_linearizable_under_faults() {
    let args =
        ["nemesis", "--nodes", "5", "--seconds", "4", "--least", "1500", "--most", "2000", "--calm", "700"];
    let Some(found) = run(&args) else { return };
    assert_eq!(found["nodes"], 5);
    assert!(found["verdict"]["linearizable"].as_u64().unwrap() > 0, "{}", found["verdict"]);
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn false_reports_of_a_dead_leader_cause_no_election() {
    let Some(found) = run(&["failover", "--seconds", "15", "--kills", "2"]) else { return };
    assert!(found["false_reports"].as_u64().unwrap() > 0 && found["elections"] == 0, "{found}");
    assert_eq!(found["pauses_ms"].as_array().unwrap().len(), 2, "{found}");
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn no_write_fails_when_a_link_or_a_host_is_lost() {
    let faults = ["--what=cut-link", "--what=rejects", "--what=dead-host", "--what=replaced"];
    let Some(found) = run(&[&["partial", "--seconds=30"], &faults[..]].concat()) else { return };
    let rows = found["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 4, "{found}");
    assert!(rows.iter().all(|row| row["quorate"]["failed"] == 0), "{found}");
}

#[test]
fn rolling_restart_causes_only_retriable_errors() {
    let Some(found) = run(&["rolling", "--rounds", "1"]) else { return };
    assert_eq!(found["restarts"], 3);
    assert!(found["not_retriable"].as_array().unwrap().is_empty(), "{found}");
    assert!(found["verdict"]["linearizable"].as_u64().unwrap() > 0);
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn overload_is_shed_without_an_election() {
    // Small values: it is not the bound on bytes that refuses them.
    let args = ["overload", "--seconds", "10", "--times", "4", "--find", "4", "--value-size", "128"];
    let Some(found) = run(&args) else { return };
    assert!(found["overloaded"].as_u64().unwrap() > 0 && found["done"].as_f64().unwrap() > 0.0, "{found}");
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn snapshot_transfer_causes_no_election_or_wrong_reply() {
    let Some(found) = run(&["snapshot", "--mib", "24", "--runs", "1"]) else { return };
    assert_eq!(found["flights"].as_array().unwrap().len(), 1, "{found}");
    assert_eq!(found["compared"]["elections"], 0, "{found}");
    assert!(found["verdict"]["linearizable"].as_u64().unwrap() > 0, "{found}");
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn a_slow_node_causes_no_election_and_no_wrong_answer() {
    let Some(found) = run(&["slow", "--runs", "1", "--millis", "1200"]) else { return };
    let compared = found["compared"].as_array().unwrap();
    assert_eq!(compared.len(), 4, "{found}");
    for one in compared {
        assert_eq!(one["elections"], 0, "{one}");
        assert!(one["disturbed"]["per_second"].as_f64().unwrap() > 0.0, "{one}");
    }
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn injected_disk_delay_raises_latency() {
    // Without that, the runs with a slow disk would show nothing.
    let Some(found) = run(&["slow", "--what", "every-disk", "--runs", "1", "--millis", "2000"]) else {
        return;
    };
    let p50 = |which: &str| found["compared"][0][which]["p50_ms"].as_f64().unwrap();
    assert!(p50("disturbed") >= 50.0 && p50("disturbed") > p50("control"), "{found}");
}

/// Reports a missing prerequisite: fails with `CI=true`, and otherwise prints past the harness's capture.
fn skipped(why: &str) {
    assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "CI=true forbids skipping this test: {why}");
    let test = std::thread::current();
    let notice = format!("SKIPPED {}: {why}\n", test.name().unwrap_or("a test"));
    std::io::stderr().write_all(notice.as_bytes()).unwrap();
}

/// Runs it to its end; its JSON, if namespaces are to be had. The test fails unless all was well.
fn run(args: &[&str]) -> Option<Value> {
    let sandbox = match Sandbox::find() {
        Ok(sandbox) => sandbox,
        Err(why) => {
            skipped(&why);
            return None;
        }
    };
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let quorate = quorate();
    let mut command = sandbox.command(Path::new(env!("CARGO_BIN_EXE_quorate-hosts")));
    command
        .args(args)
        .arg("--json")
        .arg("--quorate")
        .arg(quorate)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // It ends when its stdin does: with this process, or when it takes too long.
    let stdin = child.stdin.take().unwrap();
    let (ended, waiting) = mpsc::channel::<()>();
    thread::spawn(move || {
        let _ended = waiting.recv_timeout(LIMIT);
        drop(stdin);
    });
    let output = child.wait_with_output().unwrap();
    drop(ended);
    let said = String::from_utf8_lossy(&output.stderr);
    println!("{said}");
    assert!(output.status.success(), "{args:?}: {}\n{said}", output.status);
    let text = String::from_utf8(output.stdout).unwrap();
    println!("{text}");
    Some(serde_json::from_str(&text).unwrap())
}

/// The program `quorate`, as its sources are now: cargo builds it for the tests of its own package, and so
/// has built it if all tests are run; if only these are, it is built here, which takes minutes.
fn quorate() -> &'static Path {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        let ours = Path::new(env!("CARGO_BIN_EXE_quorate-hosts"));
        let program = ours.with_file_name("quorate");
        if !is_fresh(&program) {
            let profile = if cfg!(debug_assertions) { "dev" } else { "release" };
            let built = Command::new(env!("CARGO"))
                .args(["build", "-q", "-p", "quorate-coord", "--bin", "quorate", "--profile", profile])
                .current_dir(env!("CARGO_MANIFEST_DIR"))
                .status();
            assert!(built.unwrap().success(), "quorate does not compile");
        }
        assert!(program.exists(), "cargo has not built {}", program.display());
        program
    })
}

/// Is it there, and younger than all that it was made from?
fn is_fresh(program: &Path) -> bool {
    let packages = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut from: Vec<_> =
        ["core", "storage-memory", "storage-redb", "transport-quic", "runtime-tokio", "quorate", "coord"]
            .map(|package| packages.join(package).join("src"))
            .into();
    from.extend(["api", "machine", "client", "server", "cli"].map(|part| packages.join("coord").join(part)));
    let age = |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified());
    let Ok(built) = age(program) else { return false };
    while let Some(path) = from.pop() {
        if !age(&path).is_ok_and(|changed| changed <= built) {
            return false;
        }
        from.extend(fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()));
    }
    true
}
