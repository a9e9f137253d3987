//! Compaction frees memory incrementally, and its progress is not otherwise observable.

use proptest::{collection::vec, prelude::*};
use quorate_coord::{
    machine::{Command, Machine},
    pb::etcdserverpb::{
        AlarmRequest, AlarmType, CompactionRequest, RangeRequest, alarm_request::AlarmAction,
    },
};
use quorate_core::{Frozen as _, StateMachine as _};

use crate::support::{all, bytes, delete, put};

const KEYS: u32 = 1_500;

fn key(n: u32) -> String {
    format!("{n:05}")
}

fn compact(revision: i64, physical: bool) -> Command {
    Command::Compact(CompactionRequest { revision, physical })
}

/// So many versions of each of so many keys, with room for others between them.
fn filled(keys: u32, versions: u32) -> Machine {
    let mut machine = Machine::new();
    for n in 0..keys * versions {
        machine.apply_command(Command::Put(put(&key(n % keys * 2), "old")));
    }
    machine
}

/// All that clients, snapshots and other replicas come to see.
fn shown(machine: &Machine) -> impl PartialEq {
    let mut snapshot = Vec::new();
    machine.write(&mut snapshot).unwrap();
    let (revision, any) = (machine.compacted(), bytes("\0"));
    let history: Vec<_> = machine.history(&any, &any, revision).unwrap().collect();
    let reads =
        [0, revision - 1, revision].map(|revision| machine.range(&RangeRequest { revision, ..all() }));
    let recent = machine.recent(revision - 3, usize::MAX);
    (snapshot, history, reads, recent, machine.digest(), machine.hash_kv(0))
}

fn change() -> impl Strategy<Value = Command> {
    prop_oneof![
        8 => (0..2 * KEYS).prop_map(|n| Command::Put(put(&key(n), "new"))),
        1 => (0..2 * KEYS, 1..400_u32).prop_map(|(n, more)| Command::DeleteRange(delete(&key(n), &key(n + more)))),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn incremental_compaction_matches_physical_compaction(
        before in vec(change(), 20..60),
        meanwhile in vec(change(), 100),
        kept in prop_oneof![0..20_i64, 0..2_000_i64],
        (keys, versions) in prop_oneof![Just((KEYS, 5)), Just((250, 30)), Just((2, 3_000))],
    ) {
        let mut later = filled(keys, versions);
        for command in before {
            later.apply_command(command);
        }
        let (mut at_once, revision) = (later.clone(), later.revision() - kept);
        prop_assert_eq!(later.apply_command(compact(revision, false)), at_once.apply_command(compact(revision, true)));
        prop_assert!(at_once.is_tidy() && !later.is_tidy());
        let mut meanwhile = meanwhile.into_iter();
        while !later.is_tidy() {
            for command in meanwhile.by_ref().take(20) {
                prop_assert_eq!(later.apply_command(command.clone()), at_once.apply_command(command));
            }
            prop_assert!(shown(&later) == shown(&at_once) && later == at_once);
            prop_assert_eq!(later.state_hash(), None, "it would be another");
            later.tidy();
        }
        prop_assert!(shown(&later) == shown(&at_once));
        prop_assert_eq!((later.bytes(), later.state_hash()), (at_once.bytes(), at_once.state_hash()));
    }
}

#[test]
fn compaction_frees_memory_in_bounded_steps() {
    for (keys, versions) in [(10_000, 3), (1, 30_000)] {
        let mut machine = filled(keys, versions);
        let mut sizes = vec![machine.bytes()];
        machine.apply_command(compact(machine.revision(), false));
        sizes.push(machine.bytes());
        while !machine.is_tidy() {
            machine.tidy();
            sizes.push(machine.bytes());
        }
        assert!(sizes.windows(2).all(|pair| pair[0] - pair[1] < sizes[0] / 10), "{sizes:?}");
        assert_eq!(machine.bytes(), filled(keys, 1).bytes());
    }
}

#[test]
fn a_new_compaction_or_a_cleared_alarm_frees_pending_garbage() {
    let mut machine = filled(KEYS, 10);
    let revision = machine.revision();
    machine.apply_command(compact(revision - 1, false));
    let (action, alarm) = (AlarmAction::Deactivate.into(), AlarmType::Nospace.into());
    for command in [compact(revision, false), Command::Alarm(AlarmRequest { action, member_id: 1, alarm })] {
        let mut next = machine.clone();
        next.apply_command(command);
        assert!(next.bytes() < machine.bytes() / 5, "{} of {}", next.bytes(), machine.bytes());
    }
}
