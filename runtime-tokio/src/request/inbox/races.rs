//! Concurrency tests of the inbox, under shuttle.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use quorate_core::Snapshot;
use shuttle::{
    future::block_on,
    rand::{Rng as _, thread_rng},
    thread::{self, JoinHandle},
};

use super::*;
use crate::{
    exec::races::check,
    request::pending::AdminOp,
    telemetry::trace::Stages,
    types::{machine::AnyMachine, testing::Nothing},
};

const SENDERS: usize = 3;
const PENDING: usize = 2;

type Shared = Arc<Inbox>;

fn inbox(pending: usize) -> Shared {
    Arc::new(Inbox::new(Limits { pending, proposal_bytes: 1 << 20, message_bytes: 1 << 20 }))
}

/// Counts read outcomes.
#[derive(Clone, Default)]
struct Reads {
    run: Arc<AtomicUsize>,
    refused: Arc<AtomicUsize>,
    dropped: Arc<AtomicUsize>,
}

struct Read {
    reads: Reads,
    ended: bool,
}

impl Read {
    fn new(reads: &Reads) -> Box<Self> {
        Box::new(Self { reads: reads.clone(), ended: false })
    }
}

impl PendingRead for Read {
    fn run(mut self: Box<Self>, _: &AnyMachine, _: &Snapshot) {
        self.ended = true;
        self.reads.run.fetch_add(1, Relaxed);
    }

    fn refuse(mut self: Box<Self>, _: Refusal) {
        self.ended = true;
        self.reads.refused.fetch_add(1, Relaxed);
    }

    fn is_closed(&self) -> bool {
        false
    }

    fn is_inline(&self) -> bool {
        false
    }
}

impl Drop for Read {
    fn drop(&mut self) {
        if !self.ended {
            self.reads.dropped.fetch_add(1, Relaxed);
        }
    }
}

/// Waits for work and drains it.
fn next(inbox: &Inbox, work: &mut Work) {
    block_on(poll_fn(|context| inbox.poll(context, Hold::default())));
    inbox.take(work);
    assert!(!work.is_empty_but_for(Hold::default()), "woken for nothing");
}

/// Queues a command and waits for its outcome.
fn propose(inbox: &Inbox) -> Result<Bytes, Refusal> {
    let (answer, outcome) = oneshot::channel();
    inbox.propose(Bytes::new(), Responder::new(answer, Stages::none()))?;
    block_on(outcome).expect("an accepted proposal gets an outcome").map(|(_, reply)| reply.into())
}

fn stopped() -> Stopped {
    Stopped { why: StopReason::Shutdown }
}

/// Each sender queues a different kind of work and nothing follows, so every kind must wake the driver.
#[test]
fn every_kind_of_work_wakes_the_driver() {
    check(|| {
        let inbox = inbox(99);
        let put = |what: fn(&Inbox)| {
            let inbox = inbox.clone();
            thread::spawn(move || what(&inbox))
        };
        let all: [fn(&Inbox); 11] = [
            |inbox| {
                let answer = Responder::new(oneshot::channel().0, Stages::none());
                assert_eq!(inbox.propose(Bytes::new(), answer), Ok(()));
            },
            |inbox| inbox.read(Read::new(&Reads::default()), Consistency::Linearizable),
            |inbox| inbox.read(Read::new(&Reads::default()), Consistency::AtLeast(Index(1))),
            |inbox| assert_eq!(inbox.request_status(oneshot::channel().0), Ok(())),
            |inbox| {
                let request = AdminRequest { op: AdminOp::Campaign, answer: oneshot::channel().0 };
                assert_eq!(inbox.admin(request), Ok(()));
            },
            |inbox| assert_eq!(inbox.snapshot(oneshot::channel().0), Ok(())),
            |inbox| inbox.snapshot_event(SnapshotEvent::Restored { at: Index(1), bytes: 0 }),
            |inbox| inbox.set_reachability(NodeId(2), Reachability::Unreachable),
            |inbox| {
                let body = Body::TimeoutNow;
                assert!(inbox.receive(NodeId(2), Message { term: quorate_core::Term(1), body }));
            },
            |inbox| inbox.applied(Index(1)),
            |inbox| inbox.input(Input::Campaign),
        ];
        // With more threads, any two would interleave less often.
        let mut missing = 3;
        let first = thread_rng().gen_range(0..all.len());
        let putting: Vec<_> = (first..first + missing).map(|which| put(all[which % all.len()])).collect();
        while missing > 0 {
            let mut work = Work::new();
            next(&inbox, &mut work);
            missing -= work.proposals.len()
                + work.reads.len()
                + work.reads_at.len()
                + work.status_requests.len()
                + work.admin_requests.len()
                + work.snapshots.len()
                + work.snapshot_events.len()
                + work.reachability.len()
                + work.messages.len()
                + usize::from(work.applied.is_some())
                + work.inputs.len();
        }
        putting.into_iter().for_each(|thread| thread.join().unwrap());
    });
}

/// The waker changes when the driver's task moves or its future is recreated.
#[test]
fn wakes_the_latest_waker() {
    check(|| {
        let inbox = inbox(99);
        let early = inbox.clone();
        let once = thread::spawn(move || {
            block_on(poll_fn(|context| {
                let _nothing_or_something = early.poll(context, Hold::default());
                Poll::Ready(())
            }));
        });
        let late = inbox.clone();
        let putting = thread::spawn(move || late.applied(Index(1)));
        once.join().unwrap();
        let mut work = Work::new();
        next(&inbox, &mut work);
        assert_eq!(work.applied, Some(Index(1)));
        putting.join().unwrap();
    });
}

/// Answers requests for at most `times` drains or until told to stop, then closes the inbox. Returns the
/// number of proposals.
fn drive(inbox: &Inbox, times: usize) -> usize {
    let mut answered = 0;
    for _ in 0..times {
        let mut work = Work::new();
        next(inbox, &mut work);
        for proposed in work.proposals {
            proposed.answer.send(Ok((Index(1), Bytes::new().into())));
            answered += 1;
        }
        for read in work.reads {
            let at = Snapshot {
                last: quorate_core::LogId::ZERO,
                membership: quorate_core::Membership::of_voters([NodeId(1)]),
            };
            read.run(&AnyMachine::new(Nothing), &at);
        }
        if work.stop.is_some() {
            break;
        }
    }
    inbox.close(&stopped());
    answered
}

#[test]
fn each_request_is_resolved_once_during_close() {
    check(|| {
        let (inbox, reads) = (inbox(99), Reads::default());
        let driver = inbox.clone();
        // The driver ends by itself, as on a failure, or earlier on request.
        let by_itself = thread_rng().r#gen();
        let times = if by_itself { thread_rng().gen_range(0..3) } else { usize::MAX };
        let driver = thread::spawn(move || drive(&driver, times));
        let sending = |_| {
            let (inbox, reads) = (inbox.clone(), reads.clone());
            thread::spawn(move || {
                let mut outcomes = Vec::new();
                for _ in 0..2 {
                    inbox.read(Read::new(&reads), Consistency::Linearizable);
                    outcomes.push(propose(&inbox));
                }
                outcomes
            })
        };
        let sending: Vec<JoinHandle<_>> = (0..SENDERS).map(sending).collect();
        if !by_itself {
            inbox.stop(StopReason::Shutdown);
            assert_eq!(propose(&inbox), Err(Refusal::Stopped(stopped())), "no requests from now on");
        }
        let answered = driver.join().unwrap();
        let outcomes: Vec<_> = sending.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
        let (done, refused): (Vec<_>, Vec<_>) = outcomes.into_iter().partition(Result::is_ok);
        assert_eq!(done.len(), answered);
        assert!(refused.iter().all(|outcome| *outcome == Err(Refusal::Stopped(stopped()))));
        let [run, refused, dropped] =
            [&reads.run, &reads.refused, &reads.dropped].map(|count| count.load(Relaxed));
        assert_eq!((run + refused, dropped), (2 * SENDERS, 0));
        assert!(!inbox.receive(NodeId(2), Message { term: quorate_core::Term(1), body: Body::TimeoutNow }));
        assert!(inbox.lock().work.is_empty_but_for(Hold::default()), "nothing is kept");
    });
}

#[test]
fn pending_proposals_never_exceed_the_limit() {
    check(|| {
        let inbox = inbox(PENDING);
        let sending = |_| {
            let inbox = inbox.clone();
            thread::spawn(move || {
                let mut accepted = 0;
                for _ in 0..2 {
                    match propose(&inbox) {
                        Ok(_) => accepted += 1,
                        Err(refusal) => assert!(matches!(refusal, Refusal::Overloaded(_)), "{refusal:?}"),
                    }
                }
                accepted
            })
        };
        let sending: Vec<JoinHandle<usize>> = (0..SENDERS).map(sending).collect();
        let driver = inbox.clone();
        let driver = thread::spawn(move || {
            let (mut held, mut answered) = (Vec::new(), 0);
            loop {
                let mut work = Work::new();
                if held.is_empty() {
                    next(&driver, &mut work);
                } else {
                    driver.take(&mut work);
                }
                held.append(&mut work.proposals);
                let waiting = driver.lock().work.proposals.len();
                assert!(held.len() + waiting <= PENDING, "{} held, {waiting} waiting", held.len());
                let known = driver.depth().proposals;
                assert!((held.len() + waiting..=PENDING).contains(&known), "{known} are known");
                // Answer some now, and the rest after more may have arrived.
                for proposed in held.drain(..thread_rng().gen_range(0..=held.len())) {
                    proposed.answer.send(Ok((Index(1), Bytes::new().into())));
                    answered += 1;
                }
                if work.stop.is_some() {
                    driver.close(&stopped());
                    return answered;
                }
            }
        });
        let accepted: usize = sending.into_iter().map(|thread| thread.join().unwrap()).sum();
        inbox.stop(StopReason::Shutdown);
        assert_eq!(driver.join().unwrap(), accepted);
        assert!(accepted >= PENDING, "there was room for so many");
        assert_eq!(inbox.depth().proposals, 0);
    });
}
