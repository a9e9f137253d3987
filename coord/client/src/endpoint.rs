//! Client endpoints.

use std::{fmt, str::FromStr};

use quorate_coord_api::support::endpoint::Parts;

use super::Error;

/// The client address of a node: `http://HOST:PORT`, `https://HOST:PORT` or `HOST:PORT`. Without a scheme,
/// TLS is used if the client has a [`Tls`](super::Tls) configuration or an `https://` endpoint. A client uses TLS for all
/// of its endpoints, or for none.
///
/// Parsing ignores surrounding whitespace, trailing slashes and the case of the scheme.
///
/// ```
/// use quorate_coord_client::Endpoint;
///
/// let endpoint: Endpoint = "localhost:2379".parse()?;
/// assert_eq!(endpoint.to_string(), "localhost:2379");
/// assert_eq!(endpoint.decided(true).to_string(), "https://localhost:2379");
/// assert!("localhost".parse::<Endpoint>().is_err());
/// # Ok::<(), quorate_coord_client::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Endpoint {
    /// `None` if no scheme was given.
    tls: Option<bool>,
    /// IPv6 addresses are in brackets.
    host: String,
    port: u16,
}

impl Endpoint {
    /// Sets the scheme according to `tls`, unless the endpoint already has one.
    #[doc(alias = "with_default_scheme")]
    #[must_use]
    pub fn decided(self, tls: bool) -> Self {
        Self { tls: self.tls.or(Some(tls)), ..self }
    }

    /// Returns whether the scheme is `https://`.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.tls == Some(true)
    }

    /// The host name or IP address.
    #[must_use]
    pub fn host(&self) -> &str {
        self.host.trim_start_matches('[').trim_end_matches(']')
    }

    /// The TCP port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl FromStr for Endpoint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let Parts { tls, host, port } = text.parse().map_err(Error::Configuration)?;
        Ok(Self { tls, host, port })
    }
}

/// Formats the endpoint so that it parses back to the same value: a URL, or `HOST:PORT` if it has no scheme.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.tls {
            Some(true) => f.write_str("https://")?,
            Some(false) => f.write_str("http://")?,
            None => {}
        }
        write!(f, "{}:{}", self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> String {
        text.parse::<Endpoint>().map_or_else(|error| error.to_string(), |endpoint| endpoint.to_string())
    }

    #[test]
    fn urls_and_addresses() {
        assert_eq!(
            shown("127.0.0.1:1"),
            "127.0.0.1:1",
            "or it would not be taken for TLS where there are certificates"
        );
        assert_eq!(shown("http://localhost:2/"), "http://localhost:2");
        assert_eq!(shown("https://[::1]:3"), "https://[::1]:3");
        assert_eq!("[::1]:3".parse::<Endpoint>().unwrap().host(), "::1");
        assert_eq!(shown("\u{feff} HTTPS://a:1//\r\n"), "https://a:1");
        for (wrong, cause) in [
            ("", "it is empty"),
            ("localhost", "the port is missing"),
            ("http://[::1]", "the port is missing"),
            ("a:0", "the port must be from 1 to 65535"),
            ("a:99999", "the port must be from 1 to 65535"),
            (":1", "the host is missing"),
            ("::1:2379", "it has several colons; an IPv6 address needs brackets"),
            ("a:1/b", "an endpoint has no path or query"),
            ("http://a:1?x", "an endpoint has no path or query"),
            ("a:1,b:2", "it contains ','"),
            ("a:1;b:2", "separate endpoints with commas"),
            ("u@a:1", "an endpoint has no user name"),
        ] {
            assert_eq!(shown(wrong), format!("\"{wrong}\" is not HOST:PORT: {cause}"));
        }
        assert!(shown("unix://a:1").contains("neither http:// nor https://"));
    }

    #[test]
    fn the_tls_default_applies_only_without_a_scheme() {
        let of = |text: &str, tls| text.parse::<Endpoint>().unwrap().decided(tls).is_tls();
        assert_eq!([of("a:1", true), of("a:1", false)], [true, false]);
        assert_eq!([of("http://a:1", true), of("https://a:1", false)], [false, true]);
    }
}
