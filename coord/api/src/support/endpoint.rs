//! Parses `HOST:PORT`, with or without a scheme.

use std::str::FromStr;

use tonic::codegen::http::Uri;

use super::input;

/// The parts of a node's client address.
#[derive(Debug)]
pub struct Parts {
    /// `None` if no scheme was given.
    pub tls: Option<bool>,
    /// IPv6 addresses are in brackets.
    pub host: String,
    pub port: u16,
}

impl FromStr for Parts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = |why: &str| format!("{text:?} {why}");
        let url = input::url(text);
        let (tls, rest) = match url.split_once("://") {
            Some(("http", rest)) => (Some(false), rest),
            Some(("https", rest)) => (Some(true), rest),
            Some((scheme, _)) => {
                return Err(wrong(&format!(
                    "has an unsupported scheme: {scheme}:// is neither http:// nor https://"
                )));
            }
            None => (None, url.as_str()),
        };
        let form = || wrong(&format!("is not HOST:PORT: {}", fault(rest)));
        let uri: Uri = format!("http://{rest}").parse().map_err(|_| form())?;
        match (uri.host(), uri.port_u16()) {
            (Some(host), Some(port))
                if port > 0 && !host.is_empty() && uri.path() == "/" && !rest.contains(['@', '/', '?']) =>
            {
                Ok(Self { tls, host: host.to_owned(), port })
            }
            _ => Err(form()),
        }
    }
}

/// Explains why `address` is not `HOST:PORT`.
fn fault(address: &str) -> String {
    let is_foreign = |c: &char| !c.is_ascii_alphanumeric() && !".-_:[]%".contains(*c);
    let cause = match (address.chars().find(is_foreign), address.rsplit_once(':')) {
        (Some('/' | '?'), _) => "an endpoint has no path or query",
        (Some('@'), _) => "an endpoint has no user name",
        (Some(';'), _) => "separate endpoints with commas",
        (Some(c), _) => return format!("it contains {c:?}"),
        _ if address.is_empty() => "it is empty",
        _ if address.ends_with([']', ':']) => "the port is missing",
        (_, None) => "the port is missing",
        (_, Some(("", _))) => "the host is missing",
        (_, Some((host, _))) if host.contains(':') && !host.starts_with('[') => {
            "it has several colons; an IPv6 address needs brackets"
        }
        (_, Some((_, port))) if !matches!(port.parse::<u16>(), Ok(1..)) => "the port must be from 1 to 65535",
        _ => "the host is not valid",
    };
    cause.to_owned()
}
