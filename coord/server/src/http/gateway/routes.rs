//! Maps HTTP paths to gRPC methods.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock},
};

use http::uri::PathAndQuery;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};
use quorate_coord_api::pb::DESCRIPTORS;

/// The path prefixes: etcd's current one, and the older one that etcd 3.4 still serves.
const PREFIXES: [&str; 2] = ["/v3", "/v3beta"];

/// The path of each method in etcd's gateway, after the prefix. Three methods have two paths.
const PATHS: &[(&str, &str)] = &[
    ("/kv/range", "etcdserverpb.KV/Range"),
    ("/kv/put", "etcdserverpb.KV/Put"),
    ("/kv/deleterange", "etcdserverpb.KV/DeleteRange"),
    ("/kv/txn", "etcdserverpb.KV/Txn"),
    ("/kv/compaction", "etcdserverpb.KV/Compact"),
    ("/watch", "etcdserverpb.Watch/Watch"),
    ("/lease/grant", "etcdserverpb.Lease/LeaseGrant"),
    ("/lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("/kv/lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("/lease/keepalive", "etcdserverpb.Lease/LeaseKeepAlive"),
    ("/lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("/kv/lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("/lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("/kv/lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("/cluster/member/add", "etcdserverpb.Cluster/MemberAdd"),
    ("/cluster/member/remove", "etcdserverpb.Cluster/MemberRemove"),
    ("/cluster/member/update", "etcdserverpb.Cluster/MemberUpdate"),
    ("/cluster/member/list", "etcdserverpb.Cluster/MemberList"),
    ("/cluster/member/promote", "etcdserverpb.Cluster/MemberPromote"),
    ("/maintenance/alarm", "etcdserverpb.Maintenance/Alarm"),
    ("/maintenance/status", "etcdserverpb.Maintenance/Status"),
    ("/maintenance/defragment", "etcdserverpb.Maintenance/Defragment"),
    ("/maintenance/hash", "etcdserverpb.Maintenance/Hash"),
    ("/maintenance/hashkv", "etcdserverpb.Maintenance/HashKV"),
    ("/maintenance/snapshot", "etcdserverpb.Maintenance/Snapshot"),
    ("/maintenance/transfer-leadership", "etcdserverpb.Maintenance/MoveLeader"),
    ("/maintenance/downgrade", "etcdserverpb.Maintenance/Downgrade"),
    ("/auth/enable", "etcdserverpb.Auth/AuthEnable"),
    ("/auth/disable", "etcdserverpb.Auth/AuthDisable"),
    ("/auth/status", "etcdserverpb.Auth/AuthStatus"),
    ("/auth/authenticate", "etcdserverpb.Auth/Authenticate"),
    ("/auth/user/add", "etcdserverpb.Auth/UserAdd"),
    ("/auth/user/get", "etcdserverpb.Auth/UserGet"),
    ("/auth/user/list", "etcdserverpb.Auth/UserList"),
    ("/auth/user/delete", "etcdserverpb.Auth/UserDelete"),
    ("/auth/user/changepw", "etcdserverpb.Auth/UserChangePassword"),
    ("/auth/user/grant", "etcdserverpb.Auth/UserGrantRole"),
    ("/auth/user/revoke", "etcdserverpb.Auth/UserRevokeRole"),
    ("/auth/role/add", "etcdserverpb.Auth/RoleAdd"),
    ("/auth/role/get", "etcdserverpb.Auth/RoleGet"),
    ("/auth/role/list", "etcdserverpb.Auth/RoleList"),
    ("/auth/role/delete", "etcdserverpb.Auth/RoleDelete"),
    ("/auth/role/grant", "etcdserverpb.Auth/RoleGrantPermission"),
    ("/auth/role/revoke", "etcdserverpb.Auth/RoleRevokePermission"),
    ("/lock/lock", "v3lockpb.Lock/Lock"),
    ("/lock/unlock", "v3lockpb.Lock/Unlock"),
    ("/election/campaign", "v3electionpb.Election/Campaign"),
    ("/election/proclaim", "v3electionpb.Election/Proclaim"),
    ("/election/leader", "v3electionpb.Election/Leader"),
    ("/election/observe", "v3electionpb.Election/Observe"),
    ("/election/resign", "v3electionpb.Election/Resign"),
    // Not in etcd.
    ("/messaging/execute", "quorate.messaging.v1.Messaging/Execute"),
];

/// What the gateway needs to call a method.
#[derive(Debug)]
pub(super) struct Method {
    /// The gRPC path.
    pub(super) path: PathAndQuery,
    pub(super) input: MessageDescriptor,
    pub(super) output: MessageDescriptor,
    pub(super) client_streaming: bool,
    pub(super) server_streaming: bool,
}

impl Method {
    /// Looks up a method by `SERVICE/METHOD`.
    fn find(definitions: &DescriptorPool, name: &str) -> Option<Self> {
        let (service, method) = name.split_once('/')?;
        let found: MethodDescriptor =
            definitions.get_service_by_name(service)?.methods().find(|found| found.name() == method)?;
        Some(Self {
            path: format!("/{name}").parse().ok()?,
            input: found.input(),
            output: found.output(),
            client_streaming: found.is_client_streaming(),
            server_streaming: found.is_server_streaming(),
        })
    }
}

/// The routing table. It takes 2 MiB and most nodes never receive JSON, so it is built on first use.
pub(super) static ROUTES: LazyLock<Routes> = LazyLock::new(|| {
    // A test checks that the descriptors are valid and contain every method.
    let definitions = DescriptorPool::decode(DESCRIPTORS).unwrap_or_default();
    let route =
        |(path, name): &(&'static str, &str)| Some((*path, Arc::new(Method::find(&definitions, name)?)));
    Routes(PATHS.iter().filter_map(route).collect())
});

#[derive(Debug)]
pub(super) struct Routes(HashMap<&'static str, Arc<Method>>);

impl Routes {
    /// Returns all methods in the order of [`PATHS`].
    #[cfg(feature = "fuzz")]
    pub(super) fn all(&self) -> Vec<Arc<Method>> {
        PATHS.iter().filter_map(|(path, _)| self.0.get(path).cloned()).collect()
    }

    pub(super) fn find(&self, path: &str) -> Option<&Arc<Method>> {
        PREFIXES.iter().find_map(|prefix| self.0.get(path.strip_prefix(prefix)?))
    }
}

/// Returns whether a path has a gateway prefix, even if it names no method.
pub(crate) fn is_gateway_path(path: &str) -> bool {
    PREFIXES.iter().any(|prefix| path.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/')))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_method_of_each_of_etcds_services_has_a_path() {
        let definitions = DescriptorPool::decode(DESCRIPTORS).unwrap();
        let methods = definitions.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        let there: BTreeSet<_> = methods
            .map(|method| format!("{}/{}", method.parent_service().full_name(), method.name()))
            .collect();
        let routed: BTreeSet<_> = PATHS.iter().map(|(_, name)| (*name).to_owned()).collect();
        assert_eq!(there, routed);
        assert_eq!(ROUTES.0.len(), PATHS.len(), "a path is there once");
    }

    #[test]
    fn paths_match_exactly_under_both_prefixes() {
        let path = |path| ROUTES.find(path).map(|method| method.path.as_str());
        assert_eq!(path("/v3/kv/range"), Some("/etcdserverpb.KV/Range"));
        assert_eq!(path("/v3beta/kv/range"), Some("/etcdserverpb.KV/Range"));
        for unknown in ["/v3alpha/kv/range", "/v3/kv/range/", "/v3/kv", "/v3/", "/v3", "/kv/range", ""] {
            assert_eq!(path(unknown), None, "{unknown}");
        }
        assert!(is_gateway_path("/v3/no/such") && !is_gateway_path("/v3") && !is_gateway_path("/version"));
    }
}
