//! Who the client is, where users are known: a token that is asked for when it is needed, and again when it isn't taken any more.

use std::time::Instant;

use tokio::sync::Mutex;
use tonic::metadata::AsciiMetadataValue;

use super::{Error, Result, nodes::Nodes, options::User};
use crate::pb::etcdserverpb::AuthenticateRequest;

const WRONG_PASSWORD: &str = "etcdserver: authentication failed, invalid user ID or password";

#[derive(Debug)]
pub(super) struct Login {
    user: User,
    /// All requests that need a token wait for the same one.
    state: Mutex<State>,
}

#[derive(Debug)]
enum State {
    /// To be asked for.
    New,
    /// The cluster doesn't ask who one is.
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
    /// What shows that the user is logged in, if there is one, and users are known.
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
                    let strange = |_| Error::Unavailable("a token came that can't be sent back".to_owned());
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

    /// What was sent with this token, or without one, was refused for that.
    pub(super) async fn forget_token(&self, token: Option<&AsciiMetadataValue>) {
        if let Some(login) = &self.login {
            let mut state = login.state.lock().await;
            if state.token() == token {
                *state = State::New;
            }
        }
    }
}

/// Was it refused for its token, or for having none?
pub(super) fn is_about_token(error: &Error) -> bool {
    error.says("etcdserver: invalid auth token")
        || error.says("etcdserver: user name is empty")
        || error.says("etcdserver: revision of auth store is old")
}
