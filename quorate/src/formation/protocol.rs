//! The requests that nodes send to each other's addresses, outside Raft.

use std::{fmt::Display, sync::Arc, time::Duration};

use prost::Message as _;
use tokio::{task::JoinSet, time::timeout};

use super::address::Address;
use crate::{
    env::{Network, admin},
    members::{Record, Timeline},
};

/// The timeout for requests that a peer answers from memory.
pub(super) const QUICK: Duration = Duration::from_secs(2);

/// The version of these requests. A node talks to no peer with a lower one.
pub(super) const VERSION: u32 = 2;

/// The error for the response of such a peer.
pub(super) const OUTDATED: &str = "it runs an earlier release of quorate, which cannot run beside this one. Stop all \
    nodes of that release, and upgrade them";

/// The refusal of its requests.
pub(super) const NEWER: &str = concat!(
    "it runs quorate ",
    env!("CARGO_PKG_VERSION"),
    ", which cannot run beside this release. Stop all nodes of this release, and upgrade them"
);

/// How long a sponsor works on a [`Join`].
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RequestFrame {
    #[prost(oneof = "Request", tags = "1, 2, 3, 4")]
    pub(super) request: Option<Request>,
    #[prost(uint32, tag = "15")]
    pub(super) version: u32,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Request {
    /// Asks for the [`Status`].
    #[prost(message, tag = "1")]
    Probe(Caller),
    /// Asks the node to confirm that it is still empty and has this token. It answers with its status.
    #[prost(fixed64, tag = "2")]
    Confirm(u64),
    /// Asks a member to admit the caller. It answers with a [`Welcome`].
    #[prost(message, tag = "3")]
    Join(Join),
    /// An operator's request.
    #[prost(message, tag = "4")]
    Admin(admin::Request),
}

/// The sender of a probe. All fields are empty if it does not identify itself.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Caller {
    /// The advertised `host:port`.
    #[prost(string, tag = "1")]
    pub(super) address: String,
    #[prost(fixed64, tag = "2")]
    pub(super) cluster: u64,
    /// The id in its node file, also if its store is unusable.
    #[prost(uint64, tag = "3")]
    pub(super) id: u64,
    /// The sender is a member, and the probed address is in its peer list or belongs to a member of its cluster.
    #[prost(bool, tag = "4")]
    pub(super) expects_member: bool,
    /// The sender is pending, and asks for [`Status::voters`] and the end of the log.
    #[prost(bool, tag = "5")]
    pub(super) is_pending: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ResponseFrame {
    #[prost(oneof = "Response", tags = "1, 2, 3, 5")]
    pub(super) response: Option<Response>,
    /// See [`Refusal::is_final`].
    #[prost(bool, tag = "4")]
    pub(super) is_final: bool,
    #[prost(uint32, tag = "15")]
    version: u32,
}

impl From<Result<Response, Refusal>> for ResponseFrame {
    fn from(result: Result<Response, Refusal>) -> Self {
        match result {
            Ok(response) => Self { response: Some(response), is_final: false, version: VERSION },
            Err(Refusal { why, is_final }) => {
                Self { response: Some(Response::Refused(why)), is_final, version: VERSION }
            }
        }
    }
}

/// Why a request failed.
pub(super) struct Refusal {
    pub(super) why: String,
    /// No member will ever accept the request.
    pub(super) is_final: bool,
}

impl<T: Display> From<T> for Refusal {
    fn from(why: T) -> Self {
        Self { why: why.to_string(), is_final: false }
    }
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Response {
    #[prost(message, tag = "1")]
    Status(Status),
    #[prost(message, tag = "2")]
    Welcome(Welcome),
    #[prost(string, tag = "3")]
    Refused(String),
    #[prost(message, tag = "5")]
    Admin(admin::Response),
}

/// What a node says about itself. It is a member if `id` is set, and empty if `token` is set. Otherwise it is
/// joining a cluster or has lost its state.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Status {
    /// The advertised `host:port`.
    #[prost(string, tag = "1")]
    pub(super) address: String,
    #[prost(fixed64, tag = "2")]
    pub(super) token: u64,
    /// The sorted peer list of an empty node that may form a cluster.
    #[prost(string, repeated, tag = "3")]
    pub(super) peers: Vec<String>,
    /// The [`Join::attempt`] whose response the node is waiting for, or 0.
    #[prost(fixed64, tag = "4")]
    pub(super) attempt: u64,
    #[prost(fixed64, tag = "5")]
    pub(super) cluster: u64,
    #[prost(uint64, tag = "6")]
    pub(super) id: u64,
    /// The tokens of the nodes that formed the cluster, in the order of their ids, if this node is one of them.
    #[prost(fixed64, repeated, tag = "7")]
    pub(super) founders: Vec<u64>,
    /// The last known members.
    #[prost(message, repeated, tag = "8")]
    pub(super) members: Vec<Record>,
    #[prost(bool, tag = "9")]
    pub(super) has_leader: bool,
    // Tag 10 has another type in earlier releases. A status that cannot be decoded would not show that they run.
    /// The caller's address is that of a listed peer or a member.
    #[prost(bool, tag = "11")]
    pub(super) knows_caller: bool,
    /// Another address at which the caller's id answers, or empty.
    #[prost(string, tag = "12")]
    pub(super) holder: String,
    /// The node is connected to the caller's id, but does not know that id at the caller's address.
    #[prost(bool, tag = "13")]
    pub(super) is_caller_connected: bool,
    /// The caller's id was removed, and no member has taken over its address.
    #[prost(bool, tag = "14")]
    pub(super) is_caller_removed: bool,
    /// The id in the node file, also while the store is being opened or is unusable.
    #[prost(uint64, tag = "15")]
    pub(super) stored_id: u64,
    /// Its wall clock in µs since the Unix epoch.
    #[prost(uint64, tag = "16")]
    pub(super) wall_time: u64,
    /// Its commit index, or 0 if Raft is not running.
    #[prost(uint64, tag = "17")]
    pub(super) commit: u64,
    /// The time that its peers have confirmed, like `wall_time`, or 0.
    #[prost(uint64, tag = "18")]
    pub(super) confirmed_time: u64,
    /// The fingerprint of the backup that an empty node was told to restore, or 0.
    #[prost(fixed64, tag = "19")]
    pub(super) restores: u64,
    /// It has yet to open its store, or to find that it has none.
    #[prost(bool, tag = "20")]
    pub(super) is_opening: bool,
    /// By how many µs `confirmed_time` may be ahead, and behind.
    #[prost(uint64, tag = "21")]
    pub(super) confirmed_lead: u64,
    #[prost(uint64, tag = "22")]
    pub(super) confirmed_lag: u64,
    /// See [`State::origin`](super::state::State::origin).
    #[prost(fixed64, tag = "23")]
    pub(super) origin: u64,
    /// It is pending, and with `is_beginning` has decided to serve.
    #[prost(bool, tag = "24")]
    pub(super) is_pending: bool,
    #[prost(bool, tag = "25")]
    pub(super) is_beginning: bool,
    /// Its cluster's voters and the end of its log, if the caller is pending and Raft runs.
    #[prost(uint64, repeated, tag = "26")]
    pub(super) voters: Vec<u64>,
    #[prost(uint64, tag = "27")]
    pub(super) last_term: u64,
    #[prost(uint64, tag = "28")]
    pub(super) last_index: u64,
    /// `None` unless the node is a member, and knows that it is not pending.
    #[prost(message, optional, tag = "29")]
    pub(super) timeline: Option<Timeline>,
}

impl Status {
    /// Returns whether a member of the node's cluster has run at `address`.
    pub(super) fn has_member_at(&self, address: &Address) -> bool {
        self.members.iter().any(|member| member.protocol > 0 && address.belongs_to(member))
    }
}

/// Asks a member for a new id.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Join {
    #[prost(fixed64, tag = "1")]
    pub(super) cluster: u64,
    /// A random number that identifies this request.
    #[prost(fixed64, tag = "2")]
    pub(super) attempt: u64,
    /// The joining node's record, without an id.
    #[prost(message, optional, tag = "3")]
    pub(super) record: Option<Record>,
    /// The id under which the node lost its state, or 0.
    #[prost(uint64, tag = "4")]
    pub(super) former_id: u64,
}

/// Admits a node. No other store has had this id or will get it.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Welcome {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(uint64, repeated, tag = "2")]
    pub(super) voters: Vec<u64>,
    #[prost(message, repeated, tag = "3")]
    pub(super) members: Vec<Record>,
    /// See [`State::origin`](super::state::State::origin).
    #[prost(fixed64, tag = "4")]
    pub(super) origin: u64,
    /// See [`State::avoided`](super::state::State::avoided).
    #[prost(message, repeated, tag = "5")]
    pub(super) avoided: Vec<Record>,
    /// See [`State::timeline`](super::state::State::timeline).
    #[prost(message, optional, tag = "6")]
    pub(super) timeline: Option<Timeline>,
}

/// A peer's status, or the reason why it gave none.
pub(super) type Answer = (Address, Result<Status, String>);

/// Sends a request. A refusal is an error.
pub(super) async fn call(
    network: &dyn Network,
    address: &Address,
    request: Request,
    limit: Duration,
) -> Result<Response, Refusal> {
    let frame = RequestFrame { request: Some(request), version: VERSION };
    let call = network.call(address.parsed(), frame.encode_to_vec().into());
    let bytes = timeout(limit, call).await.map_err(|_| "no response".to_owned())??;

    let ResponseFrame { response, is_final, version } = ResponseFrame::decode(bytes).unwrap_or_default();
    match response {
        Some(_) if version < VERSION => Err(OUTDATED.into()),
        Some(Response::Refused(why)) => Err(Refusal { why: why.replace(char::is_control, " "), is_final }),
        Some(response) => Ok(response),
        None => Err("its response is not one that this release knows".into()),
    }
}

/// Sends a request that is answered with a status.
pub(super) async fn ask(
    network: &dyn Network,
    address: &Address,
    request: Request,
) -> Result<Status, String> {
    ask_within(network, address, request, QUICK).await
}

async fn ask_within(
    network: &dyn Network,
    address: &Address,
    request: Request,
    limit: Duration,
) -> Result<Status, String> {
    match call(network, address, request, limit).await.map_err(|refusal| refusal.why)? {
        Response::Status(status) => Ok(status),
        Response::Welcome(_) | Response::Refused(_) | Response::Admin(_) => Err("unexpected response".into()),
    }
}

/// Like [`ask`], for several requests at once. Returns the answers sorted by address.
pub(super) async fn ask_all(
    network: &Arc<dyn Network>,
    requests: Vec<(Address, Request)>,
    limit: Duration,
) -> Vec<Answer> {
    let mut calls = JoinSet::new();
    for (address, request) in requests {
        let network = network.clone();
        calls.spawn(async move {
            let status = ask_within(&*network, &address, request, limit).await;
            (address, status)
        });
    }

    let mut answers = calls.join_all().await;
    answers.sort_by(|a, b| a.0.cmp(&b.0));
    answers
}

/// Returns the first peer that has answered with an earlier release.
pub(super) fn outdated(answers: &[Answer]) -> Option<&Address> {
    let is_outdated = |(_, answer): &&Answer| answer.as_ref().is_err_and(|why| why == OUTDATED);
    answers.iter().find(is_outdated).map(|(address, _)| address)
}

/// Returns the answers that hold a status.
pub(super) fn statuses(answers: &[Answer]) -> impl Iterator<Item = (&Address, &Status)> + Clone {
    answers.iter().filter_map(|(address, status)| Some((address, status.as_ref().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_of_an_earlier_release_is_decoded() {
        // Its field 10 is a message whose first field is a flag.
        assert_eq!(Status::decode(&[0x52, 2, 8, 1][..]), Ok(Status::default()));
    }
}
