//! The real stack. `.ci/run` runs more seeds, and `sim/mutants` shows that its checks find bugs.

use std::{process::Command, time::Duration};

use quorate_core::{GroupId, Membership, NodeId, RoleKind};
use quorate_runtime_tokio::{Host, MemoryNetwork, MemoryStore};
use quorate_sim::{
    Count, Options, Profile, Stack, Trace, Without,
    workload::{Keyed, counter::Counter},
};

fn short(seed: u64) -> Options {
    Options { duration: Some(6_000_000), ..Options::new(seed) }
}

#[test]
fn a_seed_gives_the_same_digest_on_any_thread() {
    let counts =
        [Count::Acknowledged, Count::Reads, Count::Crashes, Count::Cuts, Count::Restores, Count::Steps];
    let reports = ["true reports of an ended process", "false reports of an ended process"];
    check_seeds(&short(0), 6, 3, &[&counts.map(Count::name)[..], &reports[..]].concat());
}

/// Each seed found a bug: see `REGRESSIONS.md`.
#[test]
fn regression_seeds_pass() {
    let undamaged = |seed| Options { without: vec![Without::Damage], ..Options::new(seed) };
    for options in [undamaged(26), undamaged(53), short(1622), short(1864)] {
        Stack::Real.run_traced(&options, Trace::Off).0.unwrap();
    }
}

#[test]
fn coord_workload_passes_on_the_real_stack() {
    let options = Options { workload: Some("coord".to_owned()), ..short(0) };
    let summary = Stack::Real.run_seeds(0..2, &options, 1, || true, |_| {});
    assert_eq!(summary.violation, None);
    assert!(summary.counts[Count::Reads] > 0 && summary.counts[Count::SnapshotsTaken] > 0, "{summary:?}");
}

/// Checks a workload that only the real stack has.
fn check_workload<const N: usize>(name: &str, options: Options, seeds: u64, counts: [&str; N]) {
    let options = Options { workload: Some(name.to_owned()), ..options };
    assert!(Stack::Model.check(&options).unwrap_err().to_string().contains("--stack real"));
    check_seeds(&options, seeds, 2, &counts);
}

/// Checks that the first seeds pass, repeat exactly on `jobs` threads, and raise each of `counts`.
fn check_seeds(options: &Options, seeds: u64, jobs: usize, counts: &[&str]) {
    let run = |jobs| Stack::Real.run_seeds(0..seeds, options, jobs, || true, |_| {});
    let (first, second) = (run(1), run(jobs));
    assert_eq!(first.violation, None);
    assert_eq!((first.digest, &first.counts), (second.digest, &second.counts));
    for &name in counts {
        assert!(first.counts.iter().any(|(found, count)| found == name && count > 0), "no {name}");
    }
}

#[test]
fn formation_is_reproducible_and_reaches_its_paths() {
    let counts = ["clusters formed", "self-replacements", Count::Acknowledged.name()];
    check_workload("formation", short(0), 4, counts);
}

#[test]
fn upgrades_are_reproducible_and_reach_their_paths() {
    let counts = ["versions switched during faults", "old releases refused", "commands before their version"];
    check_workload("upgrade", Options::new(0), 4, counts);
}

#[test]
fn learners_and_divergence_are_reproducible_and_reach_their_paths() {
    let acknowledged = Count::Acknowledged.name();
    check_workload("learner", short(0), 3, ["learners promoted", "self-replacements", acknowledged]);
    let counts = ["corrupt states repaired", "stops for a corrupt state", acknowledged];
    check_workload("divergence", Options::new(0), 3, counts);
}

#[test]
fn rollbacks_are_reproducible_and_reach_their_paths() {
    let counts = ["confirmed states checked", "stops of a faulty release", "hosts rolled back"];
    check_workload("rollback", Options::new(0), 8, counts);
}

#[test]
fn rollbacks_and_divergence_reach_their_rare_paths() {
    for (workload, seed, name) in [
        ("rollback", 26, "commands that panicked"),
        ("rollback", 26, "deploys by the manual"),
        ("rollback", 27, "rollbacks that needed a step"),
        ("divergence", 1, "commands that panicked"),
        ("divergence", 13, "reads refused in a dispute"),
        ("divergence", 17, "replays accepted"),
    ] {
        let options = Options { workload: Some(workload.to_owned()), ..Options::new(0) };
        let summary = Stack::Real.run_seeds(seed..seed + 1, &options, 1, || true, |_| {});
        assert_eq!(summary.violation, None);
        assert!(summary.counts.iter().any(|(found, count)| found == name && count > 0), "no {name}");
    }
}

#[test]
fn lasting_faults_are_reproducible_and_reach_their_paths() {
    let counts = ["leaders replaced", "machines replaced", "voters replaced by a standby"];
    check_workload("lasting", Options::new(0), 8, counts);
}

#[test]
fn restores_are_reproducible_and_reach_their_paths() {
    check_workload("restore", short(0), 3, ["backups restored", "nodes admitted", Count::Crashes.name()]);
}

#[test]
fn timelines_are_reproducible_and_reach_their_paths() {
    let counts = ["nodes recovered", "stops for another cluster", "test copies that served"];
    check_workload("timelines", Options::new(0), 4, counts);
}

#[test]
fn the_service_is_reproducible_and_reaches_its_paths() {
    let counts = [
        "gaps of slow subscribers",
        "gaps at snapshots",
        "fenced commands refused",
        "repeats answered by key",
        "keys used again after their lifetime",
        "items delivered again",
        "conflicts in a unique index",
        "commands before their version",
        "tables deleted or rolled back",
        "backups checked",
        "clients cancelled",
        "steps that shared an entry",
        Count::Commits.name(),
        Count::Elections.name(),
    ];
    check_workload("service", Options::new(0), 10, counts);
}

#[test]
fn two_workloads_choose_where_the_service_keeps_its_state() {
    let digest = |name: &str, seed| {
        let options =
            Options { workload: Some(name.to_owned()), duration: Some(500_000), ..Options::new(seed) };
        Stack::Real.run_traced(&options, Trace::Off).0.unwrap().digest
    };
    assert_eq!(digest("timers", 0), digest("service", 0));
    assert_ne!(digest("tables", 0), digest("service", 0));
}

#[test]
fn archives_are_reproducible_and_reach_their_paths() {
    let counts = [
        "moments restored",
        "times resolved",
        "calls of the bucket failed",
        "objects pruned",
        "objects lost or truncated",
        "restorable ranges checked",
        "commands that panicked",
    ];
    check_workload("archive", Options::new(0), 4, counts);
}

#[test]
fn the_server_is_reproducible_and_reaches_its_paths() {
    let counts = ["locks acquired", "events watched", "client connections broken", "ends of leases checked"];
    check_workload("server", short(0), 3, counts);
}

#[test]
fn tracing_does_not_change_a_run() {
    let options = Options { nodes: Some(3), duration: Some(2_000_000), ..Options::new(1) };
    let (traced, Trace::Lines(lines)) = Stack::Real.run_traced(&options, Trace::Lines(Vec::new())) else {
        panic!("the trace changed its kind");
    };
    assert!(lines.iter().any(|line| line.ends_with("n2 and n1 connect")), "{lines:#?}");
    assert_eq!(traced.unwrap().digest, Stack::Real.run_traced(&options, Trace::Off).0.unwrap().digest);
}

#[tokio::test(start_paused = true)]
async fn a_drifting_host_campaigns_early_or_late() {
    let campaigns_after = async |drift| {
        let (id, began) = (NodeId(3), tokio::time::Instant::now());
        let store = MemoryStore::new(Membership::of_voters([1, 2, 3].map(NodeId)));
        let host = Host::builder(id).transport(MemoryNetwork::new().transport(id));
        let host = host.in_virtual_time(|_| Duration::ZERO).virtual_drift(drift).start(store).unwrap();
        let node = host.group(GroupId(0)).start(Keyed::<Counter>::default()).await.unwrap();
        node.until(|now| now.leadership.role != RoleKind::Follower).await.unwrap();
        began.elapsed().as_secs_f64()
    };
    let exact = campaigns_after(0).await;
    for (drift, factor) in [(250_000, 0.8), (-200_000, 1.25)] {
        let drifted = campaigns_after(drift).await;
        assert!((drifted / exact - factor).abs() < 0.02, "{drifted} s with {drift} ppm, {exact} s without");
    }
}

#[test]
fn unsupported_options_are_refused() {
    let lies = Options { profile: Profile::Lies, ..short(0) };
    assert_eq!(Stack::Model.check(&lies), Ok(()));
    assert_eq!(Stack::Real.run_traced(&lies, Trace::Off).0.unwrap_err().invariant, "setup");
    for flags in [
        &["--spec"][..],
        &["--html", "x"],
        &["--schedule", "x"],
        &["--profile", "stale"],
        &["--workload", "leases"],
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
        let output = command.args(["run", "--stack", "real"]).args(flags).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{flags:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("model stack"), "{output:?}");
    }
}
