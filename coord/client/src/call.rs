//! Maps each request of etcd's API to its gRPC method, and defines which requests are safe to retry.

use std::future::Future;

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
        TxnRequest, TxnResponse, alarm_request::AlarmAction, auth_client::AuthClient,
        cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient, request_op,
    },
    messaging::{ExecuteRequest, ExecuteResponse, messaging_client::MessagingClient},
};
use tonic::{Request, Response, Status, Streaming, transport::Channel};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_client::HealthClient};

use super::node::Lane;

/// A request that [`Client::run`](super::Client::run) can send.
///
/// It is implemented for the gRPC health check and for every call in etcd's API except Watch, which is
/// [`Client::watch`](super::Client::watch).
#[doc(alias = "rpc")]
pub trait Call: Clone + Send + Sync + 'static {
    /// The response type.
    type Answer: Send;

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

macro_rules! calls {
    ($($client:ident { $($method:ident($request:ident) -> $answer:ty: $only_reads:expr,)* })*) => {$($(
        impl Call for $request {
            type Answer = $answer;

            fn only_reads(&self) -> bool {
                let only_reads: fn(&Self) -> bool = $only_reads;
                only_reads(self)
            }

            async fn send(channel: Channel, request: Request<Self>) -> Result<Response<Self::Answer>, Status> {
                // The request determines the response size, so do not limit it.
                $client::new(channel).max_decoding_message_size(usize::MAX).$method(request).await
            }
        }
    )*)*};
}

calls! {
    KvClient {
        range(RangeRequest) -> RangeResponse: |_| true,
        put(PutRequest) -> PutResponse: |_| false,
        delete_range(DeleteRangeRequest) -> DeleteRangeResponse: |_| false,
        txn(TxnRequest) -> TxnResponse: only_ranges,
        compact(CompactionRequest) -> CompactionResponse: |_| false,
    }
    LeaseClient {
        lease_grant(LeaseGrantRequest) -> LeaseGrantResponse: |_| false,
        lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse: |_| false,
        lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse: |_| true,
        lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse: |_| true,
    }
    ClusterClient {
        member_add(MemberAddRequest) -> MemberAddResponse: |_| false,
        member_remove(MemberRemoveRequest) -> MemberRemoveResponse: |_| false,
        member_update(MemberUpdateRequest) -> MemberUpdateResponse: |_| false,
        member_list(MemberListRequest) -> MemberListResponse: |_| true,
        member_promote(MemberPromoteRequest) -> MemberPromoteResponse: |_| false,
    }
    MaintenanceClient {
        alarm(AlarmRequest) -> AlarmResponse: |alarm| alarm.action() == AlarmAction::Get,
        status(StatusRequest) -> StatusResponse: |_| true,
        // Changes no key, but blocks an etcd node: a second one must not start while the first may be
        // running.
        defragment(DefragmentRequest) -> DefragmentResponse: |_| false,
        hash(HashRequest) -> HashResponse: |_| true,
        hash_kv(HashKvRequest) -> HashKvResponse: |_| true,
        snapshot(SnapshotRequest) -> Streaming<SnapshotResponse>: |_| true,
        move_leader(MoveLeaderRequest) -> MoveLeaderResponse: |_| false,
        downgrade(DowngradeRequest) -> DowngradeResponse: |_| false,
    }
    AuthClient {
        auth_enable(AuthEnableRequest) -> AuthEnableResponse: |_| false,
        auth_disable(AuthDisableRequest) -> AuthDisableResponse: |_| false,
        auth_status(AuthStatusRequest) -> AuthStatusResponse: |_| true,
        authenticate(AuthenticateRequest) -> AuthenticateResponse: |_| true,
        user_add(AuthUserAddRequest) -> AuthUserAddResponse: |_| false,
        user_get(AuthUserGetRequest) -> AuthUserGetResponse: |_| true,
        user_list(AuthUserListRequest) -> AuthUserListResponse: |_| true,
        user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse: |_| false,
        user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse: |_| false,
        user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse: |_| false,
        user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse: |_| false,
        role_add(AuthRoleAddRequest) -> AuthRoleAddResponse: |_| false,
        role_get(AuthRoleGetRequest) -> AuthRoleGetResponse: |_| true,
        role_list(AuthRoleListRequest) -> AuthRoleListResponse: |_| true,
        role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse: |_| false,
        role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse: |_| false,
        role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse: |_| false,
    }
    MessagingClient {
        execute(ExecuteRequest) -> ExecuteResponse: |_| false,
    }
    HealthClient {
        check(HealthCheckRequest) -> HealthCheckResponse: |_| true,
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
