//! What clients send and users write, as a fuzzer would have it (feature `fuzz`).

use prost::Message as _;

use crate::{cli, pb::etcdserverpb::TxnRequest, server};

/// Text as a transaction of `quorate txn`: parsed, or refused with words for people.
///
/// # Panics
/// If it is refused without a word, or is none that could be sent.
pub fn txn(bytes: &[u8]) {
    let Ok(text) = crate::input::file::decode(bytes) else { return };
    match cli::transaction(&text) {
        Ok(txn) => assert_eq!(TxnRequest::decode(&*txn.encode_to_vec()), Ok(txn)),
        Err(why) => assert!(!why.is_empty() && !why.contains('\n'), "{why:?}"),
    }
}

/// The first byte says which method of the gateway, the rest is a body in JSON: it is a request or refused, and a request
/// that is written is read the same.
///
/// # Panics
/// If not.
pub fn json(bytes: &[u8]) {
    if let [method, body @ ..] = bytes {
        server::fuzz_gateway(usize::from(*method), body);
    }
}
