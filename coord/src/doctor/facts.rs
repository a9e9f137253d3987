//! What is known about a cluster before it is evaluated.

use std::time::Duration;

use super::Scrape;
use crate::pb::etcdserverpb::StatusResponse;

/// The delay between the two status samples.
pub(crate) const PAUSE: Duration = Duration::from_secs(1);

/// Everything collected.
#[derive(Debug)]
pub(crate) struct Facts {
    pub(crate) nodes: Vec<Node>,
    /// Whether `nodes` omits members that could not be queried.
    pub(crate) partial: bool,
    /// Whether any two comparable hashes differ.
    pub(crate) diverged: bool,
    /// Why there is no member list. `nodes` then has only those that answer at the given endpoints.
    pub(crate) unlisted: Option<String>,
    /// The given endpoints that are not the client URL of any member, each with the error if it does not answer.
    pub(crate) unknown_endpoints: Vec<(String, Option<String>)>,
    /// The given endpoints at which another cluster answers, with its id.
    pub(crate) foreign_endpoints: Vec<(String, u64)>,
    /// The latency of a linearizable read.
    pub(crate) read: Result<Duration, String>,
    /// The member id and name of each alarm.
    pub(crate) alarms: Result<Vec<(u64, &'static str)>, String>,
    pub(crate) scrapes: Vec<Scrape>,
    pub(crate) certificates: Vec<Certificate>,
}

/// A member, as seen from this machine.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) learner: bool,
    /// The endpoint at which the member answers, or else its advertised client URL.
    pub(crate) endpoint: Option<String>,
    /// Another member that hears from this one.
    pub(crate) witness: Option<u64>,
    /// A leader has reported that it does not hear from this member.
    pub(crate) is_cut_off: bool,
    pub(crate) peer_urls: Vec<String>,
    /// Two status samples, [`PAUSE`] apart.
    pub(crate) status: [Result<StatusResponse, String>; 2],
    /// The compaction revision, and the hash up to a revision that all members have.
    pub(crate) hash: Option<(i64, u32)>,
}

/// A certificate that is presented or trusted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Certificate {
    /// Which certificate it is, as in "peer certificate of http://n1:2379".
    pub(crate) name: String,
    /// The expiry time, in seconds since the Unix epoch.
    pub(crate) ends: i64,
}
