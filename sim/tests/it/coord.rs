//! The coordination engine's store on simulated nodes.

use quorate_sim::{Count, Options, Profile, run_seeds};

#[test]
fn twenty_seeds_of_coord_are_clean() {
    let options = Options { workload: Some("coord".into()), ..Options::new(0) };
    let summary = run_seeds(0..20, &options, 2, || true, |_| {});
    assert_eq!(summary.violation, None);
    assert!(summary.counts[Count::Acknowledged] > 1000 && summary.counts[Count::Restores] > 0);
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn leases_expire_locks_are_exclusive_and_watches_miss_nothing() {
    let profiles = [Profile::Everything, Profile::Network, Profile::Disk, Profile::Clock];
    let mut counts = quorate_sim::Counts::default();
    for profile in profiles {
        let options = Options { workload: Some("leases".into()), profile, ..Options::new(0) };
        let summary = run_seeds(0..3, &options, 2, || true, |_| {});
        assert_eq!(summary.violation, None, "{profile:?}");
        counts += &summary.counts;
    }
    let met = [Count::LeasesOver, Count::Guarded, Count::GuardedLate, Count::Watched, Count::WatchedFar];
    for count in met {
        assert!(counts[count] > 5, "{} {}", counts[count], count.name());
    }
}
