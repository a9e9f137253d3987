//! Service discovery on leased keys and watches.
//!
//! An instance is the key `PREFIX/SERVICE/ID`, with a value in the JSON format of etcd's `naming/endpoints`.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use quorate_coord_client::{Client, discovery::Instance};
//! use tonic::transport::{Channel, Endpoint};
//!
//! # async fn example(client: Client) -> Result<(), quorate_coord_client::Error> {
//! let discovery = client.discovery();
//!
//! // In the server: the instance stays registered for as long as `registration` lives.
//! let instance = Instance::new("web", "10.0.0.5:8080")?.with_tag("canary")?;
//! let registration = discovery.register(&instance, Duration::from_secs(10)).await?;
//!
//! // In its clients: a channel that balances requests over the current instances.
//! let (channel, sender) = Channel::balance_channel(1024);
//! let endpoint = |instance: &Instance| Endpoint::from_shared(format!("http://{}", instance.address())).ok();
//! tokio::spawn(discovery.watch("web").await?.feed(sender, endpoint));
//! # Ok(())
//! # }
//! ```

mod instance;
mod registration;
mod watcher;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
#[doc(inline)]
pub use quorate_coord_api::support::discovery::DEFAULT_PREFIX;
use quorate_coord_api::support::discovery::{check_name, check_prefix};

use super::{Client, Error, Get, KeyValue, Result};
pub use instance::Instance;
pub use registration::Registration;
pub use watcher::{Change, InstanceWatcher};

impl Client {
    /// Returns a handle for service discovery under [`DEFAULT_PREFIX`].
    #[must_use]
    pub fn discovery(&self) -> Discovery {
        Discovery { client: self.clone(), prefix: DEFAULT_PREFIX.into() }
    }
}

/// Registers, lists and watches service instances. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Discovery {
    client: Client,
    prefix: Arc<str>,
}

/// The keys of one service or of all services, in key order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Listing {
    /// The valid instances.
    pub instances: Vec<Instance>,
    /// The keys that were skipped, each with the reason why it is not a valid instance.
    pub malformed: Vec<(Bytes, String)>,
}

impl Listing {
    fn of(prefix: &str, kvs: impl IntoIterator<Item = KeyValue>) -> Self {
        let mut listing = Self::default();
        for kv in kvs {
            match Instance::decode(prefix, &kv.key, &kv.value) {
                Ok(instance) => listing.instances.push(instance),
                Err(why) => listing.malformed.push((kv.key, why)),
            }
        }
        listing
    }
}

impl Discovery {
    /// Uses another key prefix. DNS and Prometheus see only the nodes' `--service-prefix`.
    ///
    /// # Errors
    /// [`Error::Configuration`] if the prefix does not end with a slash.
    pub fn with_prefix(self, prefix: &str) -> Result<Self> {
        check_prefix(prefix).map_err(Error::Configuration)?;
        Ok(Self { prefix: prefix.into(), ..self })
    }

    /// Registers an instance, replacing any with the same service and id, and keeps it registered. If the
    /// process dies, the instance is removed once `ttl` has passed.
    ///
    /// # Errors
    /// If the user may not write the key, or the cluster is unreachable.
    pub async fn register(&self, instance: &Instance, ttl: Duration) -> Result<Registration> {
        Registration::start(self.client.clone(), instance.0.encode(&self.prefix), ttl).await
    }

    /// Lists the instances of a service.
    ///
    /// # Errors
    /// If the name is invalid, or as [`Client::run`].
    pub async fn list(&self, service: &str) -> Result<Listing> {
        self.read(self.prefix_of(service)?).await
    }

    /// Lists the instances of all services.
    ///
    /// # Errors
    /// As [`Client::run`].
    pub async fn list_all(&self) -> Result<Listing> {
        self.read(self.prefix.to_string()).await
    }

    /// Reports the current instances of a service, and then each change.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    pub async fn watch(&self, service: &str) -> Result<InstanceWatcher> {
        InstanceWatcher::start(self.clone(), self.prefix_of(service)?).await
    }

    async fn read(&self, keys: String) -> Result<Listing> {
        Ok(Listing::of(&self.prefix, self.client.run(Get::prefix(keys)).await?.kvs))
    }

    fn prefix_of(&self, service: &str) -> Result<String> {
        check_name("service name", service).map_err(Error::Configuration)?;
        Ok(format!("{}{service}/", self.prefix))
    }
}
