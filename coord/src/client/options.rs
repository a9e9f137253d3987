//! What a client is told at its beginning.

use std::{fmt, time::Duration};

use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use super::{Client, Endpoint, Error, Result};
use crate::input;

/// How a client behaves. [`Client::connect`] takes it as it is by default.
///
/// ```no_run
/// use std::time::Duration;
/// use quorate_coord::client::{Options, Tls};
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
}

/// Who asks.
#[derive(Clone)]
pub(super) struct User {
    pub(super) name: String,
    pub(super) password: String,
    /// Tried if the cluster rejects `password`.
    pub(super) fallback: Option<String>,
}

/// Without the password.
impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("User").field(&self.name).finish()
    }
}

impl Default for Options {
    fn default() -> Self {
        Self { timeout: Duration::from_secs(10), user: None, tls: None, in_order: false, on_trouble: None }
    }
}

impl Options {
    /// Neither TLS nor a user; ten seconds for a request.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// How long a request may take, all attempts together. Ten seconds by default, which outlasts an election.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Who asks, where users are known. The client logs in when it has to, and again when its token is no longer taken.
    #[must_use]
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.user = Some(User { name: name.into(), password: password.into(), fallback: None });
        self
    }

    /// Sets a second password for the user, which is tried if the cluster rejects the first.
    #[cfg(feature = "server")]
    pub(crate) fn fallback_password(mut self, password: &str) -> Self {
        if let Some(user) = self.user.as_mut().filter(|user| user.password != password) {
            user.fallback = Some(password.to_owned());
        }
        self
    }

    /// Speaks TLS with endpoints that are not `http://`.
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Begins with the first endpoint. By default a client begins with any, so that many clients share the nodes. Either way it
    /// stays with one until that fails.
    #[must_use]
    pub fn in_order(mut self) -> Self {
        self.in_order = true;
        self
    }

    /// Tells why no node has taken a request for two seconds: once for each, while the client goes on trying until its time is up.
    #[must_use]
    pub fn on_trouble(mut self, tell: fn(why: &str)) -> Self {
        self.on_trouble = Some(tell);
        self
    }

    /// A client that has reached a node, and logged in if it has a user.
    ///
    /// Each item is one [`Endpoint`] or a list of them, separated by commas or whitespace.
    ///
    /// # Errors
    /// If an endpoint or a certificate is not valid, none of the nodes can be reached in time, or the password is wrong.
    pub async fn connect<E: ToString>(self, endpoints: impl IntoIterator<Item = E>) -> Result<Client> {
        let client = self.connect_lazy(endpoints)?;
        client.nodes.reach().await?;
        Ok(client)
    }

    /// A client that connects when it is first used. It must be made within a tokio runtime.
    ///
    /// `endpoints` is as in [`connect`](Self::connect).
    ///
    /// # Errors
    /// If an endpoint or a certificate is not valid.
    pub fn connect_lazy<E: ToString>(self, endpoints: impl IntoIterator<Item = E>) -> Result<Client> {
        let lists: Vec<String> = endpoints.into_iter().map(|list| list.to_string()).collect();
        let endpoints = lists.iter().flat_map(|list| input::items(list)).map(str::parse::<Endpoint>);
        Client::new(self, endpoints.collect::<Result<_>>()?)
    }
}

/// Whom to trust, and who the client is. Files are PEM; they are taken as bytes.
#[derive(Clone, Default)]
pub struct Tls {
    authorities: Vec<Vec<u8>>,
    identity: Option<(Vec<u8>, Vec<u8>)>,
    server_name: Option<String>,
}

/// Without the key.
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
    /// Trusts the authorities that the machine trusts.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts these authorities, and not those of the machine.
    #[must_use]
    pub fn ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.authorities.push(pem.into());
        self
    }

    /// Shows this certificate, and any that follow in the file, to servers that ask for one; with its private key.
    #[must_use]
    pub fn identity(mut self, cert: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.identity = Some((cert.into(), key.into()));
        self
    }

    /// The name that servers' certificates must have, instead of the one in the endpoint.
    #[must_use]
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Checks that the client's certificate and key are usable, and returns the cause if they are not.
    #[cfg(feature = "server")]
    pub(crate) fn check_identity(&self) -> Result<(), String> {
        let Some((cert, key)) = &self.identity else { return Ok(()) };
        if String::from_utf8_lossy(key).contains("ENCRYPTED") {
            return Err(crate::tls_advice::ENCRYPTED_KEY.into());
        }
        let config = ClientTlsConfig::new().identity(Identity::from_pem(cert, key));
        let checked = tonic::transport::Endpoint::from_static("https://localhost").tls_config(config);
        checked.map(drop).map_err(|error| crate::tls_advice::explain(&super::error::root(&error)))
    }

    pub(super) fn config(&self) -> Result<ClientTlsConfig> {
        let mut config = ClientTlsConfig::new();
        for pem in &self.authorities {
            // One without would be taken, and then nobody trusted.
            if !pem.windows(CERTIFICATE.len()).any(|part| part == CERTIFICATE) {
                return Err(Error::Configuration("the file of authorities has no certificate in PEM".into()));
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
