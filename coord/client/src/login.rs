//! Authentication. The client requests a token when it first needs one, and again when the token is rejected.

use quorate_coord_api::pb::etcdserverpb::AuthenticateRequest;
use tokio::{sync::Mutex, time::Instant};
use tonic::metadata::AsciiMetadataValue;

use super::{Error, Result, call::answer_of, nodes::Nodes, options::User};

const WRONG_PASSWORD: &str = "etcdserver: authentication failed, invalid user ID or password";

#[derive(Debug)]
pub(super) struct Login {
    user: User,
    /// Concurrent requests wait for the same login.
    state: Mutex<State>,
}

#[derive(Debug)]
enum State {
    /// A token must be requested.
    New,
    /// Authentication is disabled in the cluster.
    NotNeeded,
    Token(AsciiMetadataValue),
}

impl State {
    fn token(&self) -> Option<&AsciiMetadataValue> {
        match self {
            Self::Token(token) => Some(token),
            Self::New | Self::NotNeeded => None,
        }
    }
}

impl Login {
    pub(super) fn new(user: User) -> Self {
        Self { user, state: Mutex::new(State::New) }
    }
}

impl Nodes {
    /// Returns the auth token, logging in if needed. Returns `None` if no user is configured or
    /// authentication is disabled.
    pub(super) async fn token(&self, deadline: Instant) -> Result<Option<AsciiMetadataValue>> {
        let Some(login) = &self.login else { return Ok(None) };
        let mut state = login.state.lock().await;
        if matches!(*state, State::New) {
            let User { name, password, fallback } = login.user.clone();
            let mut request = AuthenticateRequest { name, password };
            let mut answer = self.ask_without_token(&request, true, deadline, None).await;
            if let Some(password) = fallback
                && answer.as_ref().is_err_and(|refused| refused.says(WRONG_PASSWORD))
            {
                request.password = password;
                answer = self.ask_without_token(&request, true, deadline, None).await;
            }
            *state = match answer {
                Ok(answer) => {
                    let answer = answer_of::<AuthenticateRequest>(answer);
                    let strange =
                        |_| Error::Unavailable("the server returned a malformed auth token".to_owned());
                    let mut token: AsciiMetadataValue = answer.token.parse().map_err(strange)?;
                    token.set_sensitive(true);
                    State::Token(token)
                }
                Err(refused) if refused.says("etcdserver: authentication is not enabled") => State::NotNeeded,
                Err(error) => return Err(error),
            };
        }
        Ok(state.token().cloned())
    }

    /// Discards `token` after a rejection, unless it has already been replaced.
    pub(super) async fn forget_token(&self, token: Option<&AsciiMetadataValue>) {
        if let Some(login) = &self.login {
            let mut state = login.state.lock().await;
            if state.token() == token {
                *state = State::New;
            }
        }
    }
}

/// Returns whether a request was rejected for an invalid or missing token.
pub(super) fn is_about_token(error: &Error) -> bool {
    error.says("etcdserver: invalid auth token")
        || error.says("etcdserver: user name is empty")
        || error.says("etcdserver: revision of auth store is old")
}
