//! The auth service: logins, users, roles and permissions.

use prost::Message as _;
use quorate_coord_api::pb::{
    command::{AuthChange, AuthEnable, Author, Secret, UserAdd, UserPassword, auth_change::Change},
    etcdserverpb::{
        AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
        AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest,
        AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse,
        AuthRoleListRequest, AuthRoleListResponse, AuthRoleRevokePermissionRequest,
        AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse, AuthUserAddRequest,
        AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
        AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse,
        AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse,
        AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse,
        ResponseHeader, auth_server::Auth,
    },
};
use quorate_coord_machine::{AuthError, Command, KvError, Machine};
use tonic::{Request, Response, Status, async_trait};
use tracing::debug;

use crate::{
    auth::{Claim, Signer, caller::Caller},
    context::Context,
    status::of_request,
};

/// The length of the token signing key, equal to the length of a signature.
const KEY_BYTES: usize = 32;

/// Request metadata that marks a login of the console.
const CONSOLE: &str = "quorate-console";

/// Returns the change that enables authentication, with a new key for tokens.
pub(crate) fn enable() -> Result<Change, Status> {
    let token_key = Some(Secret { bytes: crate::random::bytes::<KEY_BYTES>()?.to_vec().into() });
    Ok(Change::Enable(AuthEnable { token_key }))
}

/// Refuses a hash in place of a password. Ignoring it would leave the user with an empty password, or none.
fn refuse_hash(hashed_password: &str) -> Result<(), Status> {
    if hashed_password.is_empty() {
        return Ok(());
    }
    Err(Status::invalid_argument("quorate: `hashedPassword` is not supported: send the password itself"))
}

#[async_trait]
impl Auth for Context {
    async fn auth_enable(
        &self,
        request: Request<AuthEnableRequest>,
    ) -> Result<Response<AuthEnableResponse>, Status> {
        let header = self.change(&self.caller(&request), enable()?).await?;
        Ok(Response::new(AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        let caller = self.caller(&request);
        let header = self.change(&caller, Change::Disable(request.into_inner())).await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        request: Request<AuthStatusRequest>,
    ) -> Result<Response<AuthStatusResponse>, Status> {
        let read = |machine: &Machine, author: &Author| {
            machine.is_root(author)?;
            Ok((machine.auth_enabled(), machine.auth_revision()))
        };
        let (header, (enabled, auth_revision)) = self.query(&request, read).await?;
        Ok(Response::new(AuthStatusResponse { header, enabled, auth_revision }))
    }

    /// Served locally from a linearizable read. A login writes nothing to the log.
    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let is_console = request.metadata().contains_key(CONSOLE);
        let AuthenticateRequest { name, password } = request.into_inner();
        let (user, cluster) = (name.clone(), self.cluster.id);
        let read = move |machine: &Machine| {
            if !machine.auth_enabled() {
                return Err(AuthError::AuthNotEnabled.into());
            }
            let hash = machine.password_of(&user).cloned();
            let signer = Signer::of(machine, cluster, &user);
            // A logout must not disturb the programs that run as the same user.
            let max_logouts = if is_console { machine.logouts_of(&user) } else { u64::MAX };
            Ok((machine.revision(), hash, signer, machine.auth_revision(), max_logouts))
        };
        let (revision, hash, signer, auth_revision, max_logouts) = self.read(false, read).await?;

        let is_right = self.authenticator.passwords.verify(password, hash).await?;
        let Some(signer) = signer.filter(|_| is_right) else {
            debug!(user = name, "authentication failed: unknown user, wrong password or no password set");
            return Err(of_request(&AuthError::AuthFailed.into()));
        };
        // If the password has changed since the read, the token predates the change and is invalid.
        let token = Claim::new(name, auth_revision, max_logouts).sign(&signer);
        Ok(Response::new(AuthenticateResponse { header: Some(self.header(revision)), token }))
    }

    async fn user_add(
        &self,
        request: Request<AuthUserAddRequest>,
    ) -> Result<Response<AuthUserAddResponse>, Status> {
        let caller = self.caller(&request);
        let AuthUserAddRequest { name, password, options, hashed_password } = request.into_inner();
        refuse_hash(&hashed_password)?;
        if name.is_empty() {
            return Err(of_request(&AuthError::UserEmpty.into()));
        }
        let no_password = options.is_some_and(|options| options.no_password);
        let password = if no_password { None } else { Some(self.hash(&caller, password).await?) };
        let add = UserAdd { name, password, no_password };
        let header = self.change(&caller, Change::UserAdd(add)).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<AuthUserGetRequest>,
    ) -> Result<Response<AuthUserGetResponse>, Status> {
        let name = request.get_ref().name.clone();
        let read = move |machine: &Machine, author: &Author| machine.roles_of(author, &name);
        let (header, roles) = self.query(&request, read).await?;
        Ok(Response::new(AuthUserGetResponse { header, roles }))
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> Result<Response<AuthUserListResponse>, Status> {
        let (header, users) = self.query(&request, Machine::users).await?;
        Ok(Response::new(AuthUserListResponse { header, users }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        let caller = self.caller(&request);
        let header = self.change(&caller, Change::UserDelete(request.into_inner())).await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        let caller = self.caller(&request);
        let AuthUserChangePasswordRequest { name, password, hashed_password } = request.into_inner();
        refuse_hash(&hashed_password)?;
        // As in etcd, an empty password matches no login.
        let password = if password.is_empty() { None } else { Some(self.hash(&caller, password).await?) };
        let change = Change::UserPassword(UserPassword { name, password });
        let header = self.change(&caller, change).await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        let caller = self.caller(&request);
        let header = self.change(&caller, Change::UserGrantRole(request.into_inner())).await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        let caller = self.caller(&request);
        let header = self.change(&caller, Change::UserRevokeRole(request.into_inner())).await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<AuthRoleAddRequest>,
    ) -> Result<Response<AuthRoleAddResponse>, Status> {
        let caller = self.caller(&request);
        let header = self.change(&caller, Change::RoleAdd(request.into_inner())).await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<AuthRoleGetRequest>,
    ) -> Result<Response<AuthRoleGetResponse>, Status> {
        let role = request.get_ref().role.clone();
        let read = move |machine: &Machine, author: &Author| machine.permissions_of(author, &role);
        let (header, perm) = self.query(&request, read).await?;
        Ok(Response::new(AuthRoleGetResponse { header, perm }))
    }

    async fn role_list(
        &self,
        request: Request<AuthRoleListRequest>,
    ) -> Result<Response<AuthRoleListResponse>, Status> {
        let (header, roles) = self.query(&request, Machine::roles).await?;
        Ok(Response::new(AuthRoleListResponse { header, roles }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        let caller = self.caller(&request);
        let header = self.change(&caller, Change::RoleDelete(request.into_inner())).await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let caller = self.caller(&request);
        let header = self.change(&caller, Change::RoleGrantPermission(request.into_inner())).await?;
        Ok(Response::new(AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        let caller = self.caller(&request);
        let header = self.change(&caller, Change::RoleRevokePermission(request.into_inner())).await?;
        Ok(Response::new(AuthRoleRevokePermissionResponse { header }))
    }
}

impl Context {
    pub(crate) async fn change(
        &self,
        caller: &Caller,
        change: Change,
    ) -> Result<Option<ResponseHeader>, Status> {
        let change = AuthChange { change: Some(change) };
        if change.encoded_len() > self.limits.request_bytes {
            return Err(of_request(&KvError::TooLarge));
        }
        let (revision, _) = self.apply_as(caller, Command::Auth(change)).await?;
        Ok(Some(self.header(revision)))
    }

    async fn query<T, R: Send + 'static>(
        &self,
        request: &Request<T>,
        read: impl FnOnce(&Machine, &Author) -> Result<R, KvError> + Send + 'static,
    ) -> Result<(Option<ResponseHeader>, R), Status> {
        let read = |machine: &Machine, author: &Author| Ok((machine.revision(), read(machine, author)?));
        let (revision, answer) = self.read_as(&self.caller(request), false, read).await?;
        Ok((Some(self.header(revision)), answer))
    }

    /// Hashes a password. Hashing is expensive, so this first checks that the caller may change users.
    async fn hash(&self, caller: &Caller, password: String) -> Result<Secret, Status> {
        self.read_as(caller, true, Machine::is_root).await?;
        self.authenticator.passwords.hash(password).await
    }
}
