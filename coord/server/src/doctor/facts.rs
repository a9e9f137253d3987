//! What is known about a cluster before it is evaluated.

use std::time::Duration;

use quorate_coord_api::pb::etcdserverpb::StatusResponse;

use super::{Diagnosis, Scrape};

/// The delay between the two status samples.
pub const PAUSE: Duration = Duration::from_secs(1);

/// Everything collected.
#[derive(Debug)]
pub struct Facts {
    pub nodes: Vec<Node>,
    /// Whether `nodes` omits members that could not be queried.
    pub partial: bool,
    /// Whether any two comparable hashes differ.
    pub diverged: bool,
    /// Why there is no member list. `nodes` then has only those that answer at the given endpoints.
    pub unlisted: Option<String>,
    /// The given endpoints that are not the client URL of any member, each with the error if it does not answer.
    pub unknown_endpoints: Vec<(String, Option<String>)>,
    /// The given endpoints at which another cluster answers, with its id.
    pub foreign_endpoints: Vec<(String, u64)>,
    /// The latency of a linearizable read.
    pub read: Result<Duration, String>,
    /// The member id and name of each alarm.
    pub alarms: Result<Vec<(u64, &'static str)>, String>,
    pub scrapes: Vec<Scrape>,
    pub certificates: Vec<Certificate>,
}

/// A member, as seen from this machine.
#[derive(Debug)]
pub struct Node {
    pub id: u64,
    pub name: String,
    pub learner: bool,
    /// The release of quorate that it runs, if that is known.
    pub release: Option<String>,
    /// `None` for etcd, and for a member that was not asked.
    pub diagnosis: Option<Diagnosis>,
    /// The endpoint at which the member answers, or else its advertised client URL.
    pub endpoint: Option<String>,
    /// Another member that hears from this one.
    pub witness: Option<u64>,
    /// A leader has reported that it does not hear from this member.
    pub is_cut_off: bool,
    pub peer_urls: Vec<String>,
    /// Two status samples, [`PAUSE`] apart.
    pub status: [Result<StatusResponse, String>; 2],
    /// The compaction revision, and the hash up to a revision that all members have.
    pub hash: Option<(i64, u32)>,
}

/// A certificate that is presented or trusted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Which certificate it is, as in "peer certificate of http://n1:2379".
    pub name: String,
    /// The expiry time, in seconds since the Unix epoch.
    pub ends: i64,
    /// Whether its node reports the expiry in its list of problems.
    pub is_watched: bool,
}
