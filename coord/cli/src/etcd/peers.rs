//! Translates etcd's peer and clustering settings.

use std::{collections::BTreeMap, net::SocketAddr};

use quorate_coord_api::support::input;
use quorate_coord_server::node::{
    self, Address, ListenUrl,
    settings::{DEFAULT_PEER, SECRET_VARIABLE},
    values,
};
use quorate_storage_redb::RedbStore;

use super::settings::Settings;
use crate::{Failure, Result, variables::Variables};

const ADVERTISE: &str = "initial-advertise-peer-urls";
const LISTEN: &str = "listen-peer-urls";
const CLUSTER: &str = "initial-cluster";
const STATE: &str = "initial-cluster-state";

/// Sets how the member named `name` reaches its peers, unless it runs alone without a peer port.
pub(super) fn apply(
    settings: &mut Settings,
    name: &str,
    variables: &Variables,
    node: &mut node::Settings,
) -> Result {
    let join_only = settings.parse(STATE, |state| match state.to_ascii_lowercase().as_str() {
        "new" => Ok(false),
        "existing" => Ok(true),
        _ => Err(format!("expected new or existing, not {state:?}")),
    })?;
    let advertised = settings.parse(ADVERTISE, values::peer_urls)?;
    let default_url = default_url(settings)?;
    let members = settings.parse(CLUSTER, members)?.unwrap_or_else(|| {
        [(name.to_owned(), advertised.clone().unwrap_or_else(|| vec![default_url]))].into()
    });
    let own = members.get(name).ok_or_else(|| {
        settings.error(CLUSTER, &format!("it has no member named {name:?}, which is this member's --name"))
    })?;
    if advertised.is_some_and(|advertised| !advertised.iter().any(|url| is_same(url, &own[0]))) {
        let why = format!("it lacks {}, which --{CLUSTER} lists for {name:?}: spell both alike", own[0]);
        return Err(settings.error(ADVERTISE, &why));
    }
    // etcd ignores the state at a restart, and a member that lists only itself has nobody to join.
    let restarts_alone = members.len() == 1 && matches!(RedbStore::identity_in(&node.data), Ok(Some(_)));
    let join_only = join_only == Some(true) && !restarts_alone;
    let listeners = settings.parse(LISTEN, listeners)?.unwrap_or_else(|| vec![DEFAULT_PEER]);

    if !trust(settings, variables, node)? {
        let remedy = format!(
            "set {SECRET_VARIABLE} on every member to the same value from `quorate secret`, or give \
             --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
        );
        if members.len() > 1 || join_only {
            return Err(Failure::new(format!(
                "peers are always authenticated and encrypted, also with http:// peer URLs: {remedy}"
            )));
        }
        if [ADVERTISE, LISTEN, CLUSTER].iter().any(|flag| settings.is_set(flag)) {
            settings
                .notices
                .push(format!("this member runs alone, without a peer port; to add members, {remedy}"));
        }
        return Ok(());
    }
    if node.ca.is_some() {
        settings.notices.push(
            "any certificate of --peer-trusted-ca-file for both server and client use is accepted as a peer's, from \
             any address: do not issue such certificates to clients"
                .to_owned(),
        );
    }
    let advertise = own[0].clone();
    let listen = listeners.iter().find(|address| is_same(&address.to_string(), &advertise));
    let listen = *listen
        .or_else(|| listeners.iter().find(|address| !address.ip().is_loopback()))
        .unwrap_or(&listeners[0]);
    if listeners.len() > 1 || own.len() > 1 {
        settings
            .notices
            .push(format!("a member has one peer address: using {advertise}, and listening on {listen}"));
    }
    node.peers = members.into_values().filter_map(|addresses| addresses.into_iter().next()).collect();
    (node.advertise, node.listen_peer, node.join_only) = (Some(advertise), Some(listen), join_only);
    Ok(())
}

/// Returns the peer URL of a member that states none.
///
/// etcd needs the `initial-*` flags only once, so RKE2 omits them at a restart. A node announces its address at
/// every start, and etcd's default would lead its peers to their own machines.
fn default_url(settings: &Settings) -> Result<String> {
    let urls = settings.parse(LISTEN, ListenUrl::parse_list)?.unwrap_or_default();
    let candidates = urls.iter().filter_map(|url| match url.address {
        Address::Ip(at) if at != DEFAULT_PEER && at.port() != 0 && !at.ip().is_unspecified() => {
            Some((at, url))
        }
        Address::Ip(_) | Address::Unix(_) => None,
    });
    let best = candidates.min_by_key(|(at, _)| at.ip().is_loopback());
    Ok(best.map_or_else(|| "http://localhost:2380".to_owned(), |(_, url)| url.to_string()))
}

/// Parses `NAME=URL,…` into each member's URLs, of which there is at least one.
fn members(text: &str) -> Result<BTreeMap<String, Vec<String>>, String> {
    let mut members: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for item in text.split(',').map(input::trim).filter(|item| !item.is_empty()) {
        let (name, url) = item.split_once('=').ok_or_else(|| format!("{item:?} is not NAME=URL"))?;
        let url = values::peer_url(url)?;
        if members.values().flatten().any(|other| is_same(other, &url)) {
            return Err(format!("{url} is listed twice"));
        }
        members.entry(input::trim(name).to_owned()).or_default().push(url);
    }
    Ok(members)
}

fn is_same(one: &str, other: &str) -> bool {
    values::without_scheme(one).eq_ignore_ascii_case(values::without_scheme(other))
}

/// Parses a list of at least one URL.
fn listeners(text: &str) -> Result<Vec<SocketAddr>, String> {
    let address = |url: ListenUrl| match url.address {
        Address::Ip(address) => Ok(address),
        Address::Unix(_) => Err("peers use UDP, so they cannot use a Unix socket".to_owned()),
    };
    ListenUrl::parse_list(text)?.into_iter().map(address).collect()
}

/// Sets the peer credentials, and returns whether there are any.
fn trust(settings: &Settings, variables: &Variables, node: &mut node::Settings) -> Result<bool> {
    let names = ["peer-cert-file", "peer-key-file", "peer-trusted-ca-file"];
    let has_certificates = names.iter().any(|name| settings.is_set(name));
    if let Some(missing) = names.iter().find(|name| has_certificates && !settings.is_set(name)) {
        let why = "it is missing: peers verify each other, which takes a certificate, its key and a CA";
        return Err(settings.error(missing, why));
    }

    node.cert = settings.path("peer-cert-file")?;
    node.key = settings.path("peer-key-file")?;
    node.ca = settings.path("peer-trusted-ca-file")?;
    node.secret_file = settings.path("secret-file")?;
    node.launch.has_secret_variable = variables.contains_key(SECRET_VARIABLE);
    let has_any = has_certificates || node.secret_file.is_some() || node.launch.has_secret_variable;
    if !has_any && settings.is_true("peer-client-cert-auth") {
        let why = "it needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file";
        return Err(settings.error("peer-client-cert-auth", why));
    }
    Ok(has_any)
}
