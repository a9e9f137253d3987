//! [`Fault`]: why a node's replica must stop.

use std::sync::OnceLock;

use tokio::sync::Notify;

use crate::error::Stopped;

#[derive(Debug, Default)]
pub(crate) struct Fault {
    reason: OnceLock<Stopped>,
    urgent: Notify,
}

impl Fault {
    /// Keeps the replica from applying further entries. The first reason stands.
    pub(crate) fn set(&self, reason: Stopped) {
        self.reason.get_or_init(|| reason);
    }

    /// Like [`Fault::set`], for a fault that the apply thread may not see. The node stops without a further entry.
    pub(crate) fn set_urgently(&self, reason: Stopped) {
        self.set(reason);
        self.urgent.notify_one();
    }

    pub(crate) fn get(&self) -> Option<&Stopped> {
        self.reason.get()
    }

    pub(crate) async fn until_urgent(&self) {
        self.urgent.notified().await;
    }
}
