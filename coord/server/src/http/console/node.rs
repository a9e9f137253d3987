//! The state and request statistics of this node. Member ids are strings, because JavaScript rounds them.

use http::request::Parts;
use quorate_coord_api::pb::etcdserverpb::AlarmType;
use quorate_coord_api::pb::{
    command::Author,
    etcdserverpb::{StatusRequest, maintenance_server::Maintenance},
};
use quorate_coord_machine::Machine;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tonic::Status;

use super::rpc;
use crate::{
    context::{Context, Recency},
    doctor,
    expiry::Expiries,
    http::pages::Pages,
    metrics::names::GRPC_SECONDS,
};

/// Serves `/ui/api/status` from local state, so that it works without a quorum.
pub(super) async fn status(context: &Context, request: &Parts) -> Result<Value, Status> {
    let read = |machine: &Machine, author: &Author| {
        let user = machine.auth_enabled().then(|| author.user.clone());
        Ok((user, machine.message_bytes(), machine.compacted(), machine.alarms_of(AlarmType::None).alarms))
    };
    let caller = context.caller(&rpc(request, ()));
    let (user, message_bytes, compacted, alarms) =
        context.read_as(&caller, Recency::Diagnostic, read).await?;
    let (metadata, status, _) =
        Maintenance::status(context, rpc(request, StatusRequest {})).await?.into_parts();
    let alarms = alarms
        .iter()
        .map(|it| json!({ "member": it.member_id.to_string(), "name": it.alarm().as_str_name() }));
    let certificates = Expiries::read(&metadata)
        .into_iter()
        .map(|(purpose, expires)| json!({ "name": purpose.description(), "expires": expires }));
    let usage =
        |used: u64, quota: u64| json!({ "used": used, "quota": (quota != u64::MAX).then_some(quota) });
    Ok(json!({
        "version": env!("CARGO_PKG_VERSION"),
        "cluster": format!("{:016x}", context.cluster.id),
        "member": context.node.id().0.to_string(),
        "user": user,
        "leader": (status.leader != 0).then(|| status.leader.to_string()),
        "term": status.raft_term,
        "revision": status.header.map_or(0, |header| header.revision).to_string(),
        "compacted": compacted.to_string(),
        "keys": usage(status.db_size.unsigned_abs(), context.cluster.quota_bytes),
        "messages": usage(message_bytes, context.messaging.quota_bytes),
        "alarms": alarms.collect::<Vec<_>>(),
        "certificates": certificates.collect::<Vec<_>>(),
        "servicePrefix": &*context.service_prefix,
    }))
}

/// Serves `/ui/api/traffic`: the commit index, and the cumulative latency histogram of KV requests. The
/// histogram is `null` unless metrics are recorded, and so is its last, infinite bound.
pub(super) async fn traffic(pages: &Pages) -> Value {
    let name = format!("{}_bucket{{", GRPC_SECONDS.name);
    let buckets = metrics(pages).await.map(|text| doctor::buckets(&text, &name, "\"etcdserverpb.KV\""));
    let commit = pages.context.node.progress().borrow().commit.0;
    json!({ "commit": commit, "buckets": buckets })
}

/// Renders this node's metrics, if it records them.
pub(super) async fn metrics(pages: &Pages) -> Option<String> {
    let page = pages.metrics.clone()?;
    spawn_blocking(move || page.render()).await.ok()
}
