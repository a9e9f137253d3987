//! Alarms and the operations that they block, matching etcd 3.4's responses.

use quorate_coord::{
    machine::{Command, KvError, Response},
    pb::{
        command::Tick,
        etcdserverpb::{
            AlarmMember, AlarmRequest, AlarmType, CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest,
            alarm_request::AlarmAction,
        },
    },
};

use crate::support::{Asked, delete, get, op, put, txn, txn_if};

fn alarm(asked: &mut Asked, action: AlarmAction, member_id: u64, alarm: AlarmType) -> Vec<(u64, AlarmType)> {
    let request = AlarmRequest { action: action.into(), member_id, alarm: alarm.into() };
    match asked.apply(Command::Alarm(request)) {
        Ok(Response::Alarm(response)) => {
            response.alarms.iter().map(|raised| (raised.member_id, raised.alarm())).collect()
        }
        other => panic!("{other:?} to an alarm"),
    }
}

#[test]
fn alarms_persist_until_deactivated_and_are_listed_by_type() {
    use AlarmAction::{Activate, Deactivate, Get};
    use AlarmType::{Corrupt, None, Nospace};
    let mut asked = Asked::default();
    assert_eq!(alarm(&mut asked, Get, 0, None), []);
    for _twice in 0..2 {
        assert_eq!(alarm(&mut asked, Activate, 7, Corrupt), [(7, Corrupt)]);
    }
    assert_eq!(alarm(&mut asked, Activate, 9, Nospace), [(9, Nospace)]);
    assert_eq!(alarm(&mut asked, Activate, 2, Nospace), [(2, Nospace)]);
    // Whose they are doesn't matter to who asks.
    assert_eq!(alarm(&mut asked, Get, 8, None), [(2, Nospace), (9, Nospace), (7, Corrupt)]);
    assert_eq!(alarm(&mut asked, Get, 8, Corrupt), [(7, Corrupt)]);
    assert_eq!(alarm(&mut asked, Deactivate, 8, Corrupt), []);
    assert_eq!(alarm(&mut asked, Deactivate, 7, Corrupt), [(7, Corrupt)]);
    assert_eq!(
        asked.0.alarms(),
        [2, 9].map(|member_id| AlarmMember { member_id, alarm: AlarmType::Nospace.into() })
    );
    for (action, kind) in [(1, 0), (1, 3), (3, 1)] {
        let request = AlarmRequest { action, member_id: 1, alarm: kind };
        assert!(matches!(asked.apply(Command::Alarm(request)), Err(KvError::BadCommand(_))));
    }
}

#[test]
fn nospace_alarm_blocks_only_commands_that_use_space() {
    let mut asked = Asked::default();
    asked.put("a", "1");
    asked.apply(Command::LeaseGrant(LeaseGrantRequest { id: 5, ttl: 10 })).unwrap();
    alarm(&mut asked, AlarmAction::Activate, 1, AlarmType::Nospace);
    let refused = Err(KvError::NoSpace);
    assert_eq!(asked.apply(Command::Put(put("a", "2"))), refused);
    assert_eq!(asked.apply(Command::LeaseGrant(LeaseGrantRequest { id: 6, ttl: 10 })), refused);
    // Whether it would come to the put or not.
    let compare = quorate_coord::pb::etcdserverpb::Compare { key: "a".into(), ..Default::default() };
    let either = txn_if(compare, vec![op(get("a"))], vec![op(txn([op(put("b", ""))]))]);
    assert_eq!(asked.apply(Command::Txn(either)), refused);
    // What frees some goes on.
    asked.txn(txn([op(get("a")), op(delete("x", ""))]));
    assert_eq!(asked.delete(delete("a", "")).deleted, 1);
    asked.compact(2).unwrap();
    asked.apply(Command::LeaseRevoke(LeaseRevokeRequest { id: 5 })).unwrap();
    assert_eq!(asked.value("a"), None);
    alarm(&mut asked, AlarmAction::Deactivate, 1, AlarmType::Nospace);
    asked.put("a", "2");
}

#[test]
fn corrupt_alarm_blocks_writes_and_lease_expiry() {
    let mut asked = Asked::default();
    asked.apply(Command::LeaseGrant(LeaseGrantRequest { id: 5, ttl: 10 })).unwrap();
    asked.put("a", "1");
    alarm(&mut asked, AlarmAction::Activate, 0, AlarmType::Corrupt);
    alarm(&mut asked, AlarmAction::Activate, 0, AlarmType::Nospace);
    for command in [
        Command::Put(put("a", "2")),
        Command::DeleteRange(delete("a", "")),
        Command::Txn(txn([op(delete("a", ""))])),
        Command::Compact(CompactionRequest { revision: 1, physical: false }),
        Command::LeaseGrant(LeaseGrantRequest { id: 6, ttl: 10 }),
        Command::LeaseRevoke(LeaseRevokeRequest { id: 5 }),
    ] {
        assert_eq!(asked.apply(command), Err(KvError::Corrupt));
    }
    for _ in 0..5 {
        let from = asked.0.now();
        assert_eq!(asked.apply(Command::Tick(Tick { from, to: from + 60_000 })), Ok(Response::Ticked));
    }
    assert_eq!((asked.0.now(), asked.0.leases()), (0, vec![5]));
    assert_eq!(asked.value("a").unwrap(), "1", "reads go on");
}
