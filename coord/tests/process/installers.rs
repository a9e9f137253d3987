//! `quorate etcd` with the settings that common installers use, at other addresses and paths.

use std::{fs, path::Path};

use quorate_coord::pb::etcdserverpb::{PutRequest, kv_client::KvClient};
use tonic::Code;

use crate::{
    common::{Process, channel, free_ports, quorate},
    etcd_flags::certificates,
    program::output_of,
    server::{command, get, request, until_ok, voters},
};

fn tls_client(dir: &Path, port: u16, line: &str) -> String {
    let tls = "--cacert ca.crt --cert client.crt --key client.key --timeout 60";
    output_of(command(quorate(), dir, &format!("{line} {tls} --endpoints https://127.0.0.1:{port}")))
}

#[tokio::test]
async fn the_settings_of_apisix_and_milvus_start_with_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_ports(1);
    let url = format!("http://localhost:{port}");
    let apisix = format!(
        "ETCD_ENABLE_V2=true ALLOW_NONE_AUTHENTICATION=yes ETCD_ADVERTISE_CLIENT_URLS=http://etcd:2379 \
         ETCD_LISTEN_CLIENT_URLS={url} etcd"
    );
    let milvus = format!(
        "{{enable-v2: true, enable-pprof: true, debug: false, proxy: 'off', discovery-fallback: proxy, cors: null, \
         strict-reconfig-check: false, force-new-cluster: false, quota-backend-bytes: 0, max-wals: 10, \
         auto-compaction-mode: periodic, auto-compaction-retention: '1', listen-client-urls: '{url}', \
         client-transport-security: {{cert-file: null, client-cert-auth: false, auto-tls: false}}}}"
    );
    fs::write(dir.path().join("milvus.yml"), milvus).unwrap();

    for line in [&apisix, "etcd --config-file milvus.yml"] {
        let node = Process::start(dir.path(), "node", line);
        node.logged("is ignored. There is no v2 API").await;
        until_ok(port, "/readyz").await;
    }
}

#[tokio::test]
async fn the_settings_of_kubeasz_start() {
    let dir = tempfile::tempdir().unwrap();
    certificates(dir.path());
    let port = free_ports(1);
    let url = format!("https://127.0.0.1:{port}");
    let peer = format!("https://127.0.0.1:{}", port + 1);
    let line = format!(
        "etcd --name=a --cert-file=server.crt --key-file=server.key --trusted-ca-file=ca.crt \
         --peer-cert-file=server.crt --peer-key-file=server.key --peer-trusted-ca-file=ca.crt \
         --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} --initial-cluster=a={peer} \
         --initial-cluster-token=t --initial-cluster-state=new --advertise-client-urls={url} \
         --listen-client-urls={url},http://127.0.0.1:{} --snapshot-count=50000 --auto-compaction-retention=1 \
         --max-request-bytes=10485760 --quota-backend-bytes=8589934592",
        port + 2
    );

    let node = Process::start(dir.path(), "node", &line);
    node.logged("serving clients").await;
    assert_eq!(tls_client(dir.path(), port, "put k v"), "OK\n");
}

/// Starts a member from a file like RKE2's, which has `initial` only at the first start.
fn start_rke2(dir: &Path, name: &str, port: u16, initial: &str) -> Process {
    let [peer, metrics, http] = [1, 2, 3].map(|offset| port + offset);
    let mutual = "client-cert-auth: true, trusted-ca-file: ca.crt";
    let file = format!(
        "name: {name}
listen-client-urls: https://127.0.0.1:{port}
listen-client-http-urls: https://127.0.0.1:{http}
listen-metrics-urls: http://127.0.0.1:{metrics}
listen-peer-urls: https://127.0.0.1:{peer}
client-transport-security: {{cert-file: server.crt, key-file: server.key, {mutual}}}
peer-transport-security: {{cert-file: peer.crt, key-file: peer.key, {mutual}}}
socket-options: {{reuse-address: true, reuse-port: true}}
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
log-outputs: [stderr]
logger: zap
{initial}"
    );
    fs::write(dir.join(name), file).unwrap();
    Process::start(dir, name, &format!("etcd --config-file={name}"))
}

#[tokio::test]
async fn the_settings_of_rke2_start_and_restart() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    certificates(dir);
    let a = free_ports(2);
    let b = a + 10;
    let [peer_a, peer_b] = [a, b].map(|port| format!("https://127.0.0.1:{}", port + 1));

    for initial in [&format!("initial-cluster: a={peer_a},b={peer_b}"), ""] {
        let members = [start_rke2(dir, "a", a, initial), start_rke2(dir, "b", b, initial)];
        for (member, port) in members.iter().zip([a, b]) {
            member.logged("serving clients").await;
            until_ok(port + 2, "/readyz").await;
            tls_client(dir, port, "put k v");
        }

        let list = tls_client(dir, a, "member list");
        assert!(list.contains(&peer_a) && list.contains(&peer_b), "{list}");
    }
}

#[tokio::test]
async fn http_listeners_separate_http_from_grpc() {
    let dir = tempfile::tempdir().unwrap();
    let grpc = free_ports(1);
    let http = grpc + 2;
    let line = format!(
        "etcd --listen-client-urls http://127.0.0.1:{grpc} --listen-client-http-urls http://127.0.0.1:{http}"
    );
    let node = Process::start(dir.path(), "node", &line);
    node.logged("serving clients").await;
    assert_eq!(voters(grpc, 1).await[0].client_ur_ls, [format!("http://127.0.0.1:{grpc}")]);

    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    KvClient::new(channel(grpc)).put(put.clone()).await.unwrap();
    assert_eq!(KvClient::new(channel(http)).put(put).await.unwrap_err().code(), Code::Unimplemented);

    let range = request(http, "POST /v3/kv/range", "Host: localhost", r#"{"key":"aw=="}"#);
    assert!(range.contains(r#""value":"dg==""#), "{range}");
    assert!(get(grpc, "/metrics").contains("serves only gRPC"));
}
