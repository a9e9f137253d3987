//! Client configuration.

use std::{
    fmt, io,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use quorate_coord_api::support::input;
use tokio::io::DuplexStream;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use super::{Client, Endpoint, Error, Result};

/// The host name of an embedded node. The domain is reserved, so no real host has it.
pub(super) const IN_PROCESS: &str = "in-process.invalid";

/// Client configuration. [`Client::connect`] uses the defaults.
///
/// ```no_run
/// use std::time::Duration;
/// use quorate_coord_client::{Options, Tls};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let tls = Tls::new()
///     .ca(std::fs::read("ca.pem")?)
///     .identity(std::fs::read("client.pem")?, std::fs::read("client.key")?);
/// let client = Options::new()
///     .tls(tls)
///     .user("app", "secret")
///     .timeout(Duration::from_secs(3))
///     .connect(["node-1:2379", "node-2:2379", "node-3:2379"])
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Options {
    pub(super) timeout: Duration,
    pub(super) user: Option<User>,
    pub(super) tls: Option<Tls>,
    pub(super) in_order: bool,
    pub(super) on_trouble: Option<fn(&str)>,
    /// Takes the connections to the endpoint [`IN_PROCESS`].
    pub(super) dialer: Option<Dialer>,
}

/// Connects to the port of a server in this process.
#[derive(Clone)]
pub(super) struct Dialer(
    pub(super) Arc<dyn Fn(u16) -> BoxFuture<'static, io::Result<DuplexStream>> + Send + Sync>,
);

// `Options` is unwind safe, and a dialer keeps no state that a panic could break.
impl UnwindSafe for Dialer {}
impl RefUnwindSafe for Dialer {}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dialer")
    }
}

/// Login credentials.
#[derive(Clone)]
pub(super) struct User {
    pub(super) name: String,
    pub(super) password: String,
    /// Tried if the cluster rejects `password`.
    pub(super) fallback: Option<String>,
}

/// Omits the password.
impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("User").field(&self.name).finish()
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(10),
            user: None,
            tls: None,
            in_order: false,
            on_trouble: None,
            dialer: None,
        }
    }
}

impl Options {
    /// Returns the defaults: no TLS, no user and a request timeout of ten seconds.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the timeout for a request, including retries. The default of ten seconds outlasts an election.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the credentials. The client logs in when needed, and again when its token is rejected.
    #[must_use]
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.user = Some(User { name: name.into(), password: password.into(), fallback: None });
        self
    }

    /// Sets a second password for the user, which is tried if the cluster rejects the first.
    #[doc(hidden)]
    pub fn fallback_password(mut self, password: &str) -> Self {
        if let Some(user) = self.user.as_mut().filter(|user| user.password != password) {
            user.fallback = Some(password.to_owned());
        }
        self
    }

    /// Enables TLS for all endpoints, as one with the scheme `https://` does. The scheme `http://` is then refused.
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Starts with the first endpoint. By default a client starts with a random one, which spreads clients
    /// over the nodes. In both cases it uses that node until it fails.
    #[must_use]
    pub fn in_order(mut self) -> Self {
        self.in_order = true;
        self
    }

    /// Sets a callback that receives the reason when no node has accepted a request for two seconds. It is
    /// called once per request, and the client keeps retrying until the timeout.
    #[must_use]
    pub fn on_trouble(mut self, tell: fn(why: &str)) -> Self {
        self.on_trouble = Some(tell);
        self
    }

    /// Connects to a node, and logs in if a user is configured.
    ///
    /// Each item is one [`Endpoint`] or a list of them, separated by commas or whitespace.
    ///
    /// # Errors
    /// If an endpoint or certificate is invalid, no node can be reached in time, or the password is wrong.
    pub async fn connect<E: ToString>(self, endpoints: impl IntoIterator<Item = E>) -> Result<Client> {
        let client = self.connect_lazy(endpoints)?;
        client.nodes.reach().await?;
        Ok(client)
    }

    /// Creates a client that connects on first use. Must be called within a tokio runtime.
    ///
    /// `endpoints` is as in [`connect`](Self::connect).
    ///
    /// # Errors
    /// If an endpoint or certificate is invalid.
    pub fn connect_lazy<E: ToString>(self, endpoints: impl IntoIterator<Item = E>) -> Result<Client> {
        let lists: Vec<String> = endpoints.into_iter().map(|list| list.to_string()).collect();
        let endpoints = lists.iter().flat_map(|list| input::items(list)).map(str::parse::<Endpoint>);
        Client::new(self, endpoints.collect::<Result<_>>()?)
    }

    /// Creates a client of servers in this process. `dial` connects to the one with a given port.
    #[doc(hidden)]
    pub fn connect_in_process<F: Future<Output = io::Result<DuplexStream>> + Send + 'static>(
        self,
        ports: impl IntoIterator<Item = u16>,
        dial: impl Fn(u16) -> F + Send + Sync + 'static,
    ) -> Result<Client> {
        let dialer = Some(Dialer(Arc::new(move |port| dial(port).boxed())));
        Self { dialer, ..self }
            .connect_lazy(ports.into_iter().map(|port| format!("http://{IN_PROCESS}:{port}")))
    }
}

/// TLS configuration: trusted CAs and the client certificate, each given as the contents of a PEM file.
#[derive(Clone, Default)]
pub struct Tls {
    authorities: Vec<Vec<u8>>,
    identity: Option<(Vec<u8>, Vec<u8>)>,
    server_name: Option<String>,
}

/// Omits the private key.
impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("authorities", &self.authorities.len())
            .field("identity", &self.identity.is_some())
            .field("server_name", &self.server_name)
            .finish()
    }
}

impl Tls {
    /// Creates a configuration that trusts the system's root certificates.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts these CA certificates instead of the system's.
    #[must_use]
    pub fn ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.authorities.push(pem.into());
        self
    }

    /// Sets the client certificate chain and its private key, for servers that request one.
    #[must_use]
    pub fn identity(mut self, cert: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.identity = Some((cert.into(), key.into()));
        self
    }

    /// Sets the name to verify in server certificates, instead of the endpoint's host.
    #[must_use]
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Checks that the client's certificate and key are usable, and returns the cause if they are not.
    #[doc(hidden)]
    pub fn check_identity(&self) -> Result<(), String> {
        let Some((cert, key)) = &self.identity else { return Ok(()) };
        if String::from_utf8_lossy(key).contains("ENCRYPTED") {
            return Err(quorate_coord_api::support::tls_advice::ENCRYPTED_KEY.into());
        }
        let config = ClientTlsConfig::new().identity(Identity::from_pem(cert, key));
        let checked = tonic::transport::Endpoint::from_static("https://localhost").tls_config(config);
        checked
            .map(drop)
            .map_err(|error| quorate_coord_api::support::tls_advice::explain(&super::error::root(&error)))
    }

    pub(super) fn config(&self) -> Result<ClientTlsConfig> {
        let mut config = ClientTlsConfig::new();
        for pem in &self.authorities {
            // A file without certificates would otherwise be accepted, and no server would be trusted.
            if !pem.windows(CERTIFICATE.len()).any(|part| part == CERTIFICATE) {
                return Err(Error::Configuration("the CA file contains no PEM certificate".into()));
            }
            config = config.ca_certificate(Certificate::from_pem(pem));
        }
        if self.authorities.is_empty() {
            config = config.with_native_roots();
        }
        if let Some((cert, key)) = &self.identity {
            config = config.identity(Identity::from_pem(cert, key));
        }
        if let Some(name) = &self.server_name {
            config = config.domain_name(name);
        }
        Ok(config)
    }
}

const CERTIFICATE: &[u8] = b"-----BEGIN CERTIFICATE-----";
