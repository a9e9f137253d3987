//! `quorate etcd`, with the command lines and certificates that etcd's deployments use.

use std::{
    fs,
    io::{self, Read, Write},
    os::unix::{fs::symlink, net::UnixStream},
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
};

use itertools::Itertools as _;
use quorate_coord::pb::etcdserverpb::{
    WatchCreateRequest, WatchRequest, watch_client::WatchClient, watch_request::RequestUnion,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth},
    IsCa, KeyPair, KeyUsagePurpose,
};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion,
    crypto::ring,
    pki_types::{CertificateDer, pem::PemObject as _},
    version::{TLS12, TLS13},
};
use tokio::time::timeout;

use crate::{
    common::{Process, channel, free_ports, is_installed, quorate, until},
    program::output_of,
    server::{LIMIT, command, get, secret, until_ok, voters},
};

/// Writes a CA and the certificates that kubeadm issues for etcd, with its names and key usages.
pub(crate) fn certificates(dir: &Path) {
    let mut params = CertificateParams::new(["etcd-ca".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "etcd-ca");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    fs::write(dir.join("ca.crt"), ca.pem()).unwrap();
    let hosts = ["control-plane", "localhost", "127.0.0.1", "::1"].map(str::to_owned);
    for (file, name, hosts, usages) in [
        ("server", "control-plane", &hosts[..], &[ServerAuth, ClientAuth][..]),
        ("peer", "control-plane", &hosts, &[ServerAuth, ClientAuth]),
        ("client", "kube-apiserver-etcd-client", &[], &[ClientAuth]),
    ] {
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages.to_vec();
        let key = KeyPair::generate().unwrap();
        fs::write(dir.join(format!("{file}.crt")), params.signed_by(&key, &ca).unwrap().pem()).unwrap();
        fs::write(dir.join(format!("{file}.key")), key.serialize_pem()).unwrap();
    }
}

/// Reads the key `k` through the JSON gateway.
fn range(mut stream: impl Read + Write) -> io::Result<String> {
    let request =
        "POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 14\r\n\r\n";
    stream.write_all(format!(r#"{request}{{"key":"aw=="}}"#).as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response).map(|_| response)
}

/// Opens TLS on the Unix socket `name`. The client offers HTTP/2 if `h2` is set.
fn tls(
    dir: &Path,
    name: &str,
    version: &'static SupportedProtocolVersion,
    h2: bool,
) -> impl Read + Write + use<> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join("ca.crt")).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let mut config = config
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = h2.then(|| b"h2".to_vec()).into_iter().chain([b"http/1.1".to_vec()]).collect();
    let mut client = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
    let mut socket = UnixStream::connect(dir.join(name)).unwrap();
    if client.complete_io(&mut socket).is_ok() {
        assert_eq!(client.alpn_protocol(), Some(&b"http/1.1"[..]));
    }
    StreamOwned::new(client, socket)
}

/// Links the program under the name `etcd`.
fn etcd(dir: &Path) -> Command {
    let _linked_before = symlink(env!("CARGO_BIN_EXE_quorate"), dir.join("etcd"));
    let mut command = Command::new(dir.join("etcd"));
    command.env_remove("RUST_LOG").stdin(Stdio::null());
    command
}

/// The command line of kubeadm's static pod, with other addresses and paths.
fn kubeadm(name: &str, port: u16, cluster: &str) -> String {
    let (peer, metrics, local) = (port + 1, port + 2, port + 3);
    format!(
        "--advertise-client-urls=https://127.0.0.1:{port} --cert-file=server.crt --client-cert-auth=true \
         --data-dir={name} --feature-gates=InitialCorruptCheck=true --experimental-initial-corrupt-check=true \
         --initial-advertise-peer-urls=https://127.0.0.1:{peer} --initial-cluster={cluster} --key-file=server.key \
         --listen-client-urls=https://127.0.0.1:{local},https://127.0.0.1:{port} \
         --listen-metrics-urls=http://127.0.0.1:{metrics} --listen-peer-urls=https://127.0.0.1:{peer} --name={name} \
         --peer-cert-file=peer.crt --peer-client-cert-auth=true --peer-key-file=peer.key \
         --peer-trusted-ca-file=ca.crt --snapshot-count=10000 --trusted-ca-file=ca.crt \
         --watch-progress-notify-interval=5s"
    )
}

#[tokio::test]
async fn kubeadm_starts_a_member_and_adds_a_learner() {
    let (dir, a) = (tempfile::tempdir().unwrap(), free_ports(2));
    let (dir, b) = (dir.path(), a + 10);
    certificates(dir);
    let cluster = format!("a=https://127.0.0.1:{}", a + 1);
    let first = Process::start_as(etcd(dir), dir, "a", &kubeadm("a", a, &cluster));
    for path in ["/livez", "/readyz", "/health?exclude=NOSPACE&serializable=true", "/metrics"] {
        until_ok(a + 2, path).await;
    }
    assert!(get(a + 2, "/v3/kv/range").starts_with("HTTP/1.1 404 "), "the metrics port must not serve keys");
    assert!(first.log().contains("--feature-gates is ignored"));
    let ctl = |port: u16, line: &str| {
        let tls = "--cacert ca.crt --cert client.crt --key client.key --timeout 60";
        command(quorate(), dir, &format!("{line} {tls} --endpoints https://127.0.0.1:{port}"))
    };
    output_of(ctl(a + 3, "put k v"));
    let anonymous = format!("get k --cacert ca.crt --timeout 1 --endpoints https://127.0.0.1:{a}");
    assert!(!command(quorate(), dir, &anonymous).output().unwrap().status.success());

    let added = output_of(ctl(a, &format!("member add https://127.0.0.1:{} --learner", b + 1)));
    assert!(added.starts_with("added: 2\n"), "{added}");
    let cluster = format!("{cluster},b=https://127.0.0.1:{} --initial-cluster-state=existing", b + 1);
    let _second = Process::start_as(etcd(dir), dir, "b", &kubeadm("b", b, &cluster));
    until_ok(b + 2, "/readyz").await;
    // kubeadm finds a member by its peer URL.
    let is_listed = |member: &str, port: u16, learner: &str| {
        let list = output_of(ctl(a, "member list")).split_whitespace().join(" ");
        list.contains(&format!("{member} https://127.0.0.1:{} https://127.0.0.1:{port} {learner}", port + 1))
    };
    until("b is a learner", LIMIT, async || is_listed("2 b", b, "yes")).await;
    until("b is promoted", LIMIT, async || ctl(a, "member promote 2").output().unwrap().status.success())
        .await;
    assert!(is_listed("1 a", a, "no") && is_listed("2 b", b, "no"));
    assert!(output_of(ctl(b, "get k")).ends_with("v\n"));
}

#[tokio::test]
async fn a_member_starts_from_the_variables_that_member_add_prints() {
    if !is_installed("etcdctl") {
        return;
    }
    let (dir, a, secret) = (tempfile::tempdir().unwrap(), free_ports(2), secret());
    let (dir, b) = (dir.path(), a + 10);
    let line = |port: u16| {
        format!(
            "QUORATE_SECRET={secret} etcd -listen-client-urls http://127.0.0.1:{port} -election-timeout 400 \
             -listen-peer-urls http://127.0.0.1:{}",
            port + 1
        )
    };
    let _first = Process::start(
        dir,
        "a",
        &format!("{} -name a -initial-advertise-peer-urls http://127.0.0.1:{}", line(a), a + 1),
    );
    voters(a, 1).await;
    let add = format!(
        "ETCDCTL_API=3 --dial-timeout 60s --command-timeout 60s --endpoints 127.0.0.1:{a} member add b --peer-urls http://127.0.0.1:{}",
        b + 1
    );
    let added = output_of(command(Command::new("etcdctl"), dir, &add));
    let variables: Vec<&str> = added.lines().filter(|line| line.starts_with("ETCD_")).collect();
    assert!(variables.contains(&"ETCD_INITIAL_CLUSTER_STATE=\"existing\""), "{added}");
    let _second = Process::start(dir, "b", &format!("{} {}", variables.join(" ").replace('"', ""), line(b)));
    let members = voters(b, 2).await;
    assert_eq!(
        (members[1].name.as_str(), format!("{:x}", members[1].id).as_str()),
        ("b", added.split_whitespace().nth(1).unwrap())
    );
    assert!(dir.join("b.etcd").is_dir());
}

#[tokio::test]
async fn clients_use_unix_sockets_and_tcp_with_and_without_tls() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_ports(1));
    let dir = dir.path();
    certificates(dir);
    let line = format!(
        "etcd --listen-client-urls unix://localhost:1,unixs://localhost:2,http://localhost:{port} --cert-file server.crt \
         --key-file server.key --experimental-watch-progress-notify-interval 100ms --backup-dir backups \
         --tls-min-version TLS1.3 --listen-metrics-urls unixs://metrics"
    );
    fs::write(dir.join("localhost:1"), "precious").unwrap();
    let mut server = Process::start(dir, "node", &line);
    assert_eq!(server.exit_code().await, Some(1));
    assert!(server.log().contains("localhost:1: the file exists and is not a socket"));
    fs::remove_file(dir.join("localhost:1")).unwrap();
    server.restart();
    server.logged("wrote a scheduled backup").await;
    until_ok(port, "/readyz").await;
    output_of(command(quorate(), dir, &format!("put k v --timeout 60 --endpoints 127.0.0.1:{port}")));

    // The sockets of a killed process are left behind.
    server.kill();
    server.restart();
    until_ok(port, "/readyz").await;
    let value = r#""value":"dg==""#;
    assert!(range(UnixStream::connect(dir.join("localhost:1")).unwrap()).unwrap().contains(value));
    assert!(range(tls(dir, "localhost:2", &TLS13, false)).unwrap().contains(value));
    range(tls(dir, "localhost:2", &TLS12, false)).unwrap_err();
    assert!(range(tls(dir, "metrics", &TLS13, true)).unwrap().starts_with("HTTP/1.1 404 "));
    let mut rival = Process::start(dir, "rival", "etcd --name rival --listen-client-urls unix://localhost:1");
    assert_eq!(rival.exit_code().await, Some(1));
    assert!(rival.log().contains("is another node using this address?"));

    let create =
        WatchCreateRequest { key: "k".into(), progress_notify: true, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut watch =
        WatchClient::new(channel(port)).watch(tokio_stream::once(request)).await.unwrap().into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);
    let progress = timeout(LIMIT, watch.message()).await.unwrap().unwrap().unwrap();
    assert_eq!((progress.events.len(), progress.header.unwrap().revision), (0, 2));
    drop(watch);
    server.stop().await;
    assert!(!dir.join("localhost:1").exists() && !dir.join("localhost:2").exists());
}

#[tokio::test]
async fn a_file_overrides_flags_and_a_variable_conflicts_with_its_flag() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_ports(1));
    let dir = dir.path();
    fs::write(dir.join("etcd.yml"), format!("name: file\nlisten-client-urls: http://127.0.0.1:{port}\n"))
        .unwrap();
    let server =
        Process::start(dir, "node", "ETCD_CONFIG_FILE=etcd.yml ETCD_DATA_DIR=variable etcd --name flag");
    assert_eq!(voters(port, 1).await[0].name, "file");
    assert!(dir.join("file.etcd").is_dir() && server.log().contains("--name is ignored"));

    fs::create_dir_all(dir.join("old/member/snap")).unwrap();
    fs::create_dir_all(dir.join("old/member/wal")).unwrap();
    fs::write(dir.join("old/member/snap/db"), "").unwrap();
    for (line, code, expected) in [
        ("ETCD_NAME=a etcd --name b", 1, "ETCD_NAME conflicts with --name"),
        ("ETCD_CLIENT_CERT_AUTH=true etcd --config-file etcd.yml", 1, "is a security setting"),
        ("etcd --data-dir old --listen-client-urls unix://s", 1, "quorate restore"),
        ("serve --data old --listen-client-urls unix://s", 1, "quorate restore"),
        ("etcd --no-such-flag", 2, "flag provided but not defined"),
    ] {
        let mut refused = Process::start(dir, "refused", line);
        assert_eq!(refused.exit_code().await, Some(code), "{line}");
        assert!(refused.log().contains(expected), "{line}");
    }
}

#[test]
fn the_version_has_the_format_of_etcd_and_the_help_has_all_its_flags() {
    if !is_installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let ours = |line| output_of(command(etcd(dir.path()), dir.path(), line));
    let real = |flag| {
        let output = Command::new("etcd").arg(flag).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let labels =
        |text: &str| text.lines().map(|line| line.split(':').next().unwrap().to_owned()).collect::<Vec<_>>();
    assert!(ours("--version").starts_with("etcd Version: 3.5."));
    assert_eq!(labels(&ours("-version")), labels(&real("--version")));

    let (help, theirs) = (ours("--help"), real("--help"));
    let flags = theirs
        .lines()
        .filter(|line| line.starts_with("  --"))
        .filter_map(|line| line.split_whitespace().next());
    let (known, unknown): (Vec<&str>, Vec<&str>) =
        flags.partition(|flag| help.contains(&format!("  {flag}\n")));
    let dropped_in_3_5 = ["--debug", "--experimental-backend-bbolt-freelist-type", "--log-package-levels"];
    assert!(known.len() > 70 && unknown.iter().all(|flag| dropped_in_3_5.contains(flag)), "{unknown:?}");
}
