//! Finds the HTTP requests for host names that are not this node's.
//!
//! A web page can make its own name resolve to this node's address (DNS rebinding). The browser then treats the node as
//! part of the page's origin. Without TLS or authentication, only the `Host` header shows that. A page controls
//! most other headers, so the check applies to every request.

use std::{net::IpAddr, sync::Arc};

use http::{HeaderMap, Uri, header, uri::Authority};
use rustix::system::uname;

/// The body of a refusal.
pub(crate) const FOREIGN_HOST: &str = "quorate: the Host header is not a name of this node, so a web page may have sent \
    this request. Use the node's IP address, or allow the name with --allowed-hosts (`quorate etcd`: --host-whitelist)";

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

    /// Returns whether a request is for a name that is not this node's.
    pub(crate) fn refuses(&self, uri: &Uri, headers: &HeaderMap) -> bool {
        let authority = uri.authority().map(|authority| authority.as_str().as_bytes());
        let Some(host) = authority.or_else(|| Some(headers.get(header::HOST)?.as_bytes())) else {
            // Health checks of HTTP/1.0 name no host, and a page cannot omit it.
            return false;
        };
        let allows_any = self.0.iter().any(|name| name == "*");
        !allows_any && !host_of(host).is_some_and(|host| self.contains(&host))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn refuses(names: &[&str], host: &str) -> bool {
        let request = http::Request::get("/").header(header::HOST, host).body(()).unwrap();
        let names = Vec::from_iter(names.iter().map(ToString::to_string));
        Hosts::new(&names).refuses(request.uri(), request.headers())
    }

    #[test]
    fn a_request_may_use_only_addresses_and_known_names() {
        let names = ["http://N1.example:2379/", "n1:2380"];
        for own in ["127.0.0.1:1", "[::1]:1", "10.1.2.3", "localhost:1", "a.localhost", "n1.EXAMPLE.:9", "n1"]
        {
            assert!(!refuses(&names, own), "{own}");
        }
        for other in ["other.example:1", "127.0.0.1.example", "localhost.example", "x.n1.example", "a b", ""]
        {
            assert!(refuses(&names, other), "{other}");
            assert!(!refuses(&["*"], other), "{other}");
        }
        assert!(!Hosts::default().refuses(&Uri::from_static("/"), &HeaderMap::new()));
    }
}
