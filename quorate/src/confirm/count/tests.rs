use super::*;

const GOOD: Option<StateHash> = Some(StateHash::whole(1));
const BAD: Option<StateHash> = Some(StateHash::whole(2));
const WORSE: Option<StateHash> = Some(StateHash::whole(3));

/// Returns a count with comparisons open at 10 and 20.
fn count(voters: &[u64]) -> Count {
    let mut count = Count::default();
    count.set_members(1, voters, &[]);
    count.compare(10);
    count.compare(20);
    count
}

fn report(count: &mut Count, node: u64, comparison: u64, hash: Option<StateHash>) -> bool {
    count.report(Report { node, comparison, hash, basis: count.confirmed.index, ..Report::default() })
}

#[test]
fn a_majority_of_the_voters_confirms_and_ends_a_dispute() {
    let mut count = count(&[1, 2, 3]);
    assert!(!report(&mut count, 1, 20, BAD) && !report(&mut count, 1, 20, BAD));
    assert!(!report(&mut count, 4, 20, BAD), "a learner's report does not count");
    assert!(!report(&mut count, 2, 20, GOOD));
    assert_eq!(count.disputed, 20);

    assert!(report(&mut count, 3, 20, GOOD));
    assert_eq!(count.confirmed, Confirmed { index: 20, hash: GOOD, members: vec![2, 3], is_chosen: false });
    assert_eq!((count.disputed, count.open.len()), (0, 0));
}

#[test]
fn a_report_counts_only_if_its_sender_has_passed_the_latest_confirmation() {
    let mut count = count(&[1, 2, 3]);
    report(&mut count, 1, 20, BAD);
    report(&mut count, 2, 10, GOOD);
    assert!(report(&mut count, 3, 10, GOOD));

    assert!(!count.report(Report { node: 3, comparison: 20, hash: BAD, basis: 0, ..Report::default() }));
    assert!(!report(&mut count, 2, 20, BAD), "the report of node 1 was discarded");
}

#[test]
fn an_abstainer_helps_no_hash_to_a_majority() {
    let mut three = count(&[1, 2, 3]);
    assert!(!report(&mut three, 1, 10, None) && !report(&mut three, 2, 10, BAD));
    assert!(!report(&mut three, 3, 10, GOOD) && three.disputed > 0);

    assert!(report(&mut three, 2, 10, GOOD));
    assert_eq!(three.confirmed.members, [3, 2]);

    assert!(!report(&mut three, 1, 20, None) && report(&mut three, 2, 20, None));
    assert_eq!(three.confirmed.hash, None);
}

#[test]
fn removing_a_voter_can_complete_a_majority() {
    let mut count = count(&[1, 2]);
    report(&mut count, 1, 10, GOOD);
    report(&mut count, 2, 10, BAD);
    assert!(count.set_members(30, &[1], &[]));
    assert_eq!(count.confirmed.hash, GOOD);
}

#[test]
fn a_chosen_member_confirms_alone_and_only_during_its_pause() {
    let mut count = count(&[1, 2, 3]);
    for (node, hash) in [(1, GOOD), (2, BAD), (3, WORSE)] {
        report(&mut count, node, 20, hash);
    }

    let pause = |index| Pause { index, node: 1, keeps_state: true, ..Pause::default() };
    count.pause(pause(30));
    count.release();
    assert!(!report(&mut count, 1, 30, GOOD) && count.disputed > 0);

    count.pause(pause(40));
    count.compare(41);
    assert!(!report(&mut count, 2, 40, BAD) && !report(&mut count, 3, 40, BAD));
    assert!(report(&mut count, 1, 40, GOOD));
    assert_eq!((count.pause, count.obsolete, count.disputed, count.open.len()), (None, 40, 0, 0));
}

#[test]
fn a_learner_is_proven_only_by_a_confirmation_after_it_was_added() {
    let mut count = count(&[1]);
    count.set_members(15, &[1], &[2]);
    report(&mut count, 1, 10, GOOD);
    for too_early_or_unconfirmed in [10, 20] {
        count.matched(2, too_early_or_unconfirmed);
        assert!(count.unproven.contains_key(&2));
    }

    // It may lag behind the latest confirmation.
    report(&mut count, 1, 20, GOOD);
    count.compare(30);
    report(&mut count, 1, 30, GOOD);
    count.matched(2, 20);
    count.set_members(40, &[1], &[2, 3]);
    assert_eq!(count.unproven, [(3, 40)].into());
}

#[test]
fn a_rollback_lasts_until_another_build_is_shared_at_a_confirmation() {
    let mut count = count(&[1]);
    count.announce(25, 1, Some(7));
    count.pause(Pause { index: 30, node: 1, keeps_state: true, rollback: Some(7), ..Pause::default() });
    report(&mut count, 1, 30, BAD);

    for (index, build, expected) in [(40, 7, Some(7)), (50, crate::confirm::STOPPING, Some(7)), (60, 8, None)]
    {
        count.announce(index - 1, 1, Some(build));
        count.compare(index);
        assert!(report(&mut count, 1, index, BAD));
        assert_eq!(count.rollback, expected);
    }
}

#[test]
fn the_open_comparisons_are_bounded() {
    let mut count = count(&[1, 2, 3]);
    (30..1000).for_each(|index| count.compare(index));
    assert_eq!((count.open.len(), count.latest()), (MAX_OPEN, 999));
}
