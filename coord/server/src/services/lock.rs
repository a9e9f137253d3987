//! The lock service.

use bytes::Bytes;
use quorate_coord_api::pb::{
    etcdserverpb::DeleteRangeRequest,
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server::Lock},
};
use quorate_coord_machine::{Command, Response as Applied};
use tonic::{Request, Response, Status, async_trait};

use super::wait_queue::prefix;
use crate::{
    context::Context,
    status::{mismatch, of_request},
};

/// etcd's error message.
const EXPIRED: &str = "mutex: session is expired";

#[async_trait]
impl Lock for Context {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let caller = self.caller(&request);
        let LockRequest { name, lease } = request.into_inner();
        let prefix = prefix(&name);
        let mut waiter = self.enqueue(&caller, &prefix, lease, Bytes::new()).await?;
        let header =
            self.wait_until_first(&prefix, &mut waiter).await?.ok_or_else(|| Status::unknown(EXPIRED))?;
        Ok(Response::new(LockResponse { header: Some(header), key: waiter.key.clone() }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let caller = self.caller(&request);
        let delete = DeleteRangeRequest { key: request.into_inner().key, ..DeleteRangeRequest::default() };
        self.limits.of_requests().check_delete_range(&delete).map_err(|error| of_request(&error))?;
        let Applied::DeleteRange(response) = self.propose_as(&caller, Command::DeleteRange(delete)).await?
        else {
            return Err(mismatch());
        };
        Ok(Response::new(UnlockResponse { header: self.fill(response.header) }))
    }
}
