//! Transactions across keys and queues: atomicity, alarms, permissions and access keys.

use quorate_coord::{
    machine::{AuthError, Command, KvError, Machine},
    pb::{
        authpb::permission::Type,
        command::Author,
        etcdserverpb::{AlarmRequest, AlarmType, Compare, PutRequest, alarm_request::AlarmAction},
        messaging::{
            AccessKeyOperation, ExecuteRequest, ListQueues, Operation, Receive, access_key_operation,
            failure::Code, operation::Target, outcome::Result as Done, queue_operation::Action,
        },
    },
};

use crate::{
    auth::{add_role, add_user, ask, author, change_password, command, enable, grant, grant_role, secret},
    queues::{Replica, acknowledge, create, dead_letters_to, on, plain, request, send, update},
    support::{get, op, put, txn, txn_if},
};

#[test]
fn a_transaction_takes_effect_whole_or_not_at_all() {
    let mut replica = Replica::with(&[("in", plain()), ("out", plain())]);
    replica.run("in", send("task")).unwrap();
    let (stale, current) = (replica.receive("in", 1, 0).remove(0), replica.receive("in", 1, 30).remove(0));
    let finish = |version: i64, message, lease| {
        let holds = Compare::version("lock").equals(version);
        let keys = Some(txn_if(holds, vec![op(PutRequest { lease, ..put("result", "1") })], vec![]));
        ExecuteRequest { keys, ..request([on("out", send("done")), on("in", acknowledge(message))]) }
    };
    let before = replica.machine.clone();
    let lost_lock = replica.execute(finish(1, &current, 0)).unwrap();
    assert!(!lost_lock.succeeded && lost_lock.outcomes.is_empty());
    let lost_message = replica.execute(finish(0, &stale, 0)).unwrap();
    assert_eq!(
        (lost_message.succeeded, lost_message.keys, &lost_message.outcomes[0].result),
        (false, None, &None)
    );
    assert_eq!(lost_message.outcomes[1].failure().unwrap().code(), Code::StaleReceipt);
    assert_eq!(replica.execute(finish(0, &current, 7)), Err(KvError::LeaseNotFound));
    assert!(replica.machine == before);

    let outcomes = [(); 2].map(|()| replica.execute(finish(0, &current, 0)).unwrap().succeeded);
    assert_eq!((outcomes, replica.counts("in"), replica.counts("out")), ([true, false], [0; 3], [1, 0, 0]));
    assert_eq!(replica.machine.range(&get("result")).unwrap().kvs[0].version, 1);
}

#[test]
fn independent_operations_fail_alone() {
    let mut replica = Replica::with(&[("q", plain())]);
    let batch = request([on("q", send("a")), on("missing", send("b")), on("q", send("c"))]);
    let response = replica.execute(ExecuteRequest { independent: true, ..batch }).unwrap();
    let failed: Vec<_> = response.outcomes.iter().map(|outcome| outcome.failure().is_some()).collect();
    assert_eq!((failed, replica.counts("q")), (vec![false, true, false], [2, 0, 0]));
}

#[test]
fn the_key_quota_does_not_block_queues_but_corruption_does() {
    let mut replica = Replica::with(&[("q", plain())]);
    let raise = |replica: &mut Replica, alarm: AlarmType| {
        let request =
            AlarmRequest { action: AlarmAction::Activate.into(), member_id: 1, alarm: alarm.into() };
        replica.machine.apply_command(Command::Alarm(request)).result.unwrap();
    };
    raise(&mut replica, AlarmType::Nospace);
    replica.run("q", send("a")).unwrap();
    let with_put = ExecuteRequest { keys: Some(txn([op(put("k", "v"))])), ..request([on("q", send("b"))]) };
    assert_eq!(replica.execute(with_put), Err(KvError::NoSpace));
    raise(&mut replica, AlarmType::Corrupt);
    assert_eq!(replica.execute(request([on("q", send("c"))])), Err(KvError::Corrupt));
}

/// Enables authentication, and makes the replica act as `ann`. Under `prefix`, she may only read "read", only
/// write "write", and use "both". She may also write the keys in `more`.
pub(crate) fn act_as_ann(replica: &mut Replica, prefix: &str, more: &[&str]) {
    let mut changes = vec![add_role("ann")];
    for name in ["root", "ann"] {
        changes.extend([add_user(name), grant_role(name, name)]);
    }
    for (name, kind) in [("read", Type::Read), ("write", Type::Write), ("both", Type::Readwrite)] {
        changes.push(grant("ann", kind, &format!("{prefix}{name}"), ""));
    }
    changes.extend(more.iter().map(|key| grant("ann", Type::Write, key, "")));
    changes.push(enable());
    for change in changes {
        ask(&mut replica.machine, "root", command(change)).unwrap();
    }
    replica.author = author(&replica.machine, "ann");
}

fn as_ann() -> Replica {
    let mut replica = Replica::with(&["both", "none", "read", "write"].map(|name| (name, plain())));
    act_as_ann(&mut replica, "quorate/queues/", &[]);
    replica
}

#[test]
fn roles_govern_queues() {
    let mut replica = as_ann();
    let names = ["none", "read", "write", "both"];
    let mut allowed =
        |action: Action| names.map(|name| replica.run(name, action.clone()) != Err(Code::PermissionDenied));
    assert_eq!(allowed(send("a")), [false, false, true, true]);
    assert_eq!(allowed(Action::Describe(Default::default())), [false, true, false, true]);
    assert_eq!(allowed(Action::Receive(Receive::default())), [false, false, false, true]);
    // Dead letters must not carry messages from a queue that the caller can't read, or into one it can't write.
    assert_eq!(replica.run("both", update(create(dead_letters_to("read")))), Err(Code::PermissionDenied));
    assert_eq!(replica.run("write", update(create(dead_letters_to("both")))), Err(Code::PermissionDenied));
    replica.run("both", update(create(dead_letters_to("write")))).unwrap();
    let listed = replica.run("", Action::List(ListQueues::default())).unwrap().queues;
    assert_eq!(listed.iter().map(|queue| &*queue.name).collect::<Vec<_>>(), ["both", "read"]);

    let with_put =
        ExecuteRequest { keys: Some(txn([op(put("k", "v"))])), ..request([on("both", send("b"))]) };
    assert_eq!(replica.execute(with_put), Err(AuthError::PermissionDenied.into()));
    replica.author = Author::default();
    assert_eq!(replica.execute(request([on("both", send("a"))])), Err(AuthError::UserEmpty.into()));
}

#[test]
fn an_access_key_belongs_to_its_user_and_ends_with_the_password() {
    use access_key_operation::Action::{Create, Delete, List};
    let run = |replica: &mut Replica, action: access_key_operation::Action, user: &str, id: &str| {
        let operation = AccessKeyOperation {
            action: action.into(),
            user: user.into(),
            id: id.into(),
            secret: secret("secret"),
        };
        let request = request([Operation { target: Some(Target::AccessKey(operation)) }]);
        match replica.execute(request).unwrap().outcomes.remove(0).result.unwrap() {
            Done::AccessKeys(result) => Ok((result.ids.join(" "), result.secret.is_some())),
            Done::Failure(failure) => Err(failure.code()),
            other => panic!("{other:?}"),
        }
    };
    let mut replica = as_ann();
    assert_eq!(run(&mut replica, Create, "root", "K0"), Err(Code::PermissionDenied));
    assert_eq!(run(&mut replica, List, "root", ""), Err(Code::PermissionDenied));
    for id in ["K1", "K2"] {
        assert_eq!(run(&mut replica, Create, "ann", id), Ok((id.into(), true)));
    }
    run(&mut replica, Delete, "ann", "K1").unwrap();
    assert_eq!(run(&mut replica, List, "ann", ""), Ok(("K2".into(), false)));
    assert!(Machine::read_snapshot(&mut &replica.snapshot()[..]).unwrap() == replica.machine);

    replica.author = author(&replica.machine, "root");
    assert_eq!(run(&mut replica, Create, "nobody", "K3"), Err(Code::NotFound));
    assert_eq!(run(&mut replica, Delete, "root", "K2"), Err(Code::NotFound));
    ask(&mut replica.machine, "root", command(change_password("ann"))).unwrap();
    assert_eq!(run(&mut replica, List, "ann", ""), Ok((String::new(), false)));
}
