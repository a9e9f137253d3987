//! [`Diagnosis`]: a node's list of problems, as it reaches `quorate doctor` and the console.

use std::time::Duration;

use prost::Message as _;
use quorate::{Problem, ProblemKind, cluster::PING_TIMEOUT};
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::context::Context;

/// The metadata of a `Status` request that asks for a diagnosis, and that of the response which has it. The first has
/// the milliseconds that the pings may take.
const REQUEST: &str = "quorate-diagnose";
const RESPONSE: &str = "quorate-diagnosis-bin";

/// Metadata has a limited size, so the texts of all problems together are cut to this many bytes.
const MAX_TEXT_BYTES: usize = 6 << 10;

/// What a node says about itself. etcd says nothing.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Diagnosis {
    #[prost(message, repeated, tag = "1")]
    pub problems: Vec<ListedProblem>,
    /// The members that have just answered its ping.
    #[prost(uint64, repeated, tag = "2")]
    pub reaches: Vec<u64>,
    #[prost(bool, tag = "3")]
    pub has_backups: bool,
    #[prost(bool, tag = "4")]
    pub has_archive: bool,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ListedProblem {
    /// The name of its [`ProblemKind`].
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub what: String,
    #[prost(string, tag = "3")]
    pub advice: String,
}

impl Diagnosis {
    /// Makes a `Status` request ask for one. The node's pings take at most half of the request's `timeout`.
    pub fn request(metadata: &mut MetadataMap, timeout: Duration) {
        let ping_ms = PING_TIMEOUT.min(timeout / 2).as_millis() as u64;
        metadata.insert(REQUEST, ping_ms.into());
    }

    /// Returns the one in a response.
    pub fn read(metadata: &MetadataMap) -> Option<Self> {
        Self::decode(metadata.get_bin(RESPONSE)?.to_bytes().ok()?).ok()
    }

    /// Returns how long the pings may take, if a diagnosis is asked for.
    pub(crate) fn requested(metadata: &MetadataMap) -> Option<Duration> {
        let ping_ms = metadata.get(REQUEST)?.to_str().ok()?.parse().ok()?;
        Some(PING_TIMEOUT.min(Duration::from_millis(ping_ms)))
    }

    pub(crate) fn write(&self, metadata: &mut MetadataMap) {
        metadata.insert_bin(RESPONSE, MetadataValue::from_bytes(&self.encode_to_vec()));
    }

    pub(crate) async fn of(context: &Context, is_root: bool, ping_timeout: Duration) -> Self {
        let reaches = context.node.reachable_peers(ping_timeout).await;
        let problems = context.health.problems().await;

        let max_bytes = MAX_TEXT_BYTES / problems.len().max(1) / 2;
        Self {
            problems: problems
                .into_iter()
                .map(|problem| ListedProblem::of(problem, is_root, max_bytes))
                .collect(),
            reaches: reaches.into_iter().map(|id| id.0).collect(),
            has_backups: context.has_backups,
            has_archive: context.has_archive,
        }
    }
}

impl ListedProblem {
    fn of(Problem { kind, what, advice, .. }: Problem, is_root: bool, max_bytes: usize) -> Self {
        // Other kinds may name paths, buckets or errors of the node's machine.
        let is_public = matches!(
            kind,
            ProblemKind::Space | ProblemKind::Quorum | ProblemKind::Stalled | ProblemKind::Diverged
        );
        let what = if is_root || is_public {
            what
        } else {
            "the node's log has the details, and root sees them here".into()
        };

        let cut = |text: String| {
            let ends = text.char_indices().map(|(at, _)| at).chain([text.len()]);
            text[..ends.take_while(|end| *end <= max_bytes).last().unwrap_or(0)].to_owned()
        };
        Self { kind: format!("{kind:?}"), what: cut(what), advice: cut(advice) }
    }
}
