//! Answers the requests of peers.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::time::{Instant, timeout};

use super::{
    Settings,
    address::{Address, MAX_PEERS},
    admin,
    local_node::{CALLER_LIFETIME, Inner, LocalNode, Phase, Stage},
    protocol::{self, Caller, Join, Refusal, Request, RequestFrame, Response, Status, Welcome},
};
use crate::members::control::micros;

/// How long to wait for an answer from the caller's former address. The caller itself waits for [`protocol::QUICK`].
const HOLDER_TIMEOUT: Duration = Duration::from_millis(1200);

/// How long a read of the member list may take. Together with [`HOLDER_TIMEOUT`], it must fit in the caller's wait.
const READ_TIMEOUT: Duration = Duration::from_millis(600);

pub(super) async fn respond(local: &LocalNode, request: Bytes) -> Result<Response, Refusal> {
    let RequestFrame { request, version } = RequestFrame::decode(request).unwrap_or_default();
    match request {
        Some(_) if version < protocol::VERSION => Err(protocol::NEWER.into()),
        Some(Request::Probe(caller)) => Ok(Response::Status(answer_probe(local, &caller).await)),
        Some(Request::Confirm(token)) => answer_confirm(local, token).map(Response::Status),
        Some(Request::Join(join)) => answer_join(local, join).await.map(Response::Welcome),
        Some(Request::Admin(request)) => admin::respond(local, request).await,
        None => Err("it runs a release that does not know this request".into()),
    }
}

/// Answers the second round of a formation or a restore.
fn answer_confirm(local: &LocalNode, token: u64) -> Result<Status, Refusal> {
    let mut inner = local.lock();
    let status = status(&local.settings, &inner);
    if token == 0 || status.token != token {
        return Err("it is no longer the empty node that answered".into());
    }

    // This invalidates the answers that the node is collecting itself. See `LocalNode::act`.
    inner.confirmations += 1;
    Ok(status)
}

async fn answer_join(local: &LocalNode, join: Join) -> Result<Welcome, Refusal> {
    let Phase::Member(Some(sponsor)) = local.lock().phase.clone() else {
        return Err("it is not running as a member yet".into());
    };
    if local.lock().has_moved {
        // This node does not yet know all the addresses that the new member must avoid.
        return Err("it has yet to publish its new address".into());
    }

    let welcome = sponsor.admit(join).await?;
    let state = local.state();
    Ok(Welcome { origin: state.origin, avoided: state.avoided, timeline: state.timeline, ..welcome })
}

async fn answer_probe(local: &LocalNode, caller: &Caller) -> Status {
    // Note the caller before reading the status. If the caller then hears that this node does not serve yet,
    // `LocalNode::begin_unless_called` is sure to see that caller.
    note_caller(&mut local.lock(), caller);
    let mut status = status(&local.settings, &local.lock());

    status.wall_time = micros(local.environment.clock.wall());
    if let Some(confirmed) = local.witnessed_time(None) {
        status.confirmed_time = micros(confirmed.time);
        status.confirmed_lead = micros(confirmed.time - confirmed.earliest);
        status.confirmed_lag = micros(confirmed.latest - confirmed.time);
    }

    if caller.is_pending {
        add_raft_status(local, &mut status).await;
    }

    // An anonymous probe has no address.
    let Ok(address) = Address::parse(&caller.address) else { return status };
    status.knows_caller = local.contacts().contains(&address);

    let has_id_in_this_cluster = caller.cluster == status.cluster && caller.id != 0;
    if has_id_in_this_cluster {
        report_on_id(local, caller, address, &mut status).await;
    }
    status
}

/// Adds to `status` what this node knows about the caller's id: whether it was removed, or is in use elsewhere.
///
/// A node without a usable store does this too, because it may need the caller for a quorum.
async fn report_on_id(local: &LocalNode, caller: &Caller, address: Address, status: &mut Status) {
    let state = local.state();
    let record = state.member(caller.id);
    let is_new_address = record.is_none_or(|record| !address.belongs_to(record));
    let former_address = record.filter(|_| is_new_address).and_then(|record| Address::all_of(record).next());

    let phase = local.lock().phase.clone();
    if let Phase::Member(Some(sponsor)) = phase {
        status.is_caller_removed = sponsor.was_removed(caller.id, &address);
        status.is_caller_connected = is_new_address && sponsor.is_connected(caller.id);

        // A caller without a store joins if it hears of a leader, so it must not miss its removal. The view above may
        // be stale. Report a leader only if a linearizable read has checked it.
        let caller_would_join = !caller.expects_member && status.has_leader && !status.is_caller_removed;
        if caller_would_join {
            let read = sponsor.confirm_removal(caller.id, address);
            let is_removed = timeout(READ_TIMEOUT, read).await.ok().flatten();
            status.has_leader = is_removed.is_some();
            status.is_caller_removed = is_removed == Some(true);
        }
    }

    // The caller has this node's own id. It may be this very node, through an alias in the peer list.
    if caller.id == state.id {
        if caller.address != status.address {
            status.holder = status.address.clone();
        }
        return;
    }

    // If the id still answers at its former address, the caller is a copy (decision 42).
    if let Some(former) = former_address
        && local.may_contact(caller.id, &former)
    {
        let is_held = is_held_at(local, &former, caller).await;
        if is_held {
            status.holder = former.to_string();
        }
    }
}

async fn add_raft_status(local: &LocalNode, status: &mut Status) {
    let Phase::Member(Some(sponsor)) = local.lock().phase.clone() else { return };
    let Ok(Some(raft)) = timeout(READ_TIMEOUT, sponsor.raft_status()).await else { return };

    status.voters = raft.membership.voters().iter().map(|id| id.0).collect();
    status.last_term = raft.last.term.0;
    status.last_index = raft.last.index.0;
}

/// Remembers a member of another cluster that expects one of its own here.
fn note_caller(inner: &mut Inner, caller: &Caller) {
    inner.callers.retain(|_, at| at.elapsed() < CALLER_LIFETIME);

    let is_foreign = caller.expects_member && caller.cluster != inner.state.cluster;
    if is_foreign
        && inner.callers.len() < MAX_PEERS
        && let Ok(address) = Address::parse(&caller.address)
    {
        inner.callers.insert(address, Instant::now());
    }
}

/// Returns whether a node other than the caller answers at `address` with the caller's id.
async fn is_held_at(local: &LocalNode, address: &Address, caller: &Caller) -> bool {
    let Some(network) = local.environment.network.as_deref() else { return false };
    let probe = protocol::ask(network, address, Request::Probe(Caller::default()));
    let Ok(Ok(found)) = timeout(HOLDER_TIMEOUT, probe).await else { return false };

    let has_same_id = found.cluster == caller.cluster && found.id.max(found.stored_id) == caller.id;
    has_same_id && found.address != caller.address
}

/// Returns the part of a status that does not depend on the caller or the time.
fn status(settings: &Settings, inner: &Inner) -> Status {
    let state = &inner.state;
    let status = Status {
        address: settings.address(),
        cluster: state.cluster,
        stored_id: state.id,
        ..Status::default()
    };

    match &inner.phase {
        Phase::Opening => Status { is_opening: true, ..status },
        Phase::Searching if state.is_empty() => {
            let may_form = !settings.join_only && inner.restores == 0 && inner.obstacle.is_none();
            let peers = if may_form { settings.peer_list() } else { Vec::new() };
            Status { token: state.token, peers, restores: inner.restores, ..status }
        }
        Phase::Searching => status,
        Phase::Busy(attempt) => Status { attempt: *attempt, ..status },
        Phase::Member(sponsor) => Status {
            id: state.id,
            founders: state.founders.clone(),
            members: state.members.clone(),
            has_leader: sponsor.as_ref().is_some_and(|sponsor| sponsor.has_leader()),
            timeline: (inner.stage == Stage::Begun).then(|| state.timeline()),
            origin: state.origin,
            is_pending: matches!(inner.stage, Stage::Pending | Stage::Beginning),
            is_beginning: inner.stage == Stage::Beginning,
            commit: sponsor.as_ref().map_or(0, |sponsor| sponsor.commit()),
            ..status
        },
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_runtime_tokio::BoxFuture;

    use super::{
        super::{local_node::Sponsor, system},
        *,
    };

    /// A member whose sample of the member list predates the caller's removal.
    struct StaleSample {
        /// The result of a linearizable read, and how long the read takes.
        read: (Option<bool>, Duration),
    }

    impl Sponsor for StaleSample {
        fn has_leader(&self) -> bool {
            true
        }

        fn is_sole_voter(&self) -> bool {
            false
        }

        fn commit(&self) -> u64 {
            1
        }

        fn raft_status(&self) -> BoxFuture<Option<quorate_core::Status>> {
            Box::pin(async { None })
        }

        fn is_connected(&self, _: u64) -> bool {
            false
        }

        fn was_removed(&self, _: u64, _: &Address) -> bool {
            false
        }

        fn confirm_removal(&self, _: u64, _: Address) -> BoxFuture<Option<bool>> {
            let (removal, delay) = self.read;
            Box::pin(async move {
                tokio::time::sleep(delay).await;
                removal
            })
        }

        fn admit(self: Arc<Self>, _: Join) -> BoxFuture<Result<Welcome, Refusal>> {
            unreachable!("the test sends only probes")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn probe_reports_a_leader_only_after_a_removal_check() {
        let dir = tempfile::tempdir().unwrap();
        let environment = system::environment(
            dir.path().into(),
            crate::env::state_dir::Contents::Nothing,
            None,
            None,
            None,
        )
        .await
        .unwrap();
        let local = LocalNode::load(Settings::for_test("a:1", "a:1,b:1"), environment).await.unwrap();
        local.update(|state| (state.cluster, state.id) = (7, 1)).await.unwrap();
        let caller = Caller { address: "b:1".into(), cluster: 7, id: 2, ..Caller::default() };

        for (read, has_leader, is_removed) in [
            ((Some(true), Duration::ZERO), true, true),
            ((Some(false), Duration::ZERO), true, false),
            ((None, Duration::ZERO), false, false),
            ((Some(false), READ_TIMEOUT * 2), false, false),
        ] {
            local.set_phase(Phase::Member(Some(Arc::new(StaleSample { read }))));
            let status = answer_probe(&local, &caller).await;
            assert_eq!((status.has_leader, status.is_caller_removed), (has_leader, is_removed), "{read:?}");
        }
    }
}
