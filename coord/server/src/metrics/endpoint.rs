//! The Prometheus scrape endpoint.

use std::{
    collections::BTreeSet,
    io,
    net::{self, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use metrics::gauge;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use quorate_runtime_tokio::metrics::names::{COUNT_BUCKETS, SECONDS_BUCKETS};
use tokio::{net::TcpListener, task::JoinHandle, time::sleep};

use super::{
    describe,
    etcd::Aliases,
    messaging::{self, Names},
    names,
};
use crate::{Hosts, Listener, Monitor};

/// How often histogram buffers are drained, which keeps them small.
const UPKEEP: Duration = Duration::from_secs(1);

/// Serves the process's metrics at `http://ADDRESS/metrics` in the Prometheus text format.
///
/// The endpoint has no TLS, and shows the names of queues and streams only to clients on this machine. Dropping it
/// stops the server, but metrics are recorded for the life of the process.
#[doc(alias = "exporter")]
#[derive(Debug)]
pub struct Endpoint {
    server: JoinHandle<()>,
    page: Page,
}

/// A handle that renders the metrics of an [`Endpoint`], so that another server can serve them too.
#[derive(Clone, Debug)]
pub struct Page {
    handle: PrometheusHandle,
    /// The labels of former node ids, whose series are left out. The recorder cannot delete series.
    retired: Arc<Mutex<BTreeSet<String>>>,
}

impl Page {
    /// Renders the current metrics in the Prometheus text format.
    #[must_use]
    pub fn render(&self) -> String {
        self.render_with(&Names::All)
    }

    /// Like [`Page::render`], but with only those series of queues and streams that `names` allows.
    pub(crate) fn render_with(&self, names: &Names) -> String {
        let mut text = self.handle.render();
        messaging::render(&mut text, names);
        let retired = self.retired.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if retired.is_empty() {
            return text;
        }
        text.split_inclusive('\n').filter(|line| !retired.iter().any(|label| line.contains(label))).collect()
    }

    /// Stops reporting the series of every node id that has been recorded so far, except `current`.
    ///
    /// The caller need not know the former ids: a start can use one and give it up before it returns.
    pub(crate) fn retire_except(&self, current: Option<u64>) {
        let text = self.handle.render();
        let ids = text.split("node=\"").skip(1).filter_map(|rest| rest.split_once('"')?.0.parse().ok());
        let former = ids.filter(|id: &u64| Some(*id) != current).map(|id| format!("node=\"{id}\""));
        *self.retired.lock().unwrap_or_else(PoisonError::into_inner) = former.collect();
    }

    /// Installs the global metrics recorder. Must be called inside a tokio runtime.
    pub(crate) fn install() -> Result<Self, EndpointError> {
        // Only an empty list of buckets is an error.
        let builder = PrometheusBuilder::new()
            .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), SECONDS_BUCKETS)
            .and_then(|builder| {
                builder.set_buckets_for_metric(Matcher::Suffix("_writes".to_owned()), COUNT_BUCKETS)
            });
        let recorder = builder.map_err(|_| EndpointError::Recorder)?.build_recorder();
        let page = Self { handle: recorder.handle(), retired: Arc::default() };
        metrics::set_global_recorder(Aliases(recorder)).map_err(|_| EndpointError::Recorder)?;
        describe();
        gauge!(names::BUILD_INFO.name, "version" => env!("CARGO_PKG_VERSION")).set(1);
        let handle = page.handle.clone();
        tokio::spawn(async move {
            loop {
                sleep(UPKEEP).await;
                handle.run_upkeep();
            }
        });
        Ok(page)
    }
}

/// An error from [`Endpoint::open`].
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    /// The address cannot be bound.
    #[error("can't serve metrics on TCP {address}: {why}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The reason.
        why: String,
    },
    /// A global metrics recorder is already installed.
    #[error("a metrics recorder is already installed")]
    Recorder,
    /// Called outside a tokio runtime.
    #[error("the metrics endpoint must be opened inside a tokio runtime")]
    NoRuntime,
}

impl Endpoint {
    /// Listens on `address` and installs the global metrics recorder.
    ///
    /// # Errors
    /// Fails if the address cannot be bound, another recorder is installed, or there is no tokio runtime.
    pub fn open(address: SocketAddr) -> Result<Self, EndpointError> {
        Self::open_for(address, Hosts::new(&[]), Monitor::default())
    }

    /// Like [`Endpoint::open`], with the host names that clients may use, and the pages of a server.
    pub(crate) fn open_for(
        address: SocketAddr,
        hosts: Hosts,
        monitor: Monitor,
    ) -> Result<Self, EndpointError> {
        let runtime = tokio::runtime::Handle::try_current().map_err(|_| EndpointError::NoRuntime)?;
        let listener =
            listen(address).map_err(|error| EndpointError::Listen { address, why: error.to_string() })?;
        let page = Page::install()?;
        let server =
            runtime.spawn(monitor.serve(vec![Listener::Tcp(listener, None)], Some(page.clone()), hosts));
        Ok(Self { server, page })
    }

    /// Returns a handle for serving the same metrics elsewhere.
    #[must_use]
    pub fn page(&self) -> Page {
        self.page.clone()
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.server.abort();
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = net::TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_current_node_id_and_later_ones_are_reported() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let page = Page { handle: recorder.handle(), retired: Arc::default() };
        let record = |id: u64| {
            metrics::with_local_recorder(&recorder, || gauge!("up", "node" => id.to_string()).set(1));
        };
        let reported = || [3, 4, 33].map(|id| page.render().contains(&format!("up{{node=\"{id}\"}}")));
        record(3);
        page.retire_except(None);
        record(4);
        record(33);
        assert_eq!(reported(), [false, true, true]);
        page.retire_except(Some(33));
        assert_eq!(reported(), [false, false, true]);
        // Another cluster can assign a former id.
        page.retire_except(Some(3));
        assert_eq!(reported(), [true, false, false]);
    }
}
