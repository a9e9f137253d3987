//! Unusable and expiring certificates are reported with their cause and remedy.

use std::{
    fs,
    io::Read as _,
    net::TcpStream,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use quorate_core::NodeId;
use quorate_transport_quic::{ClusterId, pki::Ca};
use rustls::{
    ClientConnection, StreamOwned,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::{CertifiedKey, SingleCertAndKey},
};

use crate::{
    common::{CLUSTER, Cluster, Node, has_line, quorate, signal, until, until_some},
    metrics::scrape,
    tls::{Authority, DAY, authority, issue, require_tls, trusting},
};

const LIMIT: Duration = Duration::from_secs(60);
/// Runs the program in the node's directory. Returns the exit code and all output.
fn run(node: &Node, args: &str) -> (Option<i32>, String) {
    let mut command = quorate();
    command.current_dir(&node.dir).env("QUORATE_ENDPOINTS", node.endpoint()).args(args.split(' '));
    let output = command.output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64_STANDARD.encode(der))
}

/// The certificate in `file`, with the last byte of each occurrence of `field` replaced.
fn altered(file: &Path, field: &[u8], last: u8) -> Vec<u8> {
    let mut der = CertificateDer::from_pem_file(file).unwrap().to_vec();
    for end in field.len()..der.len() {
        if der[..end].ends_with(field) {
            der[end - 1] = last;
        }
    }
    der
}

fn as_version_1(file: &Path) -> Vec<u8> {
    altered(file, &[0xa0, 3, 2, 1, 2], 0)
}

/// Changes the signature algorithm to ecdsa-with-SHA512, which P-521 authorities use.
fn as_signed_by_p521(file: &Path) -> Vec<u8> {
    altered(file, &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2], 4)
}

/// An `ECPrivateKey` (RFC 5915) on the curve secp521r1.
fn p521_key() -> String {
    let der = [&[0x30, 80, 2, 1, 1, 4, 66][..], &[1; 66], &[0xa0, 7, 6, 5, 0x2b, 0x81, 4, 0, 0x23]].concat();
    pem("EC PRIVATE KEY", &der)
}

#[test]
fn an_unsupported_file_is_named_with_cause_and_remedy() {
    let cluster = Cluster::manual(1);
    let node = &cluster.nodes[0];
    require_tls(node, &authority("ca", 365), 365);
    let fails = |args, file: &str, contents: String, cause| {
        let path = node.dir.join(file);
        let before = fs::read(&path).unwrap();
        fs::write(&path, contents).unwrap();
        let (code, output) = run(node, args);
        assert!(code == Some(1) && has_line(&output, &[file, cause]), "{file}: {output}");
        fs::write(&path, before).unwrap();
    };
    let serve = "serve --bootstrap --supervised --config node.toml";
    let get = "get a --cacert clients.pem --cert user.pem --key user.key";
    for (args, name) in [(serve, "node"), (serve, "server"), (get, "user")] {
        let (cert, key) = (format!("{name}.pem"), format!("{name}.key"));
        let version_1 = pem("CERTIFICATE", &as_version_1(&node.dir.join(&cert)));
        fails(args, &cert, version_1, "version 1 certificates are not supported; reissue");
        fails(args, &key, p521_key(), "such as P-521 or RSA below 2048 bits; use P-256");
        fails(args, &key, pem("ENCRYPTED PRIVATE KEY", &[0]), "the key is encrypted");
    }
    let signed = pem("CERTIFICATE", &as_signed_by_p521(&node.dir.join("node.pem")));
    fails(serve, "node.pem", signed, "unsupported algorithm, such as P-521");
}

/// Presents `certificate` to the node. Returns the client's address and the error that the client sees.
fn present(node: &Node, ca: &Authority, certificate: Vec<u8>) -> (String, String) {
    let provider = ring::default_provider();
    let key = PrivateKeyDer::from_pem_file(node.dir.join("user.key")).unwrap();
    let key =
        CertifiedKey::new(vec![certificate.into()], provider.key_provider.load_private_key(key).unwrap());
    let config = trusting(&ca.pem()).with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    let tls = ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().unwrap()).unwrap();
    let tcp = TcpStream::connect(node.endpoint()).unwrap();
    let from = format!("from={}", tcp.local_addr().unwrap());
    (from, StreamOwned::new(tls, tcp).read(&mut [0]).unwrap_err().to_string())
}

#[tokio::test]
async fn a_failed_handshake_is_explained_on_both_sides() {
    let mut cluster = Cluster::manual(1);
    let node = &mut cluster.nodes[0];
    let (ca, other) = (authority("ca", 365), authority("other", 365));
    require_tls(node, &ca, 365);
    issue(&other, &node.dir, "stranger", 365);
    fs::write(node.dir.join("other.pem"), other.pem()).unwrap();
    node.start();
    node.logged(&["serving clients"]).await;

    let user = node.dir.join("user.pem");
    for (certificate, cause) in [
        (as_version_1(&user), "version 1 certificates are not supported; reissue"),
        (as_signed_by_p521(&user), "unsupported algorithm, such as P-521"),
    ] {
        let (from, error) = present(node, &ca, certificate);
        assert!(error.contains("received fatal alert"), "{error}");
        node.logged(&["WARN", &from, cause]).await;
    }

    for (flags, client, server) in [
        ("--cacert clients.pem", "requires a client certificate", "the client has no certificate"),
        (
            "--cacert clients.pem --cert stranger.pem --key stranger.key",
            "does not trust this side's certificate",
            "issuer is not trusted",
        ),
        ("--cacert other.pem", "issuer is not trusted", "does not trust this side's certificate"),
    ] {
        // A short timeout ends the retries. On a busy host it can end before the first handshake.
        until(&format!("the client reports that {client}"), LIMIT, async || {
            let (code, output) = run(node, &format!("put a 1 --timeout 0.2 {flags}"));
            code == Some(1) && output.contains(client)
        })
        .await;
        node.logged(&["WARN", "from=127.0.0.1:", server]).await;
    }
}

#[tokio::test]
async fn expiring_certificates_are_in_the_log_the_metrics_and_the_doctors_report() {
    let mut cluster = Cluster::manual(1);
    let peers = Ca::load(&cluster.dir.path().join("ca"), ClusterId(CLUSTER)).unwrap();
    let node = &mut cluster.nodes[0];
    let now = SystemTime::now();
    peers.issue_for(ClusterId(CLUSTER), NodeId(1), &(now - DAY..now + DAY)).unwrap().save(&node.dir).unwrap();
    require_tls(node, &authority("ca", 4), 6);
    node.start_with(&["--metrics", &format!("127.0.0.1:{}", node.port + 2)]);
    node.logged(&["serving clients"]).await;

    let days_left = |certificate: &str| {
        let series = format!(
            "quorate_certificate_expiry_timestamp_seconds{{node=\"1\",certificate=\"{certificate}\"}}"
        );
        let left = scrape(node.port + 2)[&series] - now.duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        (left / DAY.as_secs_f64()).round()
    };
    let as_user = |args| run(node, &format!("{args} --cacert clients.pem --cert user.pem --key user.key"));
    // Doctor finds the node only once it has published its client URL.
    let report = until_some("doctor reaches the node", LIMIT, async || {
        let (code, report) = as_user("doctor");
        assert_eq!(code, Some(1), "{report}");
        (!report.contains("has no client URL")).then_some(report)
    })
    .await;
    for (label, days, file, name) in [
        ("peer", 1.0, "node.pem", "peer certificate"),
        ("client", 6.0, "server.pem", "client port certificate"),
        ("client_ca", 4.0, "clients.pem", "client CA certificate"),
    ] {
        node.logged(&["WARN", name, "expires in", file]).await;
        assert_eq!(days_left(label), days);
        assert!(has_line(&report, &["PROBLEM", "member 1 (Credentials)", name, "expires in"]), "{report}");
    }
    assert_eq!(days_left("peer_ca"), 3650.0);
    assert!(!report.contains("peer CA") && !node.log_text().contains("peer CA"), "{report}");

    peers.issue(NodeId(1)).unwrap().save(&node.dir).unwrap();
    signal(node.pid(), "HUP");
    until("the metric follows the renewal", LIMIT, async || days_left("peer") == 3650.0).await;
}
