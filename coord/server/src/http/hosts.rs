//! Refuses browser requests for host names that are not this node's.
//!
//! A web page can make its own name resolve to this node's address (DNS rebinding). The browser then treats the node as
//! part of the page's origin. Without TLS or authentication, only the `Host` header shows that.

use std::{net::IpAddr, sync::Arc};

use http::{HeaderMap, Uri, header, uri::Authority};
use rustix::system::uname;

/// The body of a refusal.
pub(crate) const FOREIGN_HOST: &str = "quorate: browsers may not use this host name. Use the node's address, or allow \
    the name with --allowed-hosts (`quorate etcd`: --host-whitelist)";

/// The names of this node, besides IP addresses and `localhost`. `*` stands for any name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hosts(Arc<[String]>);

impl Hosts {
    /// Takes names, addresses or URLs, and adds the machine's name.
    pub(crate) fn new(names: &[String]) -> Self {
        let machine = uname().nodename().to_str().ok().map(str::to_owned);
        let hosts = names.iter().chain(&machine).filter_map(|name| {
            let address = name.split_once("://").map_or(name.as_str(), |(_, address)| address);
            host_of(address.trim().trim_end_matches('/').as_bytes())
        });
        Self(hosts.collect())
    }

    /// Returns whether a browser sent this request to a name that is not this node's.
    pub(crate) fn refuses(&self, uri: &Uri, headers: &HeaderMap) -> bool {
        if !is_from_browser(headers) {
            return false;
        }
        let authority = uri.authority().map(|authority| authority.as_str().as_bytes());
        let host = authority.or_else(|| Some(headers.get(header::HOST)?.as_bytes())).and_then(host_of);
        !self.0.iter().any(|name| name == "*") && !host.is_some_and(|host| self.contains(&host))
    }

    fn contains(&self, host: &str) -> bool {
        let is_address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok();
        is_address
            || host == "localhost"
            || host.ends_with(".localhost")
            || self.0.iter().any(|name| name == host)
    }
}

/// Checks arbitrary input as a `Host` header.
#[cfg(feature = "fuzz")]
pub fn fuzz(bytes: &[u8]) {
    let _is_allowed = host_of(bytes).is_some_and(|host| Hosts::default().contains(&host));
}

fn host_of(authority: &[u8]) -> Option<String> {
    Some(Authority::try_from(authority).ok()?.host().trim_end_matches('.').to_ascii_lowercase())
}

/// A browser sends `Origin` with every request that can change data. A plaintext GET may have only its user agent and
/// language, which other programs that call themselves Mozilla do not both send.
fn is_from_browser(headers: &HeaderMap) -> bool {
    let is_mozilla =
        headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));
    headers.contains_key(header::ORIGIN)
        || headers.contains_key(header::REFERER)
        || headers.contains_key("sec-fetch-site")
        || is_mozilla && headers.contains_key(header::ACCEPT_LANGUAGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refuses(names: &[&str], host: &str, headers: &[(&'static str, &str)]) -> bool {
        let mut request = http::Request::get("/").header(header::HOST, host);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (names, request): (Vec<String>, _) =
            (names.iter().map(ToString::to_string).collect(), request.body(()).unwrap());
        Hosts::new(&names).refuses(request.uri(), request.headers())
    }

    #[test]
    fn a_browser_may_use_only_addresses_and_known_names() {
        let (names, page) = (["http://N1.example:2379/", "n1:2380"], [("origin", "http://any")]);
        for own in ["127.0.0.1:1", "[::1]:1", "10.1.2.3", "localhost:1", "a.localhost", "n1.EXAMPLE.:9", "n1"]
        {
            assert!(!refuses(&names, own, &page), "{own}");
        }
        for other in ["other.example:1", "127.0.0.1.example", "localhost.example", "x.n1.example", "a b", ""]
        {
            assert!(refuses(&names, other, &page), "{other}");
            assert!(!refuses(&["*"], other, &page), "{other}");
        }
    }

    #[test]
    fn only_browsers_are_refused() {
        let mozilla = ("user-agent", "Mozilla/5.0");
        assert!(refuses(&[], "other.example", &[mozilla, ("accept-language", "en")]));
        assert!(refuses(&[], "other.example", &[("sec-fetch-site", "same-origin")]));
        // curl, PowerShell and Node.js.
        for headers in [&[][..], &[mozilla], &[("accept-language", "*"), ("sec-fetch-mode", "cors")]] {
            assert!(!refuses(&[], "other.example", headers), "{headers:?}");
        }
    }
}
