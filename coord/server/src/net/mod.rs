//! The client port: connections, TLS, HTTP/2 and request routing.
//!
//! [`accept`] runs each [`connection`] in one task. [`http2`] passes the four most common KV calls to
//! [`kv_fast_path`]. Everything else goes to [`router`], which separates gRPC from plain HTTP. [`monitor`]
//! serves the health and metrics pages on listeners of their own.

pub(super) mod accept;
pub(super) mod connection;
mod handshake;
pub(super) mod http2;
pub(super) mod kv_fast_path;
pub(super) mod listener;
pub(super) mod monitor;
pub(super) mod router;
pub(super) mod tls;
