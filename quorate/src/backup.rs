//! Backups, and recovery from a lost quorum.
//!
//! | To | Use |
//! | --- | --- |
//! | Save the state of a running cluster | [`Node::backup`](crate::Node::backup) |
//! | Do that regularly | [`Builder::backups`](crate::Builder::backups) |
//! | Start a new cluster from a backup | [`Builder::restore`](crate::Builder::restore) |
//! | Go on with one node, after a majority is lost for good | [`Recovery`] |
//! | Start a node whose release computes another state | [`keep_state`] |
//!
//! A single lost node needs none of these: start it with an empty directory.

pub use crate::node::backup::{Recovery, keep_state};
// The server's commands are built from these. Not a stable interface.
#[doc(hidden)]
pub use crate::{
    env::{
        backup_file::{is_application, write_archive},
        partial::{Partial, Unpublished, refuse_existing},
    },
    formation::system::note_restore,
    node::backup::verify_state,
};
