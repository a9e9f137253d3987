//! The Prometheus scrape endpoint.

use std::{
    io,
    net::{self, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use metrics::gauge;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use quorate_runtime_tokio::metrics::names::{COUNT_BUCKETS, SECONDS_BUCKETS};
use tokio::{net::TcpListener, task::JoinHandle, time::sleep};

use super::{describe, etcd::Aliases, listener, messaging, names};
use crate::Hosts;

/// How often histogram buffers are drained, which keeps them small.
const UPKEEP: Duration = Duration::from_secs(1);

/// Serves the process's metrics at `http://ADDRESS/metrics` in the Prometheus text format.
///
/// The endpoint has no TLS and no authentication. Dropping it stops the server, but metrics are recorded for
/// the life of the process.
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
    retired: Arc<Mutex<Vec<String>>>,
}

impl Page {
    /// Renders the current metrics in the Prometheus text format.
    #[must_use]
    pub fn render(&self) -> String {
        let mut text = self.handle.render();
        messaging::render(&mut text);
        let retired = self.retired.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if retired.is_empty() {
            return text;
        }
        text.split_inclusive('\n').filter(|line| !retired.iter().any(|label| line.contains(label))).collect()
    }

    /// Stops reporting the series of a node id that this process no longer uses.
    pub(crate) fn retire(&self, node: u64) {
        self.retired.lock().unwrap_or_else(PoisonError::into_inner).push(format!("node=\"{node}\""));
    }

    /// Reports the series of a node id again. Another cluster can assign the same id.
    pub(crate) fn resume(&self, node: u64) {
        let label = format!("node=\"{node}\"");
        self.retired.lock().unwrap_or_else(PoisonError::into_inner).retain(|retired| *retired != label);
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
        Self::open_for(address, Hosts::new(&[]))
    }

    /// Like [`Endpoint::open`], with the host names that browsers may use.
    pub(crate) fn open_for(address: SocketAddr, hosts: Hosts) -> Result<Self, EndpointError> {
        let runtime = tokio::runtime::Handle::try_current().map_err(|_| EndpointError::NoRuntime)?;
        let listener =
            listen(address).map_err(|error| EndpointError::Listen { address, why: error.to_string() })?;
        let page = Page::install()?;
        let server = runtime.spawn(listener::serve(listener, page.clone(), hosts));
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
