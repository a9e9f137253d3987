//! What an administrator does meanwhile, and the checks of the replicas at the end.

use std::sync::Arc;

use futures_util::FutureExt as _;
use quorate_coord::machine::Machine;
use quorate_coord_client::{
    Client, Compact, Delete, Get, Result,
    pb::etcdserverpb::{
        AlarmRequest, AlarmType, HashKvRequest, LeaseLeasesRequest, MemberListRequest, SnapshotRequest,
        StatusRequest, alarm_request::AlarmAction,
    },
};

use quorate_core::Frozen as _;

use super::{leases::LATENESS, users::Users};
use crate::{real::env::sleep, rng::Rng};

const ALARMS: &str = "alarms disarmed";

/// The longest TTL of any client, in µs.
const LONGEST_TTL: u64 = 10_000_000;

pub(super) async fn run(users: Arc<Users>) {
    let administer = |users: Arc<Users>| async move {
        let (client, mut rng) = (users.client(), users.rng());
        while users.pause(&mut rng).await && users.pause(&mut rng).await {
            users.allow("administer", act(&users, &client, &mut rng).await);
        }
    };
    let clients = [administer(users.clone()).boxed(), compact_often(users.clone()).boxed()];
    users.together("the administrator's calls", clients).await;
}

/// In some runs, compacts so often that a follower applies a change and its compaction together.
async fn compact_often(users: Arc<Users>) {
    let (client, mut rng) = (users.client(), users.rng());
    let is_active = rng.chance(0.25);
    while is_active && users.run.during_faults(rng.below(300_000)).await {
        users.allow("compact", compact(&users, &client, 0).await);
    }
}

async fn act(users: &Users, client: &Client, rng: &mut Rng) -> Result<()> {
    match rng.below(6) {
        0 => compact(users, client, rng.below(20) as i64).await,
        1 => disarm(users, client).await.map(drop),
        2 => client.run(StatusRequest {}).await.map(drop),
        3 => client.run(MemberListRequest { linearizable: rng.chance(0.5) }).await.map(drop),
        4 => client.run(HashKvRequest { revision: 0 }).await.map(drop),
        _ => {
            let mut snapshot = client.run(SnapshotRequest {}).await?;
            while let Ok(Some(_)) = snapshot.message().await {}
            Ok(())
        }
    }
}

async fn compact(users: &Users, client: &Client, kept: i64) -> Result<()> {
    let revision = (client.run(Get::key("none")).await?.revision() - kept).max(1);
    users.will_compact(revision);
    client.run(Compact { revision, physical: kept % 2 == 0 }).await.map(drop)
}

/// Makes room and disarms the alarms. Returns whether there were any.
async fn disarm(users: &Users, client: &Client) -> Result<bool> {
    let alarms = client.run(AlarmRequest::default()).await?.alarms;
    for alarm in &alarms {
        let is_due = alarm.alarm() == AlarmType::Nospace && users.settings.is_cramped();
        users.require("alarm", is_due, || format!("the cluster has raised {alarm:?}"));
        client.run(Delete::prefix("secret/")).await?;
        compact(users, client, 0)
            .await
            .or_else(|error| if error.nothing_done() { Ok(()) } else { Err(error) })?;
        let action = AlarmAction::Deactivate.into();
        client.run(AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm }).await?;
        users.run.add_named(ALARMS, 1);
    }
    Ok(!alarms.is_empty())
}

/// Keeps disarming alarms in the background, so that the clients can finish.
pub(super) async fn make_room(users: &Arc<Users>) {
    let client = users.client();
    users.insist("disarm", || disarm(users, &client)).await;
    let users = users.clone();
    users.run.clone().spawn(async move {
        while users.settings.is_cramped() {
            sleep(1_000_000).await;
            users.allow("disarm", disarm(&users, &client).await);
        }
    });
}

/// Checks that all leases end, and that the replicas are equal.
pub(super) async fn check_replicas(users: &Users) {
    let (client, deadline) = (users.client(), users.run.now() + LONGEST_TTL + LATENESS);
    while !users.insist("leases", || client.run(LeaseLeasesRequest {})).await.leases.is_empty() {
        users.require("lease", users.run.now() < deadline, || "a lease outlives all clients".into());
        sleep(500_000).await;
    }
    users.insist("disarm", || disarm(users, &client)).await;
    let mut states = Vec::new();
    for node in users.nodes() {
        let divergences = node.divergences().borrow().clone();
        users.require("S6", divergences.is_empty(), || format!("{} reports {divergences:?}", node.id()));
        let machine = loop {
            match node.read(Machine::clone).await {
                Ok(machine) => break machine,
                Err(_) => sleep(200_000).await,
            }
        };

        let mut snapshot = Vec::new();
        let copy =
            machine.write(&mut snapshot).ok().and_then(|()| Machine::read_snapshot(&mut &snapshot[..]).ok());
        users.require("P1", copy.as_ref() == Some(&machine), || {
            format!("a snapshot would change {}", node.id())
        });
        states.push(machine.range(&Get::all()).map(|all| all.kvs));
    }
    users
        .require("S6", states.iter().all(|state| *state == states[0]), || "the replicas' keys differ".into());
}
