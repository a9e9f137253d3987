//! Duties of a node that has just started: its state is that of its last snapshot, and may have been changed since.

use quorate_core::Membership;
use quorate_runtime_tokio::MemoryStore;
use tokio::time::timeout;

use super::{view::View, *};
use crate::pb::{
    command::RaftMembers,
    etcdserverpb::{CompactionRequest, PutRequest},
};

const CLUSTER: u64 = 7;

/// A duty that takes an old state for the newest has done its mischief by then: it waits for nothing.
const SOON: Duration = Duration::from_millis(200);

/// Waits for what is to come.
async fn until(duty: &Duty, holds: impl Fn(&View) -> bool) {
    let comes = async {
        while !holds(&*seen(duty, true).await) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(30), comes).await.expect("it doesn't come");
}

/// Of a node by itself.
async fn alone() -> Duty {
    alone_with(Machine::new()).await
}

async fn alone_with(machine: Machine) -> Duty {
    let store = MemoryStore::new(Membership::of_voters([NodeId(1)]));
    let node = Node::builder(NodeId(1)).store(store).start(machine).await.unwrap();
    let duty = Duty { node, cluster: CLUSTER, expelled: watch::channel(None).0.into() };
    let raft = RaftMembers { index: 1, next_id: 2, voters: vec![1], ..RaftMembers::default() };
    while !duty.change(0, Change::Raft(raft.clone())).await {
        sleep(RETRY).await;
    }
    duty
}

/// The state as it is, or as if it were old.
async fn seen(duty: &Duty, current: bool) -> Arc<View> {
    let view = move |machine: &Machine| View {
        current,
        members: machine.members().clone(),
        alarms: machine.alarms().to_vec(),
        bytes: 2,
        tidy: true,
        revision: machine.revision(),
        raft: Membership::of_voters([NodeId(1)]),
    };
    Arc::new(duty.node.read(view).await.unwrap())
}

#[tokio::test]
async fn a_state_over_the_quota_raises_no_alarm_while_it_is_old_or_being_freed() {
    let duty = alone().await;
    let (views, view) = watch::channel(Some(seen(&duty, false).await));
    let watching = tokio::spawn(alarms::watch_space(duty.clone(), 1, view));
    sleep(SOON).await;
    assert_eq!(seen(&duty, true).await.alarms, []);
    views.send_replace(Some(Arc::new(View { tidy: false, ..View::clone(&*seen(&duty, true).await) })));
    sleep(SOON).await;
    assert_eq!(seen(&duty, true).await.alarms, []);
    views.send_replace(Some(seen(&duty, true).await));
    until(&duty, |view| view.alarms.len() == 1).await;
    watching.abort();
    duty.node.shutdown().await;
}

#[tokio::test]
async fn a_node_tells_of_itself_though_an_old_state_knew_it() {
    let duty = alone().await;
    let record =
        |name: &str| MemberRecord { id: 1, name: name.into(), format: FORMAT, ..MemberRecord::default() };
    let (own, other) = (record("as configured"), record("as somebody has changed it since"));
    assert!(duty.change(0, Change::Record(own.clone())).await);
    let old = seen(&duty, false).await;
    assert!(duty.change(0, Change::Record(other)).await);
    let (views, view) = watch::channel(Some(old));
    let telling = tokio::spawn(record::keep(duty.clone(), own.clone(), None, view));
    sleep(SOON).await;
    views.send_replace(Some(seen(&duty, true).await));
    until(&duty, |view| view.member(CLUSTER, 1) == Some(&own)).await;
    telling.abort();
    duty.node.shutdown().await;
}

/// Nothing is applied meanwhile: the quota would be held against what is long gone.
#[tokio::test]
async fn the_view_follows_what_is_freed_after_a_compaction() {
    let put = PutRequest { key: "a".into(), ..PutRequest::default() };
    let mut machine = Machine::new();
    machine.apply_command(Command::Put(put.clone()));
    let one = machine.bytes();
    for _ in 0..500_000 {
        machine.apply_command(Command::Put(put.clone()));
    }
    let compact = CompactionRequest { revision: machine.revision(), physical: false };
    let duty = alone_with(machine).await;
    assert!(duty.propose(Command::Compact(compact)).await);
    let (views, mut view) = watch::channel(None);
    tokio::spawn(view::observe(duty.clone(), views));
    let freed = view.wait_for(|view| view.as_ref().is_some_and(|view| view.bytes == one));
    timeout(Duration::from_secs(60), freed).await.expect("it doesn't come").unwrap();
    duty.node.shutdown().await;
}
