//! Trust on a `PeerPort`: shared secrets, their rotation, and host certificates.

use std::{net::Ipv4Addr, path::Path};

use quorate_core::NodeId;
use quorate_transport_quic::{
    BindError, CallError, Credentials, PeerAddress, PeerPort, Secret, pki::PkiError,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth},
    IsCa, KeyPair,
};

use crate::{
    common::{client_endpoint, eventually, logged, trusting, warned, within},
    port::{CLUSTER, bind, call, call_at, node, pair, stall, stalled_call},
};

fn secrets<const N: usize>() -> [Secret; N] {
    [(); N].map(|()| Secret::generate().unwrap())
}

fn holding(secrets: &[&Secret]) -> Credentials {
    Credentials::from_secrets(&secrets.iter().copied().cloned().collect::<Vec<_>>()).unwrap()
}

fn untrusted<T: std::fmt::Debug>(result: Result<T, CallError>) -> String {
    match result {
        Err(CallError::Untrusted { why }) => why,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_wrong_secret_is_explained_on_both_sides_and_never_shown() {
    let [right, wrong] = secrets();
    // In the second case the caller trusts the node, and only the node objects.
    for (credentials, objection) in [
        (holding(&[&wrong]), "this node does not trust"),
        (holding(&[&wrong, &right]), "does not trust this node"),
    ] {
        let (caller, port) = (bind(&credentials), bind(&holding(&[&right])));
        let mut shown = String::new();
        for _ in 0..15 {
            shown = untrusted(call(&caller, &port, b"").await);
            assert!(shown.contains(objection) && shown.contains("the secret differs"), "{shown}");
        }
        let from = format!("from={}", caller.local_addr());
        warned(&["refusing a connection", &from, "the secret differs"]).await;

        let (one, two) = (node(&caller, CLUSTER, 1), node(&port, CLUSTER, 2));
        one.transport.set_peer(two.id, port.local_addr()).unwrap();
        warned(&["peer=2", &format!("from={}", port.local_addr()), "the secret differs"]).await;
        assert!(one.inbox.touch().is_empty() && two.inbox.touch().is_empty() && !one.peer(two.id).disallows);

        let warnings = || logged(&["refusing a connection", &from, "the secret differs"]).len() as u64;
        while two.transport.stats().refused.total() <= warnings() + 1 {
            assert!(warnings() < 200, "the warnings are not rate-limited");
            untrusted(call(&caller, &port, b"").await);
        }

        shown += &format!("{right:?} {credentials:?} {caller:?} {:?} {:?}", one.transport, logged(&[]));
        assert!([&right, &wrong].iter().all(|secret| !shown.contains(&secret.expose()[..16])));
        assert_eq!(format!("{credentials:?}"), "Credentials { subject: SecretHolder, .. }");
    }
}

#[tokio::test]
async fn a_secret_is_rotated_in_three_steps_without_a_refusal() {
    let [old, new] = secrets();
    let [a, b, outsider] = [(); 3].map(|()| bind(&holding(&[&old])));
    let (one, two) = pair(&a, &b).await;
    let outdated = || one.transport.stats().outdated + two.transport.stats().outdated;
    for (step, closed) in [(&[&old, &new][..], 0), (&[&new, &old], 0), (&[&new], 1)] {
        for port in [&a, &b] {
            port.set_credentials(&holding(step)).unwrap();
            one.exchanges_with(&two).await;
            assert_eq!(call(&a, &b, b"ab").await.unwrap(), "ba");
            assert_eq!(call(&b, &a, b"ab").await.unwrap(), "ba");
            // The last step replaces the connection that the old secret authenticated, once.
            assert_eq!(outdated(), closed);
        }
    }
    for node in [&one, &two] {
        let refused = node.transport.stats().refused;
        assert_eq!((refused.tls, refused.by_peer), (0, 0));
    }
    untrusted(call(&outsider, &a, b"").await);
}

#[tokio::test]
async fn dropping_a_secret_ends_the_calls_of_its_holders() {
    let [old, new] = secrets();
    // The call always ends, but QUIC does not guarantee that the reason arrives. Under load it is often lost.
    for _ in 0..300 {
        let (caller, port) = (bind(&holding(&[&old, &new])), bind(&holding(&[&new, &old])));
        let received = stall(&port);
        let pending = stalled_call(&caller, &port, &received).await;
        port.set_credentials(&holding(&[&new])).unwrap();
        let result = within("the call ends", pending).await.unwrap();
        if !matches!(&result, Err(CallError::Failed { why }) if why.contains("reset by peer")) {
            let why = untrusted(result);
            return assert!(why.contains("no longer accepted"), "{why}");
        }
    }
    panic!("the caller never learned the reason");
}

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn issue(&self, host: &str, usages: &[ExtendedKeyUsagePurpose]) -> (rcgen::Certificate, KeyPair) {
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        params.extended_key_usages = usages.to_vec();
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &self.0).unwrap(), key)
    }

    fn credentials(&self, host: &str, usages: &[ExtendedKeyUsagePurpose]) -> Credentials {
        let (certificate, key) = self.issue(host, usages);
        Credentials::from_pem(&certificate.pem(), &key.serialize_pem(), &self.0.pem()).unwrap()
    }

    fn peer(&self, host: &str) -> PeerPort {
        bind(&self.credentials(host, &[ServerAuth, ClientAuth]))
    }
}

fn by_name(port: &PeerPort) -> PeerAddress {
    PeerAddress::Name { host: "localhost".into(), port: port.local_addr().port() }
}

#[tokio::test]
async fn a_host_certificate_must_match_the_dialled_host() {
    let authority = Authority::new("ours");
    let (numbered, named) = (authority.peer("127.0.0.1"), authority.peer("localhost"));
    assert_eq!(call(&named, &numbered, b"ab").await.unwrap(), "ba");
    assert_eq!(call_at(&numbered, &by_name(&named), b"ab").await.unwrap(), "ba");
    for result in [call(&numbered, &named, b"").await, call_at(&named, &by_name(&numbered), b"").await] {
        let why = untrusted(result);
        assert!(why.contains("the certificate has the wrong name"), "{why}");
    }

    let (one, two) = (node(&numbered, CLUSTER, 1), node(&named, CLUSTER, 2));
    one.transport.set_peer(two.id, named.local_addr()).unwrap();
    warned(&["peer=2", &format!("from={}", named.local_addr()), "the wrong name"]).await;
    assert_eq!(one.peer(two.id).connections, 0);
    one.transport.set_peer(two.id, by_name(&named)).unwrap();
    one.exchanges_with(&two).await;
}

#[tokio::test]
async fn another_authority_is_not_trusted() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let port = ours.peer("127.0.0.1");
    let (certificate, key) = theirs.issue("127.0.0.1", &[ServerAuth, ClientAuth]);
    let both = ours.0.pem() + &theirs.0.pem();
    let one_sided = bind(&Credentials::from_pem(&certificate.pem(), &key.serialize_pem(), &both).unwrap());
    for caller in [theirs.peer("127.0.0.1"), one_sided] {
        let why = untrusted(call(&caller, &port, b"").await);
        assert!(why.contains("add the issuing authority"), "{why}");
    }
}

#[tokio::test]
async fn a_client_certificate_cannot_act_as_a_peer() {
    let authority = Authority::new("ours");
    let port = authority.peer("127.0.0.1");
    let client_only = authority.credentials("127.0.0.1", &[ClientAuth]);
    let bound = PeerPort::bind((Ipv4Addr::LOCALHOST, 0).into(), &client_only);
    assert!(matches!(bound, Err(BindError::Pki(PkiError::Usage { missing: "serverAuth" }))), "{bound:?}");
    assert!(matches!(port.set_credentials(&client_only), Err(PkiError::Usage { .. })));
    assert_eq!(call(&port, &port, b"ab").await.unwrap(), "ba", "the previous credentials stay");

    // A client that does not check its own certificate is refused by the node.
    let one = node(&port, CLUSTER, 1);
    let (certificate, key) = authority.issue("127.0.0.1", &[ClientAuth]);
    let tls = trusting(&authority.0.pem());
    let tls = tls.with_client_auth_cert(vec![certificate.der().clone()], key.into()).unwrap();
    for (protocol, refusals) in [(&b"quorate-call/1"[..], 1), (crate::common::PROTOCOL, 2)] {
        let client = client_endpoint(&[protocol], tls.clone());
        let _connection = client.connect(port.local_addr(), "127.0.0.1").unwrap().await;
        let from = format!("from={}", client.local_addr().unwrap());
        warned(&["refusing a connection", &from, "both serverAuth and clientAuth"]).await;
        eventually("it is counted", || one.transport.stats().refused.tls >= refusals).await;
    }
}

/// The files have the form that kubeadm uses: RSA 2048, with the key in PKCS#1. ring cannot generate such
/// keys, so they were made with `openssl genrsa -traditional` and `openssl ca`.
#[tokio::test]
async fn rsa_host_certificates_work() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/rsa");
    let credentials = Credentials::load(&dir.join("peer.crt"), &dir.join("peer.key"), &dir.join("ca.crt"));
    let [a, b] = [(); 2].map(|()| bind(credentials.as_ref().unwrap()));
    assert_eq!(call_at(&a, &by_name(&b), b"ab").await.unwrap(), "ba");
    let (one, _two) = pair(&a, &b).await;
    assert!(one.peer(NodeId(2)).connected);
}
