//! Fuzzing entry points for client requests and user input (feature `fuzz`).

use prost::Message as _;
use quorate_coord_api::support::{discovery::Instance, endpoint::Parts};
use quorate_coord_server::{self as server, text_file};

use crate::{cli, pb::etcdserverpb::TxnRequest};

/// Parses the input as a transaction for `quorate txn`.
///
/// # Panics
/// If a parse error is not one non-empty line, or the transaction does not survive a protobuf round trip.
pub fn txn(bytes: &[u8]) {
    let Ok(text) = text_file::decode(bytes) else { return };
    match cli::transaction(&text) {
        Ok(txn) => assert_eq!(TxnRequest::decode(&*txn.encode_to_vec()), Ok(txn)),
        Err(why) => assert!(!why.is_empty() && !why.contains('\n'), "{why:?}"),
    }
}

/// Parses a JSON gateway request. The first byte selects the method and the rest is the body.
///
/// # Panics
/// If an accepted request does not survive a round trip.
pub fn json(bytes: &[u8]) {
    if let [method, body @ ..] = bytes {
        server::fuzz_gateway(usize::from(*method), body);
    }
}

/// Reads the input as etcd's database and as a segment of its log. Returns whether it is valid as either.
///
/// # Panics
/// If an accepted database yields a state that a node could not load.
pub fn etcd(bytes: &[u8]) -> bool {
    cli::read_etcd_file(bytes)
}

/// Parses the input as an SQS request.
pub fn sqs(bytes: &[u8]) {
    server::fuzz_sqs(bytes);
}

/// Parses the input as Redis commands.
pub fn resp(bytes: &[u8]) {
    server::fuzz_resp(bytes);
}

/// Answers the input as a DNS query.
pub fn dns(bytes: &[u8]) {
    server::fuzz_dns(bytes);
}

/// Parses the input as a configuration file, a setting, an endpoint, a `Host` header and a service instance.
pub fn settings(bytes: &[u8]) {
    server::fuzz_hosts(bytes);
    drop(Instance::decode("/", b"/service/id", bytes));
    if let Ok(text) = text_file::decode(bytes) {
        drop(text.parse::<Parts>());
        server::node::settings::Sources::fuzz(&text);
    }
}
