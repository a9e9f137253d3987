//! Maps each request of etcd's API to its gRPC method, and defines which requests are safe to retry.

use std::{any::Any, future::Future};

use futures_core::future::BoxFuture;
use quorate_coord_api::pb::{
    etcdserverpb::{
        AlarmRequest, AlarmResponse, AuthDisableRequest, AuthDisableResponse, AuthEnableRequest,
        AuthEnableResponse, AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest,
        AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
        AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
        AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
        AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
        AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest,
        AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserListRequest,
        AuthUserListResponse, AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, AuthenticateRequest,
        AuthenticateResponse, CompactionRequest, CompactionResponse, DefragmentRequest, DefragmentResponse,
        DeleteRangeRequest, DeleteRangeResponse, DowngradeRequest, DowngradeResponse, HashKvRequest,
        HashKvResponse, HashRequest, HashResponse, LeaseGrantRequest, LeaseGrantResponse,
        LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse,
        LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
        MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
        MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest,
        MemberUpdateResponse, MoveLeaderRequest, MoveLeaderResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, RequestOp, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
        TxnRequest, TxnResponse, alarm_request::AlarmAction, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient, request_op,
    },
    messaging::{ExecuteRequest, ExecuteResponse},
};
use tonic::{Request, Response, Status, Streaming, metadata::AsciiMetadataValue, transport::Channel};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::{node::Lane, unary};

/// A request that [`Client::run`](super::Client::run) can send.
///
/// It is implemented for the gRPC health check and for every call in etcd's API except Watch, which is
/// [`Client::watch`](super::Client::watch).
#[doc(alias = "rpc")]
pub trait Call: Clone + Send + Sync + 'static {
    /// The response type.
    type Answer: Send + 'static;

    #[doc(hidden)]
    const LANE: Lane = Lane::Ordinary;

    /// Returns whether the request is safe to retry when the outcome of an earlier attempt is unknown.
    #[doc(alias = "idempotent")]
    fn only_reads(&self) -> bool;

    /// Sends the request once, without retries.
    #[doc(hidden)]
    fn send(
        channel: Channel,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send;
}

/// The [`Call::Answer`] of an [`AnyCall`].
pub(super) type AnyAnswer = Box<dyn Any + Send>;

/// A [`Call`] of any type, so that the retries are compiled once.
pub(super) trait AnyCall: Sync {
    fn lane(&self) -> Lane;

    fn send_once(
        &self,
        channel: Channel,
        token: Option<&AsciiMetadataValue>,
    ) -> BoxFuture<'static, Result<AnyAnswer, Status>>;
}

impl<R: Call> AnyCall for R {
    fn lane(&self) -> Lane {
        R::LANE
    }

    fn send_once(
        &self,
        channel: Channel,
        token: Option<&AsciiMetadataValue>,
    ) -> BoxFuture<'static, Result<AnyAnswer, Status>> {
        let mut request = Request::new(self.clone());
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.clone());
        }
        Box::pin(async { Ok(Box::new(R::send(channel, request).await?.into_inner()) as AnyAnswer) })
    }
}

/// Returns the answer that a call of type `R` has given.
pub(super) fn answer_of<R: Call>(answer: AnyAnswer) -> R::Answer {
    *answer.downcast().unwrap_or_else(|_| unreachable!("`send_once` has boxed this type"))
}

macro_rules! calls {
    ($($service:literal { $($method:ident($request:ident) -> $answer:ty: $only_reads:expr,)* })*) => {$($(
        impl Call for $request {
            type Answer = $answer;

            fn only_reads(&self) -> bool {
                let only_reads: fn(&Self) -> bool = $only_reads;
                only_reads(self)
            }

            async fn send(channel: Channel, request: Request<Self>) -> Result<Response<Self::Answer>, Status> {
                unary::call(channel, concat!("/", $service, "/", stringify!($method)), request).await
            }
        }
    )*)*};
}

calls! {
    "etcdserverpb.KV" {
        Range(RangeRequest) -> RangeResponse: |_| true,
        Put(PutRequest) -> PutResponse: |_| false,
        DeleteRange(DeleteRangeRequest) -> DeleteRangeResponse: |_| false,
        Txn(TxnRequest) -> TxnResponse: only_ranges,
        Compact(CompactionRequest) -> CompactionResponse: |_| false,
    }
    "etcdserverpb.Lease" {
        LeaseGrant(LeaseGrantRequest) -> LeaseGrantResponse: |_| false,
        LeaseRevoke(LeaseRevokeRequest) -> LeaseRevokeResponse: |_| false,
        LeaseTimeToLive(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse: |_| true,
        LeaseLeases(LeaseLeasesRequest) -> LeaseLeasesResponse: |_| true,
    }
    "etcdserverpb.Cluster" {
        MemberAdd(MemberAddRequest) -> MemberAddResponse: |_| false,
        MemberRemove(MemberRemoveRequest) -> MemberRemoveResponse: |_| false,
        MemberUpdate(MemberUpdateRequest) -> MemberUpdateResponse: |_| false,
        MemberList(MemberListRequest) -> MemberListResponse: |_| true,
        MemberPromote(MemberPromoteRequest) -> MemberPromoteResponse: |_| false,
    }
    "etcdserverpb.Maintenance" {
        Alarm(AlarmRequest) -> AlarmResponse: |alarm| alarm.action() == AlarmAction::Get,
        Status(StatusRequest) -> StatusResponse: |_| true,
        // Changes no key, but blocks an etcd node: a second one must not start while the first may be
        // running.
        Defragment(DefragmentRequest) -> DefragmentResponse: |_| false,
        Hash(HashRequest) -> HashResponse: |_| true,
        HashKV(HashKvRequest) -> HashKvResponse: |_| true,
        MoveLeader(MoveLeaderRequest) -> MoveLeaderResponse: |_| false,
        Downgrade(DowngradeRequest) -> DowngradeResponse: |_| false,
    }
    "etcdserverpb.Auth" {
        AuthEnable(AuthEnableRequest) -> AuthEnableResponse: |_| false,
        AuthDisable(AuthDisableRequest) -> AuthDisableResponse: |_| false,
        AuthStatus(AuthStatusRequest) -> AuthStatusResponse: |_| true,
        Authenticate(AuthenticateRequest) -> AuthenticateResponse: |_| true,
        UserAdd(AuthUserAddRequest) -> AuthUserAddResponse: |_| false,
        UserGet(AuthUserGetRequest) -> AuthUserGetResponse: |_| true,
        UserList(AuthUserListRequest) -> AuthUserListResponse: |_| true,
        UserDelete(AuthUserDeleteRequest) -> AuthUserDeleteResponse: |_| false,
        UserChangePassword(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse: |_| false,
        UserGrantRole(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse: |_| false,
        UserRevokeRole(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse: |_| false,
        RoleAdd(AuthRoleAddRequest) -> AuthRoleAddResponse: |_| false,
        RoleGet(AuthRoleGetRequest) -> AuthRoleGetResponse: |_| true,
        RoleList(AuthRoleListRequest) -> AuthRoleListResponse: |_| true,
        RoleDelete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse: |_| false,
        RoleGrantPermission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse: |_| false,
        RoleRevokePermission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse: |_| false,
    }
    "quorate.messaging.v1.Messaging" {
        Execute(ExecuteRequest) -> ExecuteResponse: |_| false,
    }
    "grpc.health.v1.Health" {
        Check(HealthCheckRequest) -> HealthCheckResponse: |_| true,
    }
}

impl Call for SnapshotRequest {
    type Answer = Streaming<SnapshotResponse>;

    fn only_reads(&self) -> bool {
        true
    }

    async fn send(channel: Channel, request: Request<Self>) -> Result<Response<Self::Answer>, Status> {
        MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX).snapshot(request).await
    }
}

/// Renews a lease once, on its own stream.
impl Call for LeaseKeepAliveRequest {
    type Answer = LeaseKeepAliveResponse;

    const LANE: Lane = Lane::Urgent;

    /// Renewing twice is harmless.
    fn only_reads(&self) -> bool {
        true
    }

    async fn send(channel: Channel, request: Request<Self>) -> Result<Response<Self::Answer>, Status> {
        let (metadata, extensions, renewal) = request.into_parts();
        let request = Request::from_parts(metadata, extensions, tokio_stream::once(renewal));
        let (metadata, mut answers, extensions) =
            LeaseClient::new(channel).lease_keep_alive(request).await?.into_parts();
        let ended = || Status::unavailable("no response to the lease renewal");
        let answer = answers.message().await?.ok_or_else(ended)?;
        Ok(Response::from_parts(metadata, answer, extensions))
    }
}

fn only_ranges(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|RequestOp { request }| match request {
        Some(request_op::Request::RequestRange(_)) | None => true,
        Some(request_op::Request::RequestTxn(txn)) => only_ranges(txn),
        Some(request_op::Request::RequestPut(_) | request_op::Request::RequestDeleteRange(_)) => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_that_writes_anywhere_is_a_write() {
        let of = |request| RequestOp { request: Some(request) };
        let range = || of(request_op::Request::RequestRange(RangeRequest::default()));
        let reads = TxnRequest { success: vec![range()], failure: vec![range()], compare: vec![] };
        assert!(reads.only_reads());
        let put = of(request_op::Request::RequestPut(PutRequest::default()));
        let writes = TxnRequest { failure: vec![range(), put], ..TxnRequest::default() };
        assert!(!writes.only_reads());
        let within = |txn: &TxnRequest| of(request_op::Request::RequestTxn(txn.clone()));
        assert!(TxnRequest { success: vec![within(&reads)], ..TxnRequest::default() }.only_reads());
        assert!(!TxnRequest { success: vec![within(&writes)], ..TxnRequest::default() }.only_reads());
    }
}
