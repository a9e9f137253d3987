//! Checks the methods with which a driver detects lost state and repairs snapshots. A store may keep their defaults.

use quorate_core::{Index, Recovered};

use super::{
    Disk, Harness, Left, Rng, Setup,
    harness::Maker as _,
    model::voters,
    subject::{GROUP, Subject},
};

/// Checks that the metadata and the origin survive commits and restarts.
///
/// # Panics
/// If the check fails.
pub fn keeps_metadata(setup: &impl Setup) {
    let mut subject = Subject::new(setup, "metadata");
    let (mut expected, origin) = (Some(Vec::new()), subject.store().origin());
    let values = [vec![7; 20_000], Vec::new(), b"history".to_vec(), vec![8; 20_000], Vec::new(), Vec::new()];
    for (step, next) in values.into_iter().enumerate() {
        for _ in 0..2 {
            if (subject.store().metadata(), subject.store().origin()) != (expected.clone(), origin) {
                subject.fail("the metadata is not what was last set, or the origin has changed");
            }
            subject.append(1, 2);
            subject.reopen();
        }
        if step < 2 {
            let set = subject.store().set_metadata(&next);
            subject.good("setting the metadata", set);
        } else {
            subject.append_with_metadata(&next);
            subject.reopen();
        }
        expected = Some(next);
    }
}

/// Checks that a commit hint becomes durable with the next commit or settling, and never decreases.
///
/// # Panics
/// If the check fails.
pub fn keeps_commit_hints(setup: &impl Setup) {
    let mut subject = Subject::new(setup, "commit hints");
    subject.append(1, 9);
    let mut found = vec![subject.store().commit_hint(GROUP).0];
    for (hint, settles) in [(3, false), (5, true), (4, false)] {
        subject.store().set_commit_hint(GROUP, Index(hint));
        if settles {
            subject.settle();
        } else {
            subject.append(1, 1);
        }
        found.push(subject.store().commit_hint(GROUP).0);
        subject.reopen();
        found.push(subject.store().commit_hint(GROUP).0);
    }
    if found != [0, 3, 3, 5, 5, 5, 5] {
        subject.fail(format!("the hints 3, 5 and 4, each followed by a restart, were reported as {found:?}"));
    }
}

/// Checks that the methods for repairs leave a sound store as it is.
///
/// # Panics
/// If the check fails.
pub fn repairs_nothing_that_is_sound(setup: &impl Setup) {
    let mut subject = Subject::new(setup, "repairs");
    subject.append(1, 5);
    let last = subject.take(4, vec![1; 100]).last();
    subject.compact(3);
    let damaged = subject.snapshots().quarantine_damaged(GROUP, last);
    let recovered = (subject.store().recover(GROUP), subject.store().recover_for_repair(GROUP));
    let (usual, repair) =
        (subject.good("recovery", recovered.0), subject.good("recovery for repair", recovered.1));
    if !subject.good("looking for damage", damaged).is_empty() {
        subject.fail("a sound snapshot was quarantined");
    }
    if repair.incarnation <= usual.incarnation
        || (Recovered { incarnation: usual.incarnation, ..repair }) != usual
    {
        subject.fail("`recover_for_repair` must return what `recover` does, in a new incarnation");
    }
    subject.reopen();
}

/// Crashes after every I/O operation of [`set_metadata`](quorate_core::Store::set_metadata), which must be atomic, and
/// durable on return.
///
/// # Panics
/// If the check fails.
pub fn metadata_crash_points<H: Harness>(harness: &H) {
    let (disk, mut rng) = (Disk::new(), Rng::new(0));
    disk.record();
    let mut store = harness.make(&disk, &[(GROUP, voters(3))]).expect("the disk has no faults");
    let old = store.metadata().expect("a store keeps metadata");
    let (new, created) = (vec![7; 3000], disk.count());
    store.set_metadata(&new).expect("the disk has no faults");
    let (trace, mut steps) = (disk.take_trace(), 0);
    let mut replay = trace.replay();
    let found = |image: Disk| harness.reopen(&image).expect("a crash does not damage the store").metadata();
    while replay.step(&mut rng).is_some() {
        steps += 1;
        for left in [Left::Nothing, Left::Some(50), Left::Newest(1)].into_iter().filter(|_| steps > created) {
            let found = found(replay.image(left, &mut rng)).unwrap_or_default();
            assert!(found == old || found == new, "a crash after operation {steps} leaves other metadata");
        }
    }
    assert!(found(replay.image(Left::Nothing, &mut rng)) == Some(new), "a crash loses acknowledged metadata");
}
