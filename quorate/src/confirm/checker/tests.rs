//! What is stored while a failure awaits its verdict. A running cluster is in that state too briefly for a test.

use super::*;
use crate::confirm::Cause;

const FAILED: Step = Step { index: 5, position: 0 };

/// A state without events, of a cluster that has yet to get its id.
#[derive(Default)]
struct Idle(MemberList);

impl Subject for Idle {
    fn members(&self) -> &MemberList {
        &self.0
    }

    fn last(&self) -> Option<LogId> {
        None
    }

    fn applied(&self) -> LogId {
        LogId::ZERO
    }

    fn is_forming(&self) -> bool {
        false
    }

    fn has_earlier_rules(&self) -> bool {
        false
    }

    fn has_error(&self) -> bool {
        false
    }

    fn flush(&mut self) -> bool {
        true
    }

    fn state_hash(&self) -> Option<u64> {
        None
    }

    fn is_cheap_to_hash(&self) -> bool {
        true
    }

    fn arbitrary_field(&self) -> Option<String> {
        None
    }

    fn release_events(&self, _: &dyn Fn(Step) -> bool) {}

    fn report_gap(&self) {}
}

/// Returns the checker of a state on disk, on which a step has failed.
fn after_a_failure() -> Checker {
    let kind = Kind::Disk { uses_context: false };
    let mut checker = Checker::new(kind, Arc::default(), Arc::default(), Arc::default());
    assert!(checker.begin_checkpoint(&Idle::default()).is_some());

    checker.undecided.push(Failure { step: FAILED, build: Failure::EVERY_BUILD, is_dropped: false });
    checker.publish(&Idle::default());
    checker
}

#[test]
fn a_checkpoint_waits_for_a_verdict_until_that_is_overdue() {
    let mut checker = after_a_failure();
    assert!(checker.begin_checkpoint(&Idle::default()).is_none());

    checker.shared.failures.set_overdue(FAILED);
    assert!(checker.begin_checkpoint(&Idle::default()).is_some());
    assert_eq!(checker.stored().1.len(), 1, "it is still undecided after a restart");
}

#[test]
fn a_withdrawn_state_is_stored_without_its_failures() {
    let mut checker = after_a_failure();
    checker.diverge(Index(FAILED.index), Cause::Hash);
    checker.publish(&Idle::default());

    // If the operator keeps this state, no verdict on them is going to come.
    assert!(checker.stored().1.is_empty());
}
