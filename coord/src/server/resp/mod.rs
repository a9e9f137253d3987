//! The RESP listener.

use super::{Listener, context::Context};

/// Serves clients until shutdown begins and their requests have ended.
pub(super) async fn serve(context: Context, _listeners: Vec<Listener>) {
    context.stopping().await;
}

/// Parses arbitrary input as requests.
#[cfg(feature = "fuzz")]
pub(crate) fn fuzz(_bytes: &[u8]) {}
