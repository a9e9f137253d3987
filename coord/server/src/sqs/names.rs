//! Queue URLs and ARNs. Only the queue's name in them has a meaning.

use super::error::{Code, Result};

/// The account that owns every queue.
pub(super) const ACCOUNT: &str = "000000000000";

const MAX_NAME_BYTES: usize = 80;

/// The address at which the client reached the server.
#[derive(Debug)]
pub(super) struct Origin<'a> {
    pub(super) tls: bool,
    pub(super) host: &'a str,
}

impl Origin<'_> {
    pub(super) fn url(&self, queue: &str) -> String {
        format!("{}://{}/{ACCOUNT}/{queue}", if self.tls { "https" } else { "http" }, self.host)
    }
}

/// Returns the name in a queue URL.
pub(super) fn from_url(url: &str) -> Result<String> {
    existing(url.trim_end_matches('/').rsplit('/').next().unwrap_or_default())
}

/// Checks that a queue of this name could exist.
pub(super) fn existing(name: &str) -> Result<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let stem = name.strip_suffix(".fifo").unwrap_or(name);
    if stem.is_empty() || name.len() > MAX_NAME_BYTES || !stem.bytes().all(is_allowed) {
        return Err(Code::QueueDoesNotExist.with(format!("no queue can have the name {name:?}")));
    }
    Ok(name.to_owned())
}

pub(super) fn arn(queue: &str) -> String {
    format!("arn:aws:sqs:us-east-1:{ACCOUNT}:{queue}")
}

/// Returns the name in `arn:PARTITION:sqs:REGION:ACCOUNT:NAME`.
pub(super) fn from_arn(arn: &str) -> Option<String> {
    match arn.splitn(6, ':').collect::<Vec<_>>()[..] {
        ["arn", _, "sqs", _, _, name] => existing(name).ok(),
        _ => None,
    }
}

pub(super) fn is_fifo(queue: &str) -> bool {
    queue.ends_with(".fifo")
}
