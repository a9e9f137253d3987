//! Tests for controllers on a node that has just started, whose state is its last snapshot and may be stale.

use quorate_coord_api::pb::etcdserverpb::{CompactionRequest, PutRequest};
use tokio::time::timeout;

use super::{view::View, *};
use crate::context::lone_node;

/// Long enough for a controller that wrongly trusts a stale state to act, since it would do so at once.
const SOON: Duration = Duration::from_millis(200);

/// Waits until `holds` is true for the current state.
async fn until(ctx: &Context, holds: impl Fn(&View) -> bool) {
    let comes = async {
        while !holds(&*seen(ctx, true).await) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(30), comes).await.expect("it doesn't come");
}

/// Returns a view of the state, marked as current or stale.
async fn seen(ctx: &Context, current: bool) -> Arc<View> {
    let view =
        move |machine: &Machine| View { current, alarms: machine.alarms().to_vec(), bytes: 2, tidy: true };
    Arc::new(ctx.node.read(view).await.unwrap())
}

#[tokio::test]
async fn no_quota_alarm_while_the_state_is_stale_or_being_compacted() {
    let ctx = Context { node: lone_node(Machine::new()).await };
    let (views, view) = watch::channel(Some(seen(&ctx, false).await));
    let watching = tokio::spawn(alarms::watch_space(ctx.clone(), 1, view));
    sleep(SOON).await;
    assert_eq!(seen(&ctx, true).await.alarms, []);
    views.send_replace(Some(Arc::new(View { tidy: false, ..View::clone(&*seen(&ctx, true).await) })));
    sleep(SOON).await;
    assert_eq!(seen(&ctx, true).await.alarms, []);
    views.send_replace(Some(seen(&ctx, true).await));
    until(&ctx, |view| view.alarms.len() == 1).await;
    watching.abort();
    ctx.node.shutdown().await;
}

/// The view must update although nothing is applied. Otherwise freed memory would count against the quota.
#[tokio::test]
async fn the_view_tracks_memory_freed_by_compaction() {
    let put = PutRequest { key: "a".into(), ..PutRequest::default() };
    let mut machine = Machine::new();
    machine.apply_command(Command::Put(put.clone()));
    let one = machine.bytes();
    for _ in 0..500_000 {
        machine.apply_command(Command::Put(put.clone()));
    }
    let compact = CompactionRequest { revision: machine.revision(), physical: false };
    let ctx = Context { node: lone_node(machine).await };
    assert!(ctx.propose(Command::Compact(compact)).await);
    let (views, mut view) = watch::channel(None);
    tokio::spawn(view::observe(ctx.clone(), views));
    let freed = view.wait_for(|view| view.as_ref().is_some_and(|view| view.bytes == one));
    timeout(Duration::from_secs(60), freed).await.expect("it doesn't come").unwrap();
    ctx.node.shutdown().await;
}
