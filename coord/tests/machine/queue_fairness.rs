//! What keeps one job or producer from hurting the others, and how cluster version 3 differs in that.

use quorate_coord::pb::messaging::{
    Acknowledge, Empty, Peek, QueueChange, QueueMessage, QueueSettings, Receive, Redrive, failure::Code,
    outcome::Result as Done, queue_operation::Action,
};
use quorate_core::StateMachine as _;

use crate::queues::{Replica, acknowledge, bodies, dead_letters_to, hide, on, ordered, plain, request, send};

/// Returns a replica whose queue has these messages.
fn holding(version: u32, queue: &str, all: &[&str]) -> Replica {
    let mut replica = Replica::at_version(version, &[(queue, plain())]);
    for body in all {
        replica.run(queue, if queue == "q" { send(body) } else { ordered(body) }).unwrap();
    }
    replica
}

fn delete(message: &QueueMessage) -> Action {
    Action::Acknowledge(Acknowledge { receipt: message.receipt.clone(), accept_earlier: true })
}

fn limit(max_bytes: u64) -> QueueSettings {
    QueueSettings { max_bytes: Some(max_bytes), ..plain() }
}

#[test]
fn a_returned_message_or_group_goes_behind_those_that_wait() {
    for (version, queue, expected) in [
        (4, "q", "b1 a2 a1 c1"),
        (4, "q.fifo", "b1 a1 a2 c1"),
        (3, "q", "a1 b1 a2 c1"),
        (3, "q.fifo", "a1 a2 b1 c1"),
    ] {
        for times_out in [false, true] {
            let mut replica = holding(version, queue, &["a1", "b1", "a2"]);
            let failed = replica.receive(queue, 1, 1).remove(0);
            if times_out {
                replica.tick(3, 1000);
            } else {
                replica.run(queue, hide(&failed, 0)).unwrap();
            }
            replica.run(queue, if queue == "q" { send("c1") } else { ordered("c1") }).unwrap();
            assert_eq!(bodies(&replica.receive(queue, 10, 30)), expected, "{version} {queue}");
        }
    }
}

#[test]
fn a_released_fifo_message_does_not_wait_for_the_rest_of_its_batch() {
    for (version, expected) in [(4, "a1"), (3, "")] {
        let mut replica = holding(version, "q.fifo", &["a1", "a2", "a3"]);
        let held = replica.receive("q.fifo", 2, 30);
        replica.run("q.fifo", hide(&held[0], 0)).unwrap();
        assert_eq!(bodies(&replica.receive("q.fifo", 10, 30)), expected);
    }
}

#[test]
fn an_earlier_receipt_deletes_only_in_a_standard_queue_and_only_on_request() {
    for (queue, expected) in [("q", Ok(())), ("q.fifo", Err(Code::Invalid))] {
        let mut replica = holding(4, queue, &["a1"]);
        let (slow, current) =
            (replica.receive(queue, 1, 0).remove(0), replica.receive(queue, 1, 30).remove(0));
        let future = QueueMessage { receipt: current.receipt.replace("-2-", "-3-"), ..current };
        assert_eq!(replica.run(queue, delete(&future)), Err(Code::StaleReceipt));
        assert_eq!(replica.run(queue, acknowledge(&slow)), Err(Code::StaleReceipt));
        assert_eq!(replica.run(queue, delete(&slow)).map(drop), expected);
        assert_eq!(replica.counts(queue), [0, expected.is_err().into(), 0]);
    }
}

#[test]
fn a_late_extension_succeeds_unless_another_consumer_has_the_message() {
    for (version, is_taken, expected) in
        [(4, false, Ok(())), (4, true, Err(Code::StaleReceipt)), (3, false, Err(Code::NotInFlight))]
    {
        let mut replica = holding(version, "q.fifo", &["a1"]);
        let late = replica.receive("q.fifo", 1, 1).remove(0);
        replica.tick(3, 1000);
        if is_taken {
            assert_eq!(bodies(&replica.receive("q.fifo", 1, 30)), "a1");
        }
        assert_eq!(replica.run("q.fifo", hide(&late, 30)).map(drop), expected);
        assert_eq!(replica.counts("q.fifo")[1], u64::from(version == 4));
    }
}

#[test]
fn a_late_extension_fails_if_another_consumer_has_the_fifo_group() {
    for (is_taken, expected) in [(false, Ok(())), (true, Err(Code::NotInFlight))] {
        let mut replica = holding(4, "q.fifo", &["a1", "a2"]);
        let late = replica.receive("q.fifo", 2, 1);
        replica.tick(3, 1000);
        if is_taken {
            assert_eq!(bodies(&replica.receive("q.fifo", 1, 30)), "a1");
        } else {
            replica.run("q.fifo", hide(&late[0], 30)).unwrap();
        }
        assert_eq!(replica.run("q.fifo", hide(&late[1], 30)).map(drop), expected);
    }
}

#[test]
fn a_purge_forgets_deduplication_ids() {
    for (version, expected) in [(4, "a1"), (3, "")] {
        let mut replica = holding(version, "q.fifo", &["a1"]);
        replica.run("q.fifo", Action::Purge(Empty {})).unwrap();
        replica.run("q.fifo", ordered("a1")).unwrap();
        assert_eq!(bodies(&replica.receive("q.fifo", 1, 30)), expected);
    }
}

#[test]
fn a_repeated_attempt_gets_the_same_messages_while_it_holds_them() {
    let mut replica = holding(4, "q.fifo", &["a1", "a2"]);
    let mut attempt = |attempt| {
        let receive = Receive { limit: 10, visibility_seconds: Some(2), attempt };
        let found = replica.run("q.fifo", Action::Receive(receive)).unwrap().messages;
        replica.tick(3, 1000);
        found
    };
    let first = attempt(7);
    assert_eq!(bodies(&first), "a1 a2");
    // The repetition has restarted the timeout, which would have ended before the last call.
    assert_eq!([attempt(7), attempt(8)], [first, Vec::new()]);
    assert_eq!(attempt(7)[0].receive_count, 2);
}

#[test]
fn an_attempt_ends_when_one_of_its_messages_changes_or_after_five_minutes() {
    type Change = fn(&mut Replica, &QueueMessage);
    let receive = Receive { limit: 10, visibility_seconds: Some(3600), attempt: 7 };
    let attempt = |replica: &mut Replica| replica.run("q.fifo", Action::Receive(receive)).unwrap().messages;
    let changes: [(Change, &str); 4] = [
        (|replica, first| drop(replica.run("q.fifo", hide(first, 0))), "a1"),
        (|replica, first| drop(replica.run("q.fifo", delete(first))), ""),
        (|replica, _| replica.tick(290, 1000), "a1 a2"),
        (|replica, _| replica.tick(310, 1000), ""),
    ];
    for (change, expected) in changes {
        let mut replica = holding(4, "q.fifo", &["a1", "a2"]);
        let first = attempt(&mut replica).remove(0);
        change(&mut replica, &first);
        assert_eq!(bodies(&attempt(&mut replica)), expected);
    }
}

#[test]
fn a_full_dead_letter_queue_stops_the_sends_to_its_sources() {
    let source = QueueSettings { max_receives: Some(1), ..dead_letters_to("dead") };
    let mut replica = Replica::with(&[("dead", limit(3000)), ("q", source)]);
    let sent = [(); 4].map(|()| {
        let sent = replica.run("q", send(&"x".repeat(1000))).map(drop);
        replica.receive("q", 1, 0);
        sent
    });
    assert_eq!(sent, [Ok(()), Ok(()), Ok(()), Err(Code::NoSpace)]);
}

#[test]
fn a_queues_own_limit_refuses_only_its_sends_and_redrives() {
    let mut replica = Replica::with(&[("other", plain()), ("q", limit(3000))]);
    let large = || send(&"x".repeat(1000));
    assert_eq!([(); 3].map(|()| replica.run("q", large()).map(drop)), [Ok(()), Ok(()), Err(Code::NoSpace)]);
    replica.run("other", large()).unwrap();
    let redrive = || Action::Redrive(Redrive { destination: "q".into(), limit: 0 });
    assert_eq!(replica.run("other", redrive()), Err(Code::NoSpace));
    replica
        .run("q", Action::Update(QueueChange { settings: Some(limit(0)), ..QueueChange::default() }))
        .unwrap();
    assert_eq!(replica.run("other", redrive()).unwrap().moved, 1);
}

#[test]
fn a_peek_shows_all_messages_in_order_and_changes_nothing() {
    let mut replica = holding(4, "q", &["returned", "held", "fresh"]);
    let held = replica.receive("q", 2, 30);
    replica.run("q", hide(&held[0], 0)).unwrap();
    let before = replica.machine.clone();
    let page = replica.run("q", Action::Peek(Peek { after: 0, limit: 2 })).unwrap();
    let states = Vec::from_iter(page.messages.iter().map(|it| (it.hidden, it.receive_count, &*it.receipt)));
    assert_eq!((&*bodies(&page.messages), page.more), ("returned held", true));
    assert_eq!(states, [(false, 1, ""), (true, 1, "")]);
    let rest = replica.run("q", Action::Peek(Peek { after: page.messages[1].sequence, limit: 0 })).unwrap();
    assert_eq!((&*bodies(&rest.messages), rest.more), ("fresh", false));
    assert!(before == replica.machine);
}

#[test]
fn the_peeks_of_one_request_return_a_bounded_number_of_messages() {
    let mut replica = holding(4, "q", &["x"; 100]);
    let peeks = vec![on("q", Action::Peek(Peek { after: 0, limit: 100 })); 400];
    let found = replica.execute(request(peeks)).unwrap().outcomes.into_iter().map(|it| match it.result {
        Some(Done::Queue(page)) => page.messages.len(),
        other => panic!("{other:?}"),
    });
    assert!((100..=16_384).contains(&found.sum::<usize>()));
}

#[test]
fn dead_letters_move_in_bounded_steps() {
    for is_released in [false, true] {
        let mut replica = Replica::with(&[
            ("dead", plain()),
            ("q", QueueSettings { max_receives: Some(1), ..dead_letters_to("dead") }),
        ]);
        let held = [(); 20].map(|()| {
            replica.run("q", send(&"x".repeat(1 << 20))).unwrap();
            replica.receive("q", 1, 1).remove(0)
        });
        if is_released {
            assert!(replica.execute(request(held.map(|it| on("q", hide(&it, 0))))).unwrap().succeeded);
        } else {
            replica.tick(3, 1000);
        }
        let mut moved = 0;
        while moved < 20 {
            let now = replica.counts("dead")[0];
            assert!((moved + 1..=moved + 8).contains(&now), "{moved}, then {now}");
            assert_eq!(replica.machine.tick_interval_ms() == Some(1), now < 20);
            moved = now;
            replica.tick(1, 1);
        }
    }
}

#[test]
fn a_purged_or_deleted_backlog_is_freed_in_steps() {
    for action in [Action::Purge(Empty {}), Action::Remove(Empty {})] {
        let mut replica = Replica::with(&[("q", plain())]);
        replica.execute(request(vec![on("q", send("x")); 10_000])).unwrap();
        assert!(replica.execute(request([on("q", action)])).unwrap().succeeded);
        let mut steps = 0;
        while !replica.machine.is_tidy() {
            replica.machine.tidy();
            steps += 1;
        }
        assert!(steps >= 10, "{steps}");
    }
}
