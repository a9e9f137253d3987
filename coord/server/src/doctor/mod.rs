//! The health checks that `quorate doctor` and the console share. Each collects the facts in its own way.

mod facts;
mod findings;
mod release;
mod scrape;

pub use facts::{BackupState, Certificate, Facts, MessageSpace, Node, PAUSE};
pub use findings::{Finding, Level, of as evaluate};
pub use release::read_release;
pub(crate) use release::write_release;
pub use scrape::{Scrape, buckets};
