//! Concurrency tests of staging claims, under shuttle.

use shuttle::thread;

use super::*;
use crate::exec::races::check;

/// A runtime that does nothing: no test here has it do anything.
fn scheduler() -> (tokio::runtime::Runtime, Arc<SnapshotScheduler>) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let runner = Runner::Threads(runtime.handle().clone());
    let scheduler = SnapshotScheduler::new(SnapshotLimits::default(), runner);
    (runtime, scheduler)
}

#[test]
fn concurrent_claims_supersede_all_but_one() {
    check(|| {
        let (_runtime, scheduler) = scheduler();
        let group = GroupId(1);
        let coming = [1, 2, 2].map(|term| {
            let scheduler = scheduler.clone();
            thread::spawn(move || {
                // The first is gone again, before another comes or while one does.
                drop(scheduler.claim_staging(group, Term(term)));
                scheduler.claim_staging(group, Term(term))
            })
        });
        let claims: Vec<StagingClaim> =
            coming.map(|thread| thread.join().unwrap()).into_iter().flatten().collect();
        // Only one claim stages at a time, regardless of which are waiting.
        assert!(claims.iter().all(|claim| Arc::ptr_eq(&claim.staging, &claims[0].staging)));
        let (past, mut claims): (Vec<_>, Vec<_>) =
            claims.into_iter().partition(|claim| *claim.superseded.borrow());
        assert_eq!(claims.len(), 1);
        // Dropping superseded claims does not affect the current holder.
        drop(past);
        assert!(scheduler.claim_staging(group, Term(0)).is_none());
        claims.extend(scheduler.claim_staging(group, Term(2)));
        assert_eq!(claims.iter().map(|claim| *claim.superseded.borrow()).collect::<Vec<_>>(), [true, false]);
        let going: Vec<_> = claims.into_iter().map(|claim| thread::spawn(move || drop(claim))).collect();
        going.into_iter().for_each(|thread| thread.join().unwrap());
        assert!(scheduler.slots.lock().unwrap().is_empty(), "nobody waits, and nothing is left behind");
    });
}
