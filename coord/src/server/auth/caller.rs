//! Who asks: what a request says of it, and what the state makes of that.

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
use tonic::{Request, Status};

use super::{
    ClientName,
    password::PasswordHasher,
    token::{InvalidToken, Tokens},
};
use crate::{
    machine::{AuthError, Command, FIRST_VERSION, KvError, Machine, Reply, Response},
    pb::command::Author,
    server::{
        context::{Context, ReadOptions},
        status::{of_proposal, of_request},
    },
};

/// Where etcd's clients have their token, and where its gateway for HTTP has it.
static TOKEN: [HeaderName; 2] = [HeaderName::from_static("token"), AUTHORIZATION];

/// What some say before it.
const BEARER: &[u8] = b"Bearer ";

/// How often a command is proposed at most, because whoever asks was not known, or changed meanwhile.
const MAX_ATTEMPTS: usize = 4;

/// What a request says of who asks.
#[derive(Clone)]
pub(in crate::server) struct Caller {
    token: Option<HeaderValue>,
    name: Option<Arc<str>>,
}

impl Caller {
    pub(in crate::server) fn new(headers: &HeaderMap, name: Option<&ClientName>) -> Self {
        let token = TOKEN.iter().find_map(|name| headers.get(name)).cloned();
        Self { token, name: name.and_then(|ClientName(name)| name.clone()) }
    }
}

/// What a node needs to look that up.
#[derive(Debug)]
pub(in crate::server) struct Authenticator {
    /// When it was last looked, authentication was enabled: else nobody is looked up before a command is proposed. If that
    /// has changed, the command is refused when it is applied, and then they are.
    enabled: AtomicBool,
    tokens: Tokens,
    pub(in crate::server) passwords: PasswordHasher,
}

impl Authenticator {
    pub(in crate::server) fn new(token_lifetime: std::time::Duration) -> Self {
        Self {
            enabled: AtomicBool::new(false),
            tokens: Tokens::new(token_lifetime),
            passwords: PasswordHasher::new(),
        }
    }

    /// Who that is in this state; with authentication disabled, nobody.
    fn author(&self, caller: &Caller, machine: &Machine) -> Result<Author, InvalidToken> {
        let key = machine.token_key();
        if self.enabled.load(Relaxed) != key.is_some() {
            self.enabled.store(key.is_some(), Relaxed);
        }
        let Some(key) = key else { return Ok(Author::default()) };
        let revision = machine.auth_revision();
        let user = match (&caller.token, &caller.name) {
            (Some(token), _) => {
                let token = token.as_bytes();
                let claim = self.tokens.open(token.strip_prefix(BEARER).unwrap_or(token), key, revision)?;
                if !machine.still_knows(&claim.user, claim.revision) {
                    return Err(InvalidToken::Rejected);
                }
                claim.user
            }
            (None, Some(name)) => name.to_string(),
            (None, None) => return Ok(Author::default()),
        };
        Ok(Author { user, revision })
    }
}

impl Context {
    /// Who asks, to be looked up by [`Context::read_as`] and [`Context::propose_as`].
    pub(in crate::server) fn caller<T>(&self, request: &Request<T>) -> Caller {
        Caller::new(request.metadata().as_ref(), request.extensions().get())
    }

    /// Asks the machine, as [`Context::read`] does. `read` is told who asks, as that very state knows them, and has to ask it in turn
    /// whether they may: [`Machine::may_read`] and its like.
    pub(in crate::server) async fn read_as<R: Send + 'static>(
        &self,
        caller: &Caller,
        options: impl Into<ReadOptions>,
        read: impl FnOnce(&Machine, &Author) -> Result<R, KvError> + Send + 'static,
    ) -> Result<R, Status> {
        let options = options.into();
        // In a box: it goes through many hands, each of which has room for it.
        let looked_up = |read| Box::new(look_up(&self.authenticator, caller, read));
        let answer = match self.read(options, looked_up(read)).await? {
            // The token is newer than this node's state.
            Err((InvalidToken::FutureRevision, read)) if options.stale => {
                Box::pin(self.read(ReadOptions { stale: false, ..options }, looked_up(read))).await?
            }
            answer => answer,
        };
        answer.map_err(|_unread| of_request(&AuthError::InvalidAuthToken.into()))
    }

    /// Lets only those go on who have the role `root`.
    pub(in crate::server) async fn require_root<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.read_as(&self.caller(request), false, Machine::is_root).await
    }

    /// The same as this node has it, for what is done to it alone: it may have lost touch with the others.
    pub(in crate::server) async fn require_root_locally<T>(
        &self,
        request: &Request<T>,
    ) -> Result<(), Status> {
        self.read_as(&self.caller(request), true, Machine::is_root).await
    }

    /// Lets only users go on, whoever they are.
    pub(in crate::server) async fn require_user<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.read_as(&self.caller(request), true, Machine::is_user).await
    }

    /// Has a command replicated and applied, if whoever asks for it may: that is found out when it is applied.
    pub(in crate::server) fn propose_as(
        &self,
        caller: &Caller,
        command: Command,
    ) -> impl Future<Output = Result<Response, Status>> + Send {
        self.apply_as(caller, command).map_ok(|(_revision, response)| response)
    }

    /// The same, and the store's revision after it.
    pub(in crate::server) fn apply_as(
        &self,
        caller: &Caller,
        command: Command,
    ) -> impl Future<Output = Result<(i64, Response), Status>> + Send {
        self.reply_as(caller, command).map(|reply| {
            let Reply { revision, result } = reply?;
            Ok((revision, result.map_err(|error| of_request(&error))?))
        })
    }

    /// The same, with what the machine says of it. Of what is rare only a pointer is in the future: each request has one.
    pub(in crate::server) fn reply_as(
        &self,
        caller: &Caller,
        command: Command,
    ) -> impl Future<Output = Result<Reply, Status>> + Send {
        let plain = command.format() <= FIRST_VERSION && !self.authenticator.enabled.load(Relaxed);
        let (mut payload, signed) = if plain {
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
                let reply = self.node.propose(payload.clone()).await.map_err(|error| of_proposal(&error))?;
                // Who that is has to be looked up, or again. Nothing has happened yet.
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

    /// A command of whoever asks, as long as all nodes know what it says.
    async fn sign(&self, caller: &Caller, command: Command) -> Result<Bytes, Status> {
        let format = command.format();
        if format > FIRST_VERSION {
            self.read(true, move |machine| machine.admits(format)).await?;
        }
        let unknown = !self.authenticator.enabled.load(Relaxed);
        let author = if unknown { Author::default() } else { self.author(caller, true).await? };
        Ok(command.encode_as(author))
    }

    /// The same command of the same one, who may be known better by now.
    async fn sign_again(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, Status> {
        let author = self.author(caller, false).await?;
        let command = Command::decode(payload).map_err(|error| of_request(&error))?;
        Ok(command.encode_as(author))
    }

    /// Who that is; an error if it is nobody, and somebody is needed.
    async fn author(&self, caller: &Caller, stale: bool) -> Result<Author, Status> {
        let somebody = |machine: &Machine, author: &Author| machine.is_user(author).map(|()| author.clone());
        self.read_as(caller, stale, somebody).await
    }
}

/// Runs `read` for who asks, or gives it back if they have a token that is not valid.
fn look_up<R, F>(
    authenticator: &Arc<Authenticator>,
    caller: &Caller,
    read: F,
) -> impl FnOnce(&Machine) -> Result<Result<R, (InvalidToken, F)>, KvError> + use<R, F>
where
    F: FnOnce(&Machine, &Author) -> Result<R, KvError>,
{
    let (authenticator, caller) = (authenticator.clone(), caller.clone());
    move |machine| match authenticator.author(&caller, machine) {
        Ok(author) => read(machine, &author).map(Ok),
        Err(invalid) => Ok(Err((invalid, read))),
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::pb::etcdserverpb::{
        AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, PutRequest, RangeRequest,
        auth_server::Auth as _, kv_server::Kv as _,
    };

    fn of<T>(name: Option<&str>, token: Option<&str>, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(ClientName(name.map(Into::into)));
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        request
    }

    #[tokio::test]
    async fn a_token_takes_precedence_over_a_certificate() {
        let (context, _stops) = Context::alone().await;
        let put = || PutRequest { key: "a".into(), ..PutRequest::default() };
        let get = || RangeRequest { key: "a".into(), ..RangeRequest::default() };
        context.put(of(Some("anybody"), None, put())).await.unwrap();

        let no_password = crate::pb::authpb::UserAddOptions { no_password: true };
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
