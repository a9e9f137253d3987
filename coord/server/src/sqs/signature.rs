//! Identifies the caller by an AWS Signature Version 4, or by a client certificate.

use std::time::{Duration, SystemTime};

use http::{HeaderMap, header::AUTHORIZATION, request::Parts};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use quorate_coord_machine::Machine;
use ring::{
    digest::{SHA256, digest},
    hmac::{self, HMAC_SHA256},
};

use super::error::{Code, Error, Result};
use crate::{
    auth::{Identity, caller::Caller},
    context::{Context, ReadOptions, Recency},
    messaging::hex,
};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// How far a signature's time may be from the server's, as in AWS.
const MAX_SKEW: Duration = Duration::from_secs(15 * 60);

/// If these were not signed, a captured request could be sent to another host or as another action. The query
/// protocol has no `x-amz-target`, and names the action in the signed form.
const MUST_SIGN: [&str; 2] = ["host", "x-amz-target"];

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED.remove(b'/');

/// Returns the caller as far as its connection shows.
pub(super) fn unsigned(identity: &Identity) -> Caller {
    Caller::new(&HeaderMap::new(), identity.clone())
}

/// Returns the caller of a request. A known access key takes precedence over a certificate. An unknown one
/// does not, because SDKs always sign, if only with placeholder credentials.
pub(super) async fn authenticate(
    context: &Context,
    head: &Parts,
    body: &[u8],
    identity: &Identity,
) -> Result<Caller> {
    let signature = Signature::parse(&head.headers);
    let id = signature.as_ref().map(|it| it.key_id.to_owned()).unwrap_or_default();
    let look_up =
        move |machine: &Machine| Ok((machine.token_key().is_some(), machine.access_key(&id).cloned()));
    let admitted = context.admit()?;
    // Linearizable, so that creating or deleting a key takes effect on all nodes at once.
    let (enabled, key) =
        context.read(ReadOptions { recency: Recency::Linearizable, inline: true }, look_up).await?;
    drop(admitted);
    let has_only_certificate = key.is_none() && identity.name.is_some();
    if !enabled || has_only_certificate {
        return Ok(unsigned(identity));
    }
    let signature = signature?;
    let Some((secret, user, revision)) = key.and_then(|key| Some((key.secret?, key.user, key.revision)))
    else {
        let why = "the access key does not exist: create one with `quorate access-key create USER`";
        return Err(Code::InvalidClientTokenId.with(why));
    };
    signature.verify(&secret.bytes, head, body, SystemTime::now())?;
    Ok(unsigned(identity).logged_in(user, revision))
}

/// The contents of the `Authorization` and `X-Amz-Date` headers.
struct Signature<'a> {
    key_id: &'a str,
    /// `DATE/REGION/sqs/aws4_request`.
    scope: &'a str,
    signed_headers: &'a str,
    tag: [u8; 32],
    timestamp: &'a str,
    time: SystemTime,
}

fn incomplete(why: &str) -> Error {
    Code::IncompleteSignature.with(why)
}

impl<'a> Signature<'a> {
    fn parse(headers: &'a HeaderMap) -> Result<Self> {
        let Some(authorization) = headers.get(AUTHORIZATION) else {
            let why = "authentication is enabled: sign the request with an access key";
            return Err(Code::MissingAuthenticationToken.with(why));
        };
        let fields =
            authorization.to_str().ok().and_then(|text| text.strip_prefix(ALGORITHM)?.strip_prefix(' '));
        let fields =
            fields.ok_or_else(|| incomplete("the Authorization header must use AWS4-HMAC-SHA256"))?;
        let field = |name: &str| {
            let value =
                fields.split(',').find_map(|field| field.trim().strip_prefix(name)?.strip_prefix('='));
            value.ok_or_else(|| incomplete(&format!("the Authorization header has no {name}")))
        };
        let timestamp = headers.get("x-amz-date").and_then(|it| it.to_str().ok()).unwrap_or_default();
        let time = parse_time(timestamp)
            .ok_or_else(|| incomplete("the X-Amz-Date header must have the form YYYYMMDDTHHMMSSZ"))?;
        let (key_id, scope) = field("Credential")?.split_once('/').unwrap_or_default();
        if !matches!(scope.split('/').collect::<Vec<_>>()[..], [day, _, "sqs", "aws4_request"] if day == &timestamp[..8])
        {
            return Err(incomplete(
                "the Credential must be KEY/DAY/REGION/sqs/aws4_request, with X-Amz-Date's day",
            ));
        }
        let signed_headers = field("SignedHeaders")?;
        let is_covered = |name: &str| {
            signed_headers.split(';').any(|it| it == name) || name != "host" && !headers.contains_key(name)
        };
        // Without duplicates, the canonical request is no larger than the request.
        if !signed_headers.split(';').is_sorted_by(|a, b| a < b)
            || signed_headers.bytes().any(|byte| byte.is_ascii_uppercase())
            || !MUST_SIGN.into_iter().all(is_covered)
        {
            return Err(incomplete(
                "SignedHeaders must be sorted, in lower case, and include host and x-amz-target",
            ));
        }
        let tag = parse_tag(field("Signature")?)
            .ok_or_else(|| incomplete("the Signature must have 64 hexadecimal digits"))?;
        Ok(Self { key_id, scope, signed_headers, tag, timestamp, time })
    }

    fn verify(&self, secret: &[u8], head: &Parts, body: &[u8], now: SystemTime) -> Result<()> {
        let derive = |key: hmac::Key, part: &str| {
            hmac::Key::new(HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref())
        };
        let key =
            self.scope.split('/').fold(hmac::Key::new(HMAC_SHA256, &[b"AWS4", secret].concat()), derive);
        let request = sha256(&self.canonical_request(head, body));
        let signed = format!("{ALGORITHM}\n{}\n{}\n{request}", self.timestamp, self.scope);
        // The comparison takes constant time.
        if hmac::verify(&key, signed.as_bytes(), &self.tag).is_err() {
            let why = "the signature does not match: check the secret key, and that no proxy changes signed headers";
            return Err(Code::SignatureDoesNotMatch.with(why));
        }
        if now.duration_since(self.time).unwrap_or_else(|ahead| ahead.duration()) > MAX_SKEW {
            let (then, now) = (self.timestamp, humantime::format_rfc3339_seconds(now));
            let why =
                format!("the request was signed at {then}, over 15 minutes from {now}: check the clocks");
            return Err(Code::RequestExpired.with(why));
        }
        Ok(())
    }

    fn canonical_request(&self, head: &Parts, body: &[u8]) -> Vec<u8> {
        let mut text = format!("{}\n", head.method).into_bytes();
        // The path is percent-encoded a second time.
        text.extend(percent_encode(head.uri.path().as_bytes(), ESCAPED_IN_PATH).flat_map(str::bytes));
        let query = head.uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        let query = query.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let mut query: Vec<_> = query.map(|(name, value)| (canonical(name), canonical(value))).collect();
        query.sort_unstable();
        let query: Vec<_> = query.iter().map(|(name, value)| format!("{name}={value}")).collect();
        text.extend(format!("\n{}\n", query.join("&")).bytes());
        for name in self.signed_headers.split(';') {
            let values: Vec<_> =
                head.headers.get_all(name).iter().map(|it| collapse_spaces(it.as_bytes())).collect();
            text.extend([name.as_bytes(), b":", &values.join(&b','), b"\n"].concat());
        }
        text.extend(format!("\n{}\n{}", self.signed_headers, sha256(body)).bytes());
        text
    }
}

/// Returns a name or a value of the query in the encoding that is signed, which clients need not send.
fn canonical(text: &str) -> String {
    let bytes = Vec::from_iter(percent_decode_str(&text.replace('+', " ")));
    percent_encode(&bytes, ESCAPED).to_string()
}

fn collapse_spaces(value: &[u8]) -> Vec<u8> {
    value.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).collect::<Vec<_>>().join(&b' ')
}

fn sha256(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

/// Parses `YYYYMMDDTHHMMSSZ`.
fn parse_time(text: &str) -> Option<SystemTime> {
    let [year, month, day_hour, minute, second] =
        [0..4, 4..6, 6..11, 11..13, 13..16].map(|part| text.get(part));
    let rfc3339 = format!("{}-{}-{}:{}:{}", year?, month?, day_hour?, minute?, second?);
    humantime::parse_rfc3339(&rfc3339).ok().filter(|_| text.len() == 16)
}

fn parse_tag(text: &str) -> Option<[u8; 32]> {
    let digit = |byte: u8| char::from(byte).to_digit(16).map(|digit| digit as u8);
    let bytes = text.as_bytes().chunks(2).map(|pair| Some((digit(pair[0])? << 4) | digit(*pair.get(1)?)?));
    bytes.collect::<Option<Vec<u8>>>()?.try_into().ok()
}

/// Reads the lines of the input as the `Authorization` header, the `X-Amz-Date` header and the URI.
#[cfg(feature = "fuzz")]
pub(super) fn fuzz(bytes: &[u8]) {
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let mut line = |default: &'static str| lines.next().unwrap_or(default.as_bytes());
    let request = http::Request::builder().header(AUTHORIZATION, line(""));
    let request = request.header("x-amz-date", line("20240229T120000Z")).uri(line("/"));
    let Ok((head, ())) = request.body(()).map(http::Request::into_parts) else { return };
    if let Ok(signature) = Signature::parse(&head.headers) {
        let verified = signature.verify(b"secret", &head, bytes, signature.time);
        assert!(verified.is_err(), "a signature cannot be part of the body that it signs");
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_spelling_of_a_query_value_is_signed_alike() {
        for sent in ["a+b:%c3%a9~", "a%20b%3A%C3%A9%7E"] {
            assert_eq!(super::canonical(sent), "a%20b%3A%C3%A9~");
        }
    }
}
