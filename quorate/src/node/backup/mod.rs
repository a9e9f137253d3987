//! What an application adds to the [cluster's backups](crate::cluster), and recovery from a lost quorum.

mod archive;
mod keep;
mod recovery;

pub(super) use archive::NodeHost;
pub use keep::keep_state;
pub(crate) use recovery::holds_application;
pub use recovery::{Recovery, verify_state};
