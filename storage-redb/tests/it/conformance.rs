//! Runs the conformance suite: the contract, crashes and errors at every I/O, a full disk at every point, and
//! corruption. This is `conformance::all`, split into parts that run in parallel.

use quorate_storage_conformance as conformance;
use quorate_storage_redb::Options;

use crate::common::on_disk::Redb;

/// With a journal that is full every few commits.
fn usual() -> Redb {
    Redb(Options::default().journal_bytes(8 << 10))
}

fn without_a_journal() -> Redb {
    Redb(Options::default().journal_bytes(0))
}

#[test]
fn satisfies_the_store_contract() {
    for (name, check) in conformance::checks() {
        println!("{name}");
        check(&usual());
    }
    conformance::leaves_nothing_behind(&usual());
    conformance::leaves_nothing_of_removed_groups(&usual());
    conformance::metadata_crash_points(&usual());
}

#[test]
fn acknowledged_writes_survive_a_crash() {
    let report = conformance::crash_points(&usual(), 13..16, 30);
    assert!(report.points >= 3_000, "{report}");
}

/// At least 20,000 crash points: every write, resize, sync, rename and removal, with each kind of crash.
#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn acknowledged_writes_survive_20000_crash_points() {
    let report = conformance::crash_points(&usual(), 0..13, 30);
    println!("{report}");
    assert!(report.points >= 20_000, "{report}");
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn acknowledged_writes_survive_crashes_with_other_seeds() {
    let seeds: u64 = std::env::var("QUORATE_SEEDS").map_or(1, |seeds| seeds.parse().expect("a number"));
    println!("{}", conformance::crash_points(&usual(), 100..100 + seeds, 40));
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn survives_crashes_and_io_errors_without_a_journal() {
    let report = conformance::crash_points(&without_a_journal(), 200..202, 20);
    println!("{report}");
    assert!(report.points >= 2_000, "{report}");
    println!("{}", conformance::io_errors(&without_a_journal(), 3..4, 20));
}

#[test]
fn survives_crashes_with_two_phase_commit() {
    let report = conformance::crash_points(&Redb(Options::default().two_phase(true)), 100..102, 20);
    println!("{report}");
    assert!(report.points >= 2_000, "{report}");
}

#[test]
fn snapshots_are_atomic_across_crashes() {
    let report = conformance::snapshot_crash_points(&Redb(Options::default().keep_snapshots(1)), 0..3, 12);
    println!("{report}");
    assert!(report.points >= 2_000, "{report}");
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn group_creation_and_removal_are_atomic_across_crashes() {
    let report = conformance::group_crash_points(&usual(), 0..5, 14);
    println!("{report}");
    assert!(report.points >= 4_000, "{report}");
}

#[test]
fn io_errors_during_group_changes_lose_no_acknowledged_write() {
    println!("{}", conformance::group_io_errors(&usual(), 0..2, 8));
}

#[test]
fn io_error_stops_the_store_and_loses_no_acknowledged_write() {
    println!("{}", conformance::io_errors(&usual(), 0..3, 20));
}

#[test]
fn full_disk_loses_nothing_and_recovers_when_space_is_freed() {
    println!("{}", conformance::full_disk(&usual(), 0..2, 12));
}

#[test]
fn detects_corrupted_bytes() {
    println!("{:?}", conformance::notices_damage(&usual(), 0..8, 60));
}
