//! Checks a driver against the rules of the core's contract.

use quorate_core::{Input, Instant, Raft, Rejected};

use crate::check::violation::{Broken, Verdict, ensure};

/// In how many heartbeat intervals a driver may step other inputs while a tick is due. It drains its inbox first, and
/// can be paused meanwhile.
const PATIENCE: u32 = 10;

/// Follows the times of one incarnation's steps.
#[derive(Default)]
pub(super) struct Clock {
    last: Instant,
    /// The number of intervals with a step since a tick became due, and the start of the last.
    overdue: Option<(u32, Instant)>,
}

impl Clock {
    /// Checks an input before `raft` gets it.
    pub(super) fn check(&mut self, n: u64, raft: &Raft, now: Instant, input: &Input) -> Verdict {
        let last = std::mem::replace(&mut self.last, now);
        ensure!(
            now >= last,
            "contract",
            "rule 1: the time of node {n} goes back by {} µs. Use a monotonic clock",
            last.since(now)
        );
        let is_skipped = *input != Input::Tick && raft.deadline().is_some_and(|(due, _)| due < now);
        let interval = raft.config().heartbeat_interval.as_micros();
        self.overdue = is_skipped.then(|| match self.overdue {
            Some((count, since)) if u128::from(now.since(since)) < interval => (count, since),
            earlier => (earlier.map_or(1, |(count, _)| count + 1), now),
        });
        ensure!(
            self.overdue.is_none_or(|(count, _)| count <= PATIENCE),
            "contract",
            "rule 1: node {n} keeps stepping other inputs past its deadline. Step `Input::Tick` also while it is busy"
        );
        Ok(())
    }
}

/// Fails if the core rejects an input that only a faulty driver or store produces.
pub(super) fn check_rejection(n: u64, rejected: &Rejected) -> Verdict {
    let (rule, advice) = match rejected {
        Rejected::StaleReceipt => (6, "Return every receipt, in the order of the writes"),
        Rejected::BadLoad => (10, "Return the stored entries from the first requested index on"),
        Rejected::BadApplied { up_to, handed } if up_to > handed => {
            (12, "Report only what `Apply` or `Restore` has handed out")
        }
        Rejected::BadApplied { .. } => (4, "Perform applies and restores in order"),
        _ => return Ok(()),
    };
    Err(Broken(
        "contract",
        format!("rule {rule}: the core of node {n} rejects an input: {rejected}. {advice}"),
    ))
}

pub(super) fn reused_incarnation(n: u64, incarnation: u64) -> Broken {
    let advice = "Call `Store::recover` at each start";
    Broken("contract", format!("rule 7: node {n} starts twice as incarnation {incarnation}. {advice}"))
}

#[cfg(test)]
mod tests {
    use quorate_core::{
        Action, Config, HardState, Incarnation, Index, Loaded, Membership, NodeId, Proposal, Recovered, Term,
        TermStart, Token, Write,
        recording::{Payloads, Recorded},
    };

    use super::*;
    use crate::flight::{FlightError, replay};

    /// Steps an input, and performs the actions that follow. Its store has lost every old entry.
    fn drive(raft: &mut Recorded, input: Input) {
        let _rejected = raft.step(Instant(1), input);
        while let Some(action) = raft.poll() {
            match action {
                Action::Write(write) => drive(raft, Input::Persisted(write.into_receipt())),
                Action::Load(load) => drive(raft, Input::Loaded { id: load.id, result: Loaded::Compacted }),
                Action::Apply(apply) => drive(raft, Input::Applied { up_to: apply.last() }),
                _ => {}
            }
        }
    }

    /// Proposes a command, and returns its write without performing it.
    fn next_write(raft: &mut Recorded, token: u64) -> Write {
        raft.step(Instant(1), Input::Propose(Proposal::one(Token(token), b"word"))).unwrap();
        let actions: Vec<_> = std::iter::from_fn(|| raft.poll()).collect();
        let mut writes = actions.into_iter().filter_map(|action| match action {
            Action::Write(write) => Some(write),
            _ => None,
        });
        writes.next().unwrap()
    }

    fn propose() -> Input {
        Input::Propose(Proposal::one(Token(1), b"word"))
    }

    /// Records each start of node 1 from an empty store, and returns the breach that the replay finds.
    fn breach(voters: u64, starts: u64, driver: impl Fn(&mut Recorded)) -> Option<String> {
        breach_from(&fresh(voters), starts, driver)
    }

    fn fresh(voters: u64) -> Recovered {
        Recovered::fresh(Incarnation(1), Membership::of_voters((1..=voters).map(NodeId)))
    }

    fn breach_from(recovered: &Recovered, starts: u64, driver: impl Fn(&mut Recorded)) -> Option<String> {
        let dir = tempfile::tempdir().unwrap();
        for unix_us in 0..starts {
            let recovered = recovered.clone();
            let config = Config::new(NodeId(1));
            let mut raft = Recorded::new(config, recovered, Instant(0), unix_us, Payloads::Kept).unwrap();
            let head = raft.take_bytes();
            drive(&mut raft, Input::Tick);
            drive(&mut raft, propose());
            driver(&mut raft);
            std::fs::write(dir.path().join(format!("{unix_us}.flight")), [head, raft.finish()].concat())
                .unwrap();
        }
        match replay(&[dir.path().to_owned()]) {
            Ok(_) => None,
            Err(FlightError::Violated(found)) => found.what.split(':').next().map(str::to_owned),
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn a_correct_driver_passes() {
        assert_eq!(breach(1, 1, |raft| assert_eq!(raft.commit(), Index(2))), None);
    }

    #[test]
    fn each_breach_is_named_by_its_rule() {
        let never_ticks = |raft: &mut Recorded| {
            for second in 1..20 {
                raft.step(Instant(second * 1_000_000), Input::Reachable { peer: NodeId(2) }).unwrap();
            }
        };
        assert_eq!(breach(3, 1, never_ticks).unwrap(), "rule 1");
        assert_eq!(breach(1, 1, |raft| raft.step(Instant(0), Input::Tick).unwrap()).unwrap(), "rule 1");
        assert_eq!(breach(1, 1, |raft| drive(raft, Input::Applied { up_to: Index(1) })).unwrap(), "rule 4");
        let drops_a_receipt = |raft: &mut Recorded| {
            let [_dropped, second] = [2, 3].map(|token| next_write(raft, token));
            drive(raft, Input::Persisted(second.into_receipt()));
        };
        assert_eq!(breach(1, 1, drops_a_receipt).unwrap(), "rule 6");
        assert_eq!(breach(1, 2, |_| {}).unwrap(), "rule 7");
        let with_an_entry = Recovered {
            hard_state: HardState { term: Term(1), vote: None },
            terms: vec![TermStart { first: Index(1), term: Term(1) }],
            last: Index(1),
            ..fresh(1)
        };
        assert_eq!(breach_from(&with_an_entry, 1, |_| {}).unwrap(), "rule 10");
        assert_eq!(breach(1, 1, |raft| drive(raft, Input::Applied { up_to: Index(3) })).unwrap(), "rule 12");
        let reuses_a_token =
            |raft: &mut Recorded| (0..2).for_each(|_| raft.step(Instant(1), propose()).unwrap());
        assert_eq!(breach(1, 1, reuses_a_token).unwrap(), "rule 14");
    }
}
