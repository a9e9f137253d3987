//! Schedules from arbitrary bytes, as in the `cluster` fuzz target.

use std::collections::BTreeMap;

use quorate_sim::{Schedule, workload::Random};

#[test]
fn random_schedules_pass_and_cover_the_main_paths() {
    let mut met = BTreeMap::<&str, u64>::new();
    for seed in 0..400 {
        let mut random = Random::new(seed);
        let bytes: Vec<u8> = (0..8000).map(|_| random.bits() as u8).collect();
        match Schedule::draw(&bytes) {
            Ok(counts) => counts.iter().for_each(|(name, count)| *met.entry(name).or_default() += count),
            Err(schedule) => panic!("seed {seed}: {}", schedule.violation().unwrap()),
        }
    }
    for what in [
        "conflicts",
        "disks wiped",
        "joint memberships",
        "leaders elected",
        "loads",
        "membership changes done",
        "nodes fenced",
        "old copies restored",
        "proposals acknowledged",
        "reads served by followers",
        "snapshots installed",
        "states restored from snapshots",
        "transfers done",
        "truncations",
        "writes lost in crashes",
    ] {
        assert!(met.get(what) > Some(&10), "{what}: {met:#?}");
    }
}
