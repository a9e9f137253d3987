//! Concurrency tests of permits, under shuttle.

use std::sync::atomic::AtomicUsize as Plain;

use shuttle::thread;

use super::*;
use crate::exec::races::check;

const BOUND: usize = 5;

#[test]
fn permits_never_exceed_the_bound_or_leak() {
    check(|| {
        let waiting: Arc<AtomicUsize> = Arc::default();
        // A plain atomic is not a scheduling point, so the assertion sees every state.
        let held = Arc::new(Plain::new(0));
        let taking = [1, 2, 3, 4].map(|weight| {
            let (waiting, held) = (waiting.clone(), held.clone());
            thread::spawn(move || {
                for _ in 0..2 {
                    let Some(permit) = Permit::take(&waiting, weight, BOUND) else { continue };
                    let all = held.fetch_add(weight, Relaxed) + weight;
                    assert!(all <= BOUND, "{all} are held");
                    thread::yield_now();
                    held.fetch_sub(weight, Relaxed);
                    drop(permit);
                }
            })
        });
        taking.into_iter().for_each(|thread| thread.join().unwrap());
        assert_eq!(waiting.load(Relaxed), 0);
        assert!(Permit::take(&waiting, BOUND, BOUND).is_some(), "there is room for all again");
    });
}
