//! Translates etcd's settings for the client and metrics listeners.

use std::{ops::RangeInclusive, path::PathBuf};

use quorate_coord_api::support::input;
use quorate_coord_server::{
    Limits, TlsPolicy,
    node::{self, ListenUrl, values},
};

use super::settings::Settings;
use crate::Result;

/// Sets the node's listeners, their TLS and their limits. Returns the listeners that serve only HTTP.
pub(super) fn apply(settings: &mut Settings, node: &mut node::Settings) -> Result<Vec<ListenUrl>> {
    node.listen_metrics_urls =
        settings.parse("listen-metrics-urls", ListenUrl::parse_list)?.unwrap_or_default();
    // The default has no TLS, even with a certificate.
    let listen = settings.parse("listen-client-urls", ListenUrl::parse_list)?;
    node.listen_client_urls = listen.unwrap_or_else(|| node.client_listeners());
    node.advertise_client_urls =
        settings.parse("advertise-client-urls", values::advertised_urls)?.unwrap_or_default();
    node.allowed_hosts = settings.parse("host-whitelist", values::hosts)?.unwrap_or_default();
    node.auth_token_ttl = settings.number("auth-token-ttl")?.unwrap_or(node.auth_token_ttl);
    for name in ["experimental-watch-progress-notify-interval", "watch-progress-notify-interval"] {
        let interval = settings.parse(name, values::duration)?;
        node.watch_progress_notify_interval = interval.unwrap_or(node.watch_progress_notify_interval);
    }
    node.limit_txn_ops = limit(settings, "max-txn-ops", &Limits::TXN_OPS)?.unwrap_or(node.limit_txn_ops);
    node.limit_request_bytes =
        limit(settings, "max-request-bytes", &Limits::REQUEST_BYTES)?.unwrap_or(node.limit_request_bytes);

    [node.client_tls_cert, node.client_tls_key, node.client_tls_ca] = certificates(settings)?;
    node.launch.tls_policy = policy(settings)?;
    let why = "it would have no effect, because --listen-client-urls has no https:// or unixs:// URL";
    if !node.listen_client_urls.iter().any(|url| url.tls) {
        if settings.is_true("client-cert-auth") {
            return Err(settings.error("client-cert-auth", why));
        }
        if settings.is_set("trusted-ca-file") {
            return Err(settings.error("trusted-ca-file", why));
        }
    }
    let http_urls = add_http_listeners(settings, node)?;
    if node.client_tls_cert.is_none() && node.advertise.is_none() {
        // A member with peers satisfies these with TLS 1.3.
        let is_given =
            |name: &&str| settings.text(name).is_some_and(|value| !value.eq_ignore_ascii_case("TLS1.2"));
        if let Some(name) = ["cipher-suites", "tls-min-version"].into_iter().find(is_given) {
            return Err(settings.error(name, "it would have no effect, because no listener has TLS"));
        }
    }
    if settings.is_set("trusted-ca-file") {
        let plain = node.listen_client_urls.iter().filter(|url| !url.tls);
        settings
            .notices
            .extend(plain.map(|url| format!("{url} has no TLS, so its clients need no certificate")));
    }
    Ok(http_urls)
}

/// Returns the nearest supported value of a limit. etcd takes any, and deployments often raise one far beyond their needs.
fn limit(settings: &mut Settings, name: &str, range: &RangeInclusive<usize>) -> Result<Option<usize>> {
    let Some(given) = settings.number::<usize>(name)? else { return Ok(None) };
    let applied = given.clamp(*range.start(), *range.end());
    if applied != given {
        settings.notices.push(format!("--{name} is {applied}, the nearest supported value to {given}"));
    }
    Ok(Some(applied))
}

/// Adds the listeners that serve only HTTP to the node's client listeners, and returns them.
fn add_http_listeners(settings: &Settings, node: &mut node::Settings) -> Result<Vec<ListenUrl>> {
    let Some(urls) = settings.parse("listen-client-http-urls", ListenUrl::parse_list)? else {
        return Ok(Vec::new());
    };

    // Clients expect gRPC at the advertised URLs, so settle those first.
    node.advertise_client_urls = node.client_urls();
    node.listen_client_urls.extend_from_slice(&urls);
    Ok(urls)
}

/// Returns the certificate, its key and the CA.
fn certificates(settings: &Settings) -> Result<[Option<PathBuf>; 3]> {
    let cert = settings.path("cert-file")?;
    let key = settings.path("key-file")?;
    let ca = settings.path("trusted-ca-file")?;

    if settings.is_true("client-cert-auth") && ca.is_none() {
        return Err(
            settings.error("client-cert-auth", "it needs --trusted-ca-file; the system's CAs are not used")
        );
    }
    match (&cert, &key, &ca) {
        (Some(_), Some(_), _) | (None, None, None) => Ok([cert, key, ca]),
        (Some(_), None, _) => Err(settings.error("cert-file", "it needs --key-file")),
        (None, Some(_), _) => Err(settings.error("key-file", "it needs --cert-file")),
        (None, None, Some(_)) => {
            Err(settings.error("trusted-ca-file", "it needs --cert-file and --key-file"))
        }
    }
}

fn policy(settings: &Settings) -> Result<TlsPolicy> {
    let suites = settings.parse("cipher-suites", |text| input::items(text).map(suite).collect())?;
    let only_tls13 =
        settings.parse("tls-min-version", |version| match version.to_ascii_uppercase().as_str() {
            "TLS1.2" => Ok(false),
            "TLS1.3" => Ok(true),
            _ => Err(format!("expected TLS1.2 or TLS1.3, not {version:?}")),
        })?;
    Ok(TlsPolicy {
        anonymous: !settings.is_true("client-cert-auth"),
        tls12_suites: if only_tls13 == Some(true) { Some(Vec::new()) } else { suites },
    })
}

/// Returns a cipher suite's IANA name. Go also accepts the ChaCha20 suites without their hash.
fn suite(name: &str) -> Result<String, String> {
    match name {
        _ if !name.starts_with("TLS_") => Err(format!("{name:?} is not the IANA name of a cipher suite")),
        _ if name.ends_with("POLY1305") => Ok(format!("{name}_SHA256")),
        _ => Ok(name.to_owned()),
    }
}
