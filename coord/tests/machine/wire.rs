//! Commands and replies as bytes.

use bytes::Bytes;
use prost::Message as _;
use quorate_coord::{
    machine::{
        Command, KvError, MAX_TXN_DEPTH, Machine, OLDEST_VERSION, Reply, ReplyError, Response, check_txn,
    },
    pb::{
        command,
        etcdserverpb::{CompactionRequest, PutRequest},
    },
};
use quorate_core::StateMachine as _;

use crate::support::{all, delete, entry, get, op, put, txn};

fn commands() -> Vec<Command> {
    vec![
        Command::Put(PutRequest { prev_kv: true, ..put("a", "1") }),
        Command::Put(PutRequest { prev_kv: true, ..put("a", "2") }),
        Command::Txn(txn([op(put("b", "1")), op(all()), op(txn([op(get("a"))]))])),
        Command::DeleteRange(delete("a", "b")),
        Command::Compact(CompactionRequest { revision: 3, physical: true }),
        Command::Compact(CompactionRequest { revision: 2, physical: false }),
        Command::Compact(CompactionRequest { revision: 99, physical: false }),
        Command::Put(PutRequest { ignore_value: true, ..put("x", "") }),
        Command::Put(PutRequest { lease: 3, ..put("x", "") }),
    ]
}

#[test]
fn commands_and_replies_survive_the_wire() {
    let (mut direct, mut wired, mut unheard) = (Machine::new(), Machine::new(), Machine::new());
    for command in commands() {
        let payload = command.clone().encode();
        assert_eq!(Command::decode(payload.clone()).unwrap(), command);
        let entry = entry(payload);
        unheard.apply_unheard(&entry);
        let reply = wired.apply(&entry);
        assert_eq!(reply, direct.apply_command(command));
        assert_eq!(Reply::try_from(Bytes::from(reply.clone())), Ok(reply));
    }
    assert_eq!(wired.digest(), direct.digest());
    assert_eq!(unheard.digest(), direct.digest(), "it makes no difference whether somebody waits");
    let too_long = Reply { revision: 3, result: Ok(Response::TooLong) };
    assert_eq!(Reply::try_from(Bytes::from(too_long.clone())), Ok(too_long));
}

#[test]
fn a_malformed_command_fails_and_changes_nothing() {
    let other = |version, op| command::Command { version, op, ..Default::default() }.encode_to_vec();
    let a_put = Some(command::command::Op::Put(put("a", "1")));
    let mut cases = vec![
        (vec![], "format 0"),
        (vec![0xff; 5], "is no command"),
        (b"not protobuf".to_vec(), "is no command"),
        (other(OLDEST_VERSION + 1, a_put.clone()), "format 8 can't be applied: all members know 1 to 7"),
        (other(0, a_put.clone()), "format 0"),
        (other(OLDEST_VERSION, None), "of no kind"),
    ];
    // A kind from the future: field 200, a message.
    let mut future = other(OLDEST_VERSION, None);
    future.extend([0xc2, 0x0c, 0]);
    cases.push((future, "of no kind"));
    let truncated = other(OLDEST_VERSION, a_put);
    cases.push((truncated[..truncated.len() - 1].to_vec(), "is no command"));

    let mut machine = Machine::new();
    machine.apply_command(Command::Put(put("k", "v")));
    let before = machine.clone();
    for (payload, words) in cases {
        let reply = machine.apply(&entry(payload.clone()));
        let Err(KvError::BadCommand(text)) = &reply.result else { panic!("{payload:?}: {reply:?}") };
        assert!(text.contains(words), "{payload:?}: {text}");
        assert_eq!(reply.revision, 2);
        assert_eq!(machine, before);
        assert_eq!(Reply::try_from(Bytes::from(reply.clone())), Ok(reply));
    }
}

#[test]
fn a_malformed_reply_reports_the_cause() {
    let reply = command::CommandReply { version: OLDEST_VERSION, result: None, revision: 1 };
    let decode = |reply: &command::CommandReply| Reply::try_from(Bytes::from(reply.encode_to_vec()));
    assert_eq!(decode(&reply), Err(ReplyError::Empty));
    assert_eq!(decode(&command::CommandReply { version: 8, ..reply }), Err(ReplyError::Format(8)));
    assert!(matches!(Reply::try_from(Bytes::from_static(b"\xff")), Err(ReplyError::Decode(_))));
}

#[test]
fn the_deepest_transaction_survives_the_wire() {
    let mut deepest = txn([op(PutRequest { prev_kv: true, ..put("a", "2") }), op(all())]);
    for _ in 1..MAX_TXN_DEPTH {
        deepest = txn([op(deepest)]);
    }
    check_txn(&deepest).unwrap();
    let mut machine = Machine::new();
    machine.apply_command(Command::Put(put("a", "1")));
    let reply = machine.apply(&entry(Command::Txn(deepest).encode()));
    assert!(matches!(reply.result, Ok(Response::Txn(_))), "{reply:?}");
    assert_eq!(Reply::try_from(Bytes::from(reply.clone())), Ok(reply));
}
