//! etcd's gRPC services, each implemented for [`Context`](super::context::Context), and their background
//! tasks.

pub(super) mod auth;
pub(super) mod clock;
mod cluster;
mod election;
pub(super) mod keep_alive;
mod kv;
pub(super) mod lease;
mod lock;
mod maintenance;
mod snapshot;
mod wait_queue;
pub(super) mod watch;
