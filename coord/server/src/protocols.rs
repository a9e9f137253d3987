//! The listeners for protocols other than etcd's.

use std::sync::Arc;

use tokio::task::JoinSet;

use super::{Listener, context::Context, discovery};

/// Each listener is off unless it is given.
#[derive(Debug, Default)]
#[cfg_attr(not(all(feature = "queue", feature = "stream")), allow(dead_code))]
pub(crate) struct Protocols {
    pub(crate) sqs: Vec<Listener>,
    pub(crate) resp: Vec<Listener>,
    pub(crate) advertise_resp: Option<Arc<str>>,
    pub(crate) dns: Option<discovery::Dns>,
}

impl Protocols {
    /// Serves each protocol in a task that ends soon after shutdown begins.
    pub(super) fn serve(self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        #[cfg(feature = "queue")]
        if !self.sqs.is_empty() {
            tasks.spawn(super::sqs::serve(context.clone(), self.sqs));
        }
        #[cfg(feature = "stream")]
        if !self.resp.is_empty() {
            tasks.spawn(super::resp::serve(context.clone(), self.resp, self.advertise_resp));
        }
        if let Some(dns) = self.dns {
            tasks.spawn(dns.serve(context.clone()));
        }
        tasks
    }
}
