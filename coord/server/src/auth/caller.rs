//! Identifies the caller of a request, and reads and proposes on its behalf.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures_util::{FutureExt as _, TryFutureExt as _};
use http::{HeaderMap, HeaderName, HeaderValue, header::AUTHORIZATION};
use quorate_coord_api::pb::command::Author;
use quorate_coord_machine::{AuthError, Command, KvError, Machine, Reply, Response};
use tonic::{Request, Status};

use super::{
    Identity, Trust,
    password::PasswordHasher,
    token::{InvalidToken, Tokens, is_logged_out},
};
use crate::{
    context::{Context, ReadOptions, Recency},
    http::hosts::FOREIGN_HOST,
    status::of_request,
};

/// The headers that carry a token: the first for etcd's gRPC clients, the second for its HTTP gateway.
static TOKEN: [HeaderName; 2] = [HeaderName::from_static("token"), AUTHORIZATION];

/// An optional prefix of the token.
const BEARER: &[u8] = b"Bearer ";

/// The text of a refusal in protected mode.
pub(crate) const PROTECTED_MODE: &str = "quorate: authentication is disabled, so this node serves only clients on its own machine, at a \
    loopback address. Start it with QUORATE_ROOT_PASSWORD and log in as root, require client certificates, or let in \
    everyone who reaches the port with --allow-anonymous";

/// How many times a command is proposed if its author was missing or out of date.
const MAX_ATTEMPTS: u8 = 4;

/// The unverified credentials of a request.
#[derive(Clone)]
pub(crate) struct Caller {
    token: Option<HeaderValue>,
    name: Option<Arc<str>>,
    trust: Trust,
    /// A login that another protocol has verified.
    login: Option<Arc<Author>>,
}

impl Caller {
    pub(crate) fn new(headers: &HeaderMap, Identity { name, trust }: Identity) -> Self {
        let token = TOKEN.iter().find_map(|name| headers.get(name)).cloned();
        Self { token, name, trust, login: None }
    }

    /// Returns this caller after it has proved to be `user` at auth revision `revision`.
    pub(crate) fn logged_in(&self, user: String, revision: u64) -> Self {
        Self { token: None, name: None, trust: self.trust, login: Some(Arc::new(Author { user, revision })) }
    }

    fn token(&self) -> Option<&[u8]> {
        let token = self.token.as_ref()?.as_bytes();
        Some(token.strip_prefix(BEARER).unwrap_or(token))
    }
}

/// Why a caller is not served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Refusal {
    Token(InvalidToken),
    /// Authentication is disabled, and the caller is not trusted.
    Untrusted(Trust),
}

impl Refusal {
    /// Returns whether a newer state may accept the caller.
    const fn may_be_outdated(self) -> bool {
        matches!(self, Self::Token(InvalidToken::FutureRevision) | Self::Untrusted(_))
    }

    fn status(self) -> Status {
        match self {
            Self::Token(_) => of_request(&AuthError::InvalidAuthToken.into()),
            Self::Untrusted(Trust::ForeignHost) => Status::permission_denied(FOREIGN_HOST),
            Self::Untrusted(Trust::Remote | Trust::Trusted) => Status::permission_denied(PROTECTED_MODE),
        }
    }
}

/// A node's state for verifying credentials.
#[derive(Debug)]
pub(crate) struct Authenticator {
    /// Whether authentication was enabled at the last check. While this is false, the commands of admitted callers are
    /// proposed without an author. If it is out of date, the command is refused at apply time and retried with one.
    enabled: AtomicBool,
    cluster: u64,
    allow_anonymous: bool,
    tokens: Tokens,
    pub(crate) passwords: PasswordHasher,
}

impl Authenticator {
    pub(crate) fn new(cluster: u64, token_lifetime: std::time::Duration, allow_anonymous: bool) -> Self {
        Self {
            enabled: AtomicBool::new(false),
            cluster,
            allow_anonymous,
            tokens: Tokens::new(token_lifetime),
            passwords: PasswordHasher::new(),
        }
    }

    /// Returns whether the caller is served while authentication is disabled.
    pub(crate) const fn admits(&self, caller: &Caller) -> bool {
        match caller.trust {
            Trust::Trusted => true,
            Trust::Remote => self.allow_anonymous,
            Trust::ForeignHost => false,
        }
    }

    /// Returns whether a stream that the caller has opened earlier may go on, as far as its permissions allow.
    pub(crate) fn still_admits(&self, caller: &Caller, machine: &Machine) -> bool {
        if machine.auth_enabled() {
            !caller.token().is_some_and(|token| is_logged_out(token, machine))
        } else {
            self.admits(caller)
        }
    }

    /// Resolves the caller against this state. Returns an empty author if authentication is disabled.
    fn author(&self, caller: &Caller, machine: &Machine) -> Result<Author, Refusal> {
        let is_enabled = machine.auth_enabled();
        if self.enabled.load(Relaxed) != is_enabled {
            self.enabled.store(is_enabled, Relaxed);
        }

        if is_enabled {
            self.identify(caller, machine).map_err(Refusal::Token)
        } else if self.admits(caller) {
            Ok(Author::default())
        } else {
            Err(Refusal::Untrusted(caller.trust))
        }
    }

    /// Verifies the caller's credentials. Returns an empty author if it has none.
    fn identify(&self, caller: &Caller, machine: &Machine) -> Result<Author, InvalidToken> {
        let revision = machine.auth_revision();
        let user = match (caller.token(), &caller.name, &caller.login) {
            (_, _, Some(login)) if login.revision > revision => return Err(InvalidToken::FutureRevision),
            (_, _, Some(login)) if machine.still_knows(&login.user, login.revision) => login.user.clone(),
            (_, _, Some(_)) => return Err(InvalidToken::Rejected),
            (Some(token), ..) => self.tokens.open(token, machine, self.cluster)?,
            (None, Some(name), _) => name.to_string(),
            (None, None, _) => return Ok(Author::default()),
        };
        Ok(Author { user, revision })
    }
}

impl Context {
    /// Extracts the credentials for [`Context::read_as`] and [`Context::propose_as`].
    pub(crate) fn caller<T>(&self, request: &Request<T>) -> Caller {
        Caller::new(request.metadata().as_ref(), request.extensions().get().cloned().unwrap_or_default())
    }

    /// Returns whether this node's state has authentication enabled.
    pub(crate) async fn has_auth(&self) -> bool {
        self.wait_briefly_for_own_writes().await;
        self.read_local(Machine::auth_enabled).await.unwrap_or(false)
    }

    /// Returns whether authentication was enabled when a caller was last resolved.
    pub(crate) fn auth_was_enabled(&self) -> bool {
        self.authenticator.enabled.load(Relaxed)
    }

    /// Returns whether a write of this caller needs no look at the state before it is proposed.
    pub(crate) fn may_skip_author(&self, caller: &Caller) -> bool {
        !self.auth_was_enabled() && self.authenticator.admits(caller)
    }

    /// Like [`Context::read`], but also passes the caller, resolved against the same state. `read` must check
    /// the caller's permissions, for example with [`Machine::may_read`].
    pub(crate) async fn read_as<R: Send + 'static>(
        &self,
        caller: &Caller,
        options: impl Into<ReadOptions>,
        read: impl FnOnce(&Machine, &Author) -> Result<R, KvError> + Send + 'static,
    ) -> Result<R, Status> {
        let options = options.into();
        // Boxed because it passes through several nested futures, each of which reserves space for it.
        let looked_up = |read| Box::new(look_up(&self.authenticator, caller, read));
        let answer = match self.read(options, looked_up(read)).await? {
            // The token may be newer than this node's state, or authentication may have just been enabled.
            Err((refusal, read)) if refusal.may_be_outdated() && options.recency != Recency::Linearizable => {
                Box::pin(
                    self.read(ReadOptions { recency: Recency::Linearizable, ..options }, looked_up(read)),
                )
                .await?
            }
            answer => answer,
        };
        answer.map_err(|(refusal, _unread)| refusal.status())
    }

    /// Like [`Context::read_as`], but uses local state however old it is, and so never waits for a quorum.
    pub(crate) async fn read_locally_as<R: Send + 'static>(
        &self,
        caller: &Caller,
        read: impl FnOnce(&Machine, &Author) -> R + Send + 'static,
    ) -> Result<R, Status> {
        let (authenticator, caller) = (self.authenticator.clone(), caller.clone());
        let read = move |machine: &Machine| {
            authenticator.author(&caller, machine).map(|author| read(machine, &author))
        };
        self.read_local(read).await?.map_err(Refusal::status)
    }

    /// Fails unless the caller has the `root` role.
    pub(crate) async fn require_root<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.read_as(&self.caller(request), false, Machine::is_root).await
    }

    /// Like [`Context::require_root`], but checks local state, so that operations on this node alone work
    /// while it is partitioned.
    pub(crate) async fn require_root_locally<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.read_as(&self.caller(request), Recency::Diagnostic, Machine::is_root).await
    }

    /// Fails if authentication is enabled and the caller is not a user.
    pub(crate) async fn require_user<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.read_as(&self.caller(request), Recency::Diagnostic, Machine::is_user).await
    }

    /// Replicates and applies a command. The caller's permissions are checked at apply time.
    pub(crate) fn propose_as(
        &self,
        caller: &Caller,
        command: Command,
    ) -> impl Future<Output = Result<Response, Status>> + Send {
        self.apply_as(caller, command).map_ok(|(_revision, response)| response)
    }

    /// Like [`Context::propose_as`], and also returns the store's revision after the command.
    pub(crate) fn apply_as(
        &self,
        caller: &Caller,
        command: Command,
    ) -> impl Future<Output = Result<(i64, Response), Status>> + Send {
        self.reply_as(caller, command).map(|reply| {
            let Reply { revision, result } = reply?;
            Ok((revision, result.map_err(|error| of_request(&error))?))
        })
    }

    /// Like [`Context::propose_as`], but returns the state machine's raw reply. Rare paths are boxed to keep
    /// this future small, because every write has one.
    pub(crate) fn reply_as(
        &self,
        caller: &Caller,
        command: Command,
    ) -> impl Future<Output = Result<Reply, Status>> + Send {
        let (mut payload, signed) = if self.may_skip_author(caller) {
            (command.encode_as(Author::default()), None)
        } else {
            (Bytes::new(), Some(Box::pin(self.sign(caller, command))))
        };
        async move {
            if let Some(signed) = signed {
                payload = signed.await?;
            }
            let mut tries = 1;
            loop {
                let reply = self.submit(payload.clone()).await?;
                // The author was missing or out of date. The command had no effect, so a retry is safe.
                let unknown = matches!(
                    reply.result,
                    Err(KvError::Auth(AuthError::UserEmpty | AuthError::AuthOldRevision))
                );
                if !unknown || tries == MAX_ATTEMPTS {
                    return Ok(reply);
                }
                tries += 1;
                payload = Box::pin(self.sign_again(caller, payload)).await?;
            }
        }
    }

    /// Encodes a command with its author.
    async fn sign(&self, caller: &Caller, command: Command) -> Result<Bytes, Status> {
        let author = match self.author(caller, Recency::Applied).await {
            Ok(author) => author,
            Err(_) => self.author(caller, Recency::OwnWrites).await?,
        };
        Ok(command.encode_as(author))
    }

    /// Re-encodes a command with an up-to-date author.
    async fn sign_again(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, Status> {
        let author = self.author(caller, Recency::Linearizable).await?;
        let command = Command::decode(payload).map_err(|error| of_request(&error))?;
        Ok(command.encode_as(author))
    }

    /// Resolves the caller. Fails if authentication is enabled and the caller is anonymous.
    async fn author(&self, caller: &Caller, recency: Recency) -> Result<Author, Status> {
        let somebody = |machine: &Machine, author: &Author| machine.is_user(author).map(|()| author.clone());
        self.read_as(caller, recency, somebody).await
    }
}

/// Wraps `read` to run with the resolved caller. If the caller is refused, `read` is returned unused.
fn look_up<R, F>(
    authenticator: &Arc<Authenticator>,
    caller: &Caller,
    read: F,
) -> impl FnOnce(&Machine) -> Result<Result<R, (Refusal, F)>, KvError> + use<R, F>
where
    F: FnOnce(&Machine, &Author) -> Result<R, KvError>,
{
    let (authenticator, caller) = (authenticator.clone(), caller.clone());
    move |machine| match authenticator.author(&caller, machine) {
        Ok(author) => read(machine, &author).map(Ok),
        Err(refusal) => Ok(Err((refusal, read))),
    }
}

#[cfg(test)]
mod tests {
    use quorate_coord_api::pb::etcdserverpb::{
        AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, PutRequest, RangeRequest,
        auth_server::Auth as _, kv_server::Kv as _,
    };
    use tonic::Code;

    use super::*;

    fn of<T>(name: Option<&str>, token: Option<&str>, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(Identity { name: name.map(Into::into), trust: Trust::Trusted });
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        request
    }

    #[tokio::test]
    async fn a_token_takes_precedence_over_a_certificate() {
        let context = Context::alone().await;
        let put = || PutRequest { key: "a".into(), ..PutRequest::default() };
        let get = || RangeRequest { key: "a".into(), ..RangeRequest::default() };
        context.put(of(Some("anybody"), None, put())).await.unwrap();

        let no_password = quorate_coord_api::pb::authpb::UserAddOptions { no_password: true };
        let root = AuthUserAddRequest {
            name: "root".into(),
            options: Some(no_password),
            ..AuthUserAddRequest::default()
        };
        context.user_add(Request::new(root)).await.unwrap();
        let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        context.user_grant_role(Request::new(grant)).await.unwrap();
        context.auth_enable(Request::new(AuthEnableRequest {})).await.unwrap();

        context.put(of(Some("root"), None, put())).await.unwrap();
        context.range(of(Some("root"), None, get())).await.unwrap();
        for (name, token, code) in [
            (Some("eve"), None, Code::PermissionDenied),
            (None, None, Code::InvalidArgument),
            (Some("root"), Some("x"), Code::Unauthenticated),
        ] {
            let answers = [
                context.put(of(name, token, put())).await.map(drop),
                context.range(of(name, token, get())).await.map(drop),
            ];
            assert_eq!(answers.map(|answer| answer.unwrap_err().code()), [code; 2], "{name:?} {token:?}");
        }
        context.node.shutdown().await;
    }
}
