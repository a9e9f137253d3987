//! The findings of `quorate doctor` and the console: each node's list of problems, and what only a comparison of the
//! nodes shows. Each of the two collects the facts in its own way.

mod diagnosis;
mod facts;
mod findings;
mod release;
mod scrape;

pub use diagnosis::{Diagnosis, ListedProblem};
pub use facts::{Certificate, Facts, Node, PAUSE};
pub use findings::{Finding, Level, of as evaluate};
pub use release::read_release;
pub(crate) use release::write_release;
pub use scrape::{Scrape, buckets};
