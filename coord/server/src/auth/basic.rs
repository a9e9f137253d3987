//! HTTP Basic authentication, for clients such as Prometheus that cannot log in to obtain a token.

use std::{collections::BTreeSet, sync::Mutex};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use http::{
    Response, StatusCode,
    header::{AUTHORIZATION, WWW_AUTHENTICATE},
    request::Parts,
};
use quorate_coord_api::pb::command::Secret;
use quorate_coord_machine::{AuthError, Machine};
use ring::hmac::{HMAC_SHA256, Key, sign};
use tonic::{Code, Status, body::Body};

use super::caller::Caller;
use crate::{
    context::{Context, Recency},
    guard::lock,
    http::pages::{text, with},
    status::of_request,
};

/// The number of remembered passwords at which all are forgotten.
const MAX_VERIFIED: usize = 1024;

/// A MAC of each password that matched its bcrypt hash, keyed with that hash, so that a periodic request does
/// not pay for bcrypt each time. An entry needs no invalidation: a new password has a new hash.
static VERIFIED: Mutex<BTreeSet<Vec<u8>>> = Mutex::new(BTreeSet::new());

/// Identifies the caller by Basic credentials, or else by token or client certificate.
pub(crate) async fn caller(context: &Context, request: &Parts, recency: Recency) -> Result<Caller, Status> {
    let headers = &request.headers;
    let caller = Caller::new(headers, request.extensions.get().cloned().unwrap_or_default());
    let authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    let Some((_, encoded)) = authorization.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic")) else {
        return Ok(caller);
    };
    let failed = || of_request(&AuthError::AuthFailed.into());
    let decoded = BASE64_STANDARD.decode(encoded.trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let (user, password) = decoded.as_deref().and_then(|text| text.split_once(':')).ok_or_else(failed)?;
    let owner = user.to_owned();
    let read = move |machine: &Machine| {
        Ok((machine.auth_enabled(), machine.auth_revision(), machine.password_of(&owner).cloned()))
    };
    let (enabled, revision, hash) = context.read(recency, read).await?;
    if !enabled {
        return Ok(caller);
    }
    if !verify(context, password, hash).await? {
        return Err(failed());
    }
    Ok(caller.logged_in(user.to_owned(), revision))
}

/// Returns the response to a request that has failed.
pub(crate) fn refusal(status: &Status) -> Response<Body> {
    let message = format!("{}\n", status.message());
    match status.code() {
        // etcd's codes for missing or wrong credentials, and for an invalid token.
        Code::InvalidArgument | Code::Unauthenticated => {
            with(WWW_AUTHENTICATE, "Basic realm=\"quorate\"", text(StatusCode::UNAUTHORIZED, message))
        }
        Code::PermissionDenied => text(StatusCode::FORBIDDEN, message),
        _ => text(StatusCode::SERVICE_UNAVAILABLE, message),
    }
}

async fn verify(context: &Context, password: &str, hash: Option<Secret>) -> Result<bool, Status> {
    let mac =
        |hash: &Secret| sign(&Key::new(HMAC_SHA256, &hash.bytes), password.as_bytes()).as_ref().to_vec();
    let mac = hash.as_ref().map(mac);
    if mac.as_ref().is_some_and(|mac| lock(&VERIFIED).contains(mac)) {
        return Ok(true);
    }
    let matches = context.authenticator.passwords.verify(password.to_owned(), hash).await?;
    if matches {
        let mut verified = lock(&VERIFIED);
        if verified.len() >= MAX_VERIFIED {
            verified.clear();
        }
        verified.extend(mac);
    }
    Ok(matches)
}
