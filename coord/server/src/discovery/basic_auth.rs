//! HTTP Basic authentication, for clients such as Prometheus that cannot log in to obtain a token.

use std::{collections::BTreeSet, sync::Mutex};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use http::{HeaderMap, header::AUTHORIZATION};
use quorate_coord_api::pb::command::Secret;
use quorate_coord_machine::{AuthError, Machine};
use ring::hmac::{HMAC_SHA256, Key, sign};
use tonic::Status;

use crate::{ClientName, auth::caller::Caller, context::Context, guard::lock, status::of_request};

/// The number of remembered passwords at which all are forgotten.
const MAX_VERIFIED: usize = 1024;

/// A MAC of each password that matched its bcrypt hash, keyed with that hash, so that a periodic request does
/// not pay for bcrypt each time. An entry needs no invalidation: a new password has a new hash.
static VERIFIED: Mutex<BTreeSet<Vec<u8>>> = Mutex::new(BTreeSet::new());

/// Identifies the caller by Basic credentials, or else by token or client certificate.
pub(super) async fn caller(
    context: &Context,
    headers: &HeaderMap,
    name: Option<&ClientName>,
) -> Result<Caller, Status> {
    let authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    let Some((_, encoded)) = authorization.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic")) else {
        return Ok(Caller::new(headers, name));
    };
    let failed = || of_request(&AuthError::AuthFailed.into());
    let decoded = BASE64_STANDARD.decode(encoded.trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let (user, password) = decoded.as_deref().and_then(|text| text.split_once(':')).ok_or_else(failed)?;
    let owner = user.to_owned();
    let read = move |machine: &Machine| {
        Ok((machine.auth_enabled(), machine.auth_revision(), machine.password_of(&owner).cloned()))
    };
    let (enabled, revision, hash) = context.read(false, read).await?;
    if !enabled {
        return Ok(Caller::new(&HeaderMap::new(), None));
    }
    if !verify(context, password, hash).await? {
        return Err(failed());
    }
    Ok(Caller::logged_in(user.to_owned(), revision))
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
