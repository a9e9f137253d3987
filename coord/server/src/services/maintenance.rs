//! The maintenance service: alarms, status, defragmentation, hashes, snapshots and leadership transfer.

use quorate_coord_api::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
    alarm_request::AlarmAction, downgrade_request::DowngradeAction, maintenance_server::Maintenance,
};
use quorate_coord_machine::{Command, Machine, Response as Applied};
use quorate_core::{NodeId, RoleKind};
use quorate_runtime_tokio::{ControlError, FreezeError, GroupError};
use quorate_storage_redb::{ArchiveHeader, Identity};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, async_trait};
use tracing::{info, warn};

use super::snapshot;
use crate::{
    ETCD_API_VERSION,
    context::Context,
    doctor::{Diagnosis, write_release},
    status::{NO_LEADER, mismatch, of_read, of_stall, stopped},
};

#[async_trait]
impl Maintenance for Context {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let caller = self.caller(&request);
        self.require_user(&request).await?;
        let request = request.into_inner();
        let mut response = if request.action() == AlarmAction::Get {
            // A read needs no log entry.
            self.read(false, move |machine| Ok(machine.alarms_of(request.alarm()))).await?
        } else {
            let Applied::Alarm(response) = self.propose_as(&caller, Command::Alarm(request)).await? else {
                return Err(mismatch());
            };
            response
        };
        response.header = self.fill(response.header);
        Ok(Response::new(response))
    }

    /// Reports on this node, and works without a leader.
    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        // A node that has just started knows no users yet. It still reports its progress, which is the
        // purpose of this call.
        if self.is_current() {
            self.require_user(&request).await?;
        }

        let id = self.node.id();
        let read = move |machine: &Machine| {
            (machine.revision(), machine.bytes(), machine.alarms_of(AlarmType::None).alarms)
        };
        let (revision, bytes, alarms) = self.read_local(read).await?;
        let node = self.node.status().await.map_err(|_| stopped())?;
        let raft = &node.raft;
        // `etcdctl endpoint status` of etcd 3.6 divides by the size.
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX).max(1);
        let no_leader = raft.leader.is_none().then(|| NO_LEADER.to_owned());
        let stalled = self.node.stalled().borrow().map(of_stall);
        let mut response = Response::new(StatusResponse {
            header: Some(self.header(revision)),
            version: ETCD_API_VERSION.to_owned(),
            db_size: bytes,
            leader: raft.leader.map_or(0, |leader| leader.0),
            raft_index: raft.commit.0,
            raft_term: raft.term.0,
            raft_applied_index: raft.applied.0,
            errors: no_leader.into_iter().chain(stalled).chain(alarms.iter().map(text)).collect(),
            db_size_in_use: bytes,
            is_learner: !raft.membership.is_voter(id),
            db_size_quota: i64::try_from(self.cluster.quota_bytes).unwrap_or(0),
        });
        write_release(response.metadata_mut());
        self.expiries.write(response.metadata_mut());
        if let Some(ping_timeout) = Diagnosis::requested(request.metadata()) {
            let is_root = self.is_current() && self.require_root_locally(&request).await.is_ok();
            Diagnosis::of(self, is_root, ping_timeout).await.write(response.metadata_mut());
        }
        Ok(response)
    }

    /// Shrinks the store file, which never shrinks by itself. The quota is unaffected, because compaction
    /// already frees memory. This node's writes wait meanwhile; if it is the leader and takes too long,
    /// another node is elected.
    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        self.require_root_locally(&request).await?;
        match self.node.reclaim().await {
            Ok(Some(done)) => {
                info!(node = %self.node.id(), before = done.before, after = done.after, "defragmented the store file");
            }
            Ok(None) => {}
            Err(GroupError::Closed) => return Err(stopped()),
            Err(error) => {
                warn!(node = %self.node.id(), %error, "failed to defragment the store file");
                return Err(Status::failed_precondition(format!("quorate: {error}")));
            }
        }
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        self.require_root_locally(&request).await?;
        let (revision, digest) = self.scan(|machine| Ok((machine.revision(), machine.digest()))).await?;
        // Any 32 bits of the digest will do.
        let hash = (digest & u64::from(u32::MAX)) as u32;
        Ok(Response::new(HashResponse { header: Some(self.header(revision)), hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        self.require_root_locally(&request).await?;
        let upto = request.into_inner().revision;
        let (revision, compacted, (hash, hashed)) = self
            .scan(move |machine| Ok((machine.revision(), machine.compacted(), machine.hash_kv(upto)?)))
            .await?;
        Ok(Response::new(HashKvResponse {
            header: Some(self.header(revision)),
            hash,
            compact_revision: compacted,
            hash_revision: hashed,
        }))
    }

    type SnapshotStream = ReceiverStream<Result<SnapshotResponse, Status>>;

    /// Streams a linearizable snapshot. Any node can serve it.
    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.require_root(&request).await?;
        let padded = snapshot::needs_padding(request.metadata());
        let permit = self.snapshots.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted("etcdserver: too many requests: this node sends snapshots already")
        })?;
        let (snapshot, frozen) = self.node.freeze().await.map_err(|error| match error {
            FreezeError::Read(error) => of_read(&error),
            FreezeError::Unsupported => Status::internal(format!("quorate: {error}")),
        })?;
        let approved = self.node.approve_backup(snapshot.last.index).await;
        approved.map_err(|why| Status::data_loss(format!("quorate: {why}")))?;

        let identity = Identity { cluster: self.cluster.id.into(), node: self.node.id() };
        let archive = ArchiveHeader { identity, group: self.node.group(), snapshot };
        Ok(Response::new(snapshot::send(frozen, archive, self.header(0), padded, permit)))
    }

    /// As in etcd, only the leader serves this call, and the client must find it.
    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        self.require_root(&request).await?;
        let to = NodeId(request.into_inner().target_id);
        let not_leader = || Status::failed_precondition("etcdserver: not leader");
        if self.node.leadership().borrow().role != RoleKind::Leader {
            return Err(not_leader());
        }
        if to != self.node.id() {
            self.node.transfer_leadership(Some(to)).await.map_err(|error| match error {
                ControlError::NotLeader { .. } => not_leader(),
                ControlError::NoSuchVoter => Status::failed_precondition("etcdserver: bad leader transferee"),
                ControlError::Stopped(_) => stopped(),
                error => {
                    warn!(node = %self.node.id(), %to, %error, "leadership transfer failed");
                    Status::new(Code::Unknown, "etcdserver: request timed out, leader transfer took too long")
                }
            })?;
        }
        Ok(Response::new(MoveLeaderResponse { header: Some(self.header(0)) }))
    }

    /// The cluster version cannot be lowered, so no target is valid and no downgrade is ever in progress.
    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        self.require_root_locally(&request).await?;
        let request = request.into_inner();
        match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Cancel) => {
                Err(Status::failed_precondition("etcdserver: no inflight downgrade job"))
            }
            Ok(DowngradeAction::Validate | DowngradeAction::Enable) if is_version(&request.version) => {
                Err(Status::invalid_argument("etcdserver: invalid downgrade target version"))
            }
            Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
                Err(Status::invalid_argument("etcdserver: wrong downgrade target version format"))
            }
            Err(_) => Err(Status::unknown("etcdserver: unknown method")),
        }
    }
}

/// Accepts forms such as `3.4` and `3.4.0`.
fn is_version(text: &str) -> bool {
    let parts: Vec<&str> = text.split('.').collect();
    (2..=3).contains(&parts.len()) && parts.iter().all(|part| part.parse::<u32>().is_ok())
}

/// Formats an alarm as etcd does, including the trailing space.
fn text(raised: &AlarmMember) -> String {
    let member = match raised.member_id {
        0 => String::new(),
        id => format!("memberID:{id} "),
    };
    let alarm = match raised.alarm() {
        AlarmType::None => "",
        AlarmType::Nospace => "alarm:NOSPACE ",
        AlarmType::Corrupt => "alarm:CORRUPT ",
    };
    member + alarm
}
