//! Admission control for incoming handshakes: bounds their number and keeps one source from starving the
//! rest.
//!
//! Until a handshake completes, only its claimed source address is known. Limits therefore apply per address,
//! and some slots are reserved for the peers' listen addresses, from which they also dial.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// The maximum number of concurrent handshakes from one validated address.
const PER_ADDRESS: usize = 4;

/// Counts the handshakes in progress.
#[derive(Debug)]
pub(crate) struct Admission {
    limit: usize,
    pending: Mutex<Pending>,
}

#[derive(Debug, Default)]
struct Pending {
    total: usize,
    unknown: usize,
    by_address: BTreeMap<SocketAddr, usize>,
}

/// The decision on a connection attempt.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// Proceed, and drop the guard when the handshake ends.
    Admitted(Admitted),
    /// Validate the address with a retry packet first, which a spoofing sender never receives.
    Retry,
    /// A limit is reached.
    Full,
}

/// Holds a slot for one handshake.
#[derive(Debug)]
pub(crate) struct Admitted {
    admission: Arc<Admission>,
    from: SocketAddr,
    known: bool,
}

impl Admission {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, pending: Mutex::default() })
    }

    /// `known` means that a peer listens at `from`; `validated` means that the sender has replied from there.
    pub(crate) fn admit(self: &Arc<Self>, from: SocketAddr, known: bool, validated: bool) -> Verdict {
        let mut pending = self.lock();
        let here = pending.by_address.get(&from).copied().unwrap_or(0);
        // A spoofing sender can occupy at most one slot per address, and half of all slots.
        if !validated && (here > 0 || pending.total >= self.limit / 2) {
            return Verdict::Retry;
        }
        let crowded = !known && pending.unknown >= self.limit - self.limit / 4;
        if crowded || here >= PER_ADDRESS || pending.total >= self.limit {
            return Verdict::Full;
        }
        pending.total += 1;
        pending.unknown += usize::from(!known);
        *pending.by_address.entry(from).or_default() += 1;
        Verdict::Admitted(Admitted { admission: self.clone(), from, known })
    }

    /// Returns the number of handshakes in progress.
    pub(crate) fn in_progress(&self) -> usize {
        self.lock().total
    }

    fn lock(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let mut pending = self.admission.lock();
        pending.total -= 1;
        pending.unknown -= usize::from(!self.known);
        if let Some(here) = pending.by_address.get_mut(&self.from) {
            *here -= 1;
            if *here == 0 {
                pending.by_address.remove(&self.from);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> SocketAddr {
        ([192, 0, 2, 1], port).into()
    }

    fn admitted(verdict: Verdict) -> Admitted {
        match verdict {
            Verdict::Admitted(admitted) => admitted,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn slots_are_reserved_for_known_addresses() {
        let admission = Admission::new(8);
        let unknown: Vec<_> = (1..=6).map(|port| admitted(admission.admit(at(port), false, true))).collect();
        assert!(matches!(admission.admit(at(7), false, true), Verdict::Full));
        let known =
            [admitted(admission.admit(at(100), true, true)), admitted(admission.admit(at(101), true, true))];
        assert!(matches!(admission.admit(at(102), true, true), Verdict::Full));
        drop(unknown);
        drop(known);
        let pending = admission.lock();
        assert_eq!((pending.total, pending.unknown, pending.by_address.len()), (0, 0, 0));
    }

    #[test]
    fn a_second_attempt_needs_validation_and_a_fifth_is_refused() {
        let admission = Admission::new(100);
        let _first = admitted(admission.admit(at(1), true, false));
        assert!(matches!(admission.admit(at(1), true, false), Verdict::Retry));
        let _more: Vec<_> = (0..3).map(|_| admitted(admission.admit(at(1), true, true))).collect();
        assert!(matches!(admission.admit(at(1), true, true), Verdict::Full));
        let _other = admitted(admission.admit(at(2), false, false));
    }

    #[test]
    fn unvalidated_addresses_get_half_of_the_slots() {
        let admission = Admission::new(8);
        let _made_up: Vec<_> =
            (1..=4).map(|port| admitted(admission.admit(at(port), false, false))).collect();
        assert!(matches!(admission.admit(at(5), false, false), Verdict::Retry));
        let _proved = admitted(admission.admit(at(5), false, true));
    }
}
