//! TLS on the client port.

use std::{fs, path::PathBuf, sync::Arc};

use http::{StatusCode, Uri, Version};
use hyper_util::rt::TokioIo;
use quorate_coord::{
    pb::etcdserverpb::kv_client::KvClient,
    server::{Tls, TlsError, TlsFiles},
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::{ClientConfig, RootCertStore, crypto::ring, pki_types::PrivateKeyDer};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::{Code, transport::Endpoint};

use crate::{
    auth::enable_for_root,
    http::{ask, request, text},
    support::{Served, Setup, alone_with, get, put, within},
};

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority() -> Authority {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Issues a certificate for `localhost` with this common name, and its key.
fn issue(authority: &Authority, name: &str) -> (rcgen::Certificate, KeyPair) {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    let key = KeyPair::generate().unwrap();
    (params.signed_by(&key, authority).unwrap(), key)
}

/// A server's TLS files, and the temporary directory that holds them.
struct Files {
    dir: TempDir,
    tls: TlsFiles,
}

impl Files {
    fn new(own: &Authority, clients: Option<&Authority>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let tls = TlsFiles {
            cert: path("cert.pem"),
            key: path("key.pem"),
            client_ca: clients.map(|_| path("clients.pem")),
        };
        let files = Self { dir, tls };
        files.write(own);
        if let (Some(path), Some(clients)) = (&files.tls.client_ca, clients) {
            fs::write(path, clients.pem()).unwrap();
        }
        files
    }

    /// Writes a new certificate from this CA.
    fn write(&self, authority: &Authority) {
        let (cert, key) = issue(authority, "server");
        fs::write(&self.tls.cert, cert.pem()).unwrap();
        fs::write(&self.tls.key, key.serialize_pem()).unwrap();
    }

    async fn serve(&self) -> (Tls, Served) {
        let tls = Tls::load(&self.tls).unwrap();
        (tls.clone(), alone_with(Setup { tls: Some(tls), ..Setup::default() }).await)
    }
}

/// A client that trusts this CA and presents this certificate.
async fn connect(
    served: &Served,
    trusted: &Authority,
    shown: Option<(rcgen::Certificate, KeyPair)>,
    version: Version,
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(trusted.der().clone()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let mut config = match shown {
        None => config.with_no_client_auth(),
        Some((cert, key)) => {
            let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
            config.with_client_auth_cert(vec![cert.der().clone()], key).unwrap()
        }
    };
    let protocol = if version == Version::HTTP_2 { &b"h2"[..] } else { b"http/1.1" };
    config.alpn_protocols = vec![protocol.to_vec()];
    let tls = TlsConnector::from(Arc::new(config));
    let tls = within(tls.connect("localhost".try_into().unwrap(), served.tcp().await)).await?;
    assert_eq!(tls.get_ref().1.alpn_protocol(), Some(protocol));
    Ok(tls)
}

/// A connector that yields one connection.
struct Connector(Option<TlsStream<TcpStream>>);

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = std::io::Error;
    type Future = std::future::Ready<Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Self::Error>> {
        std::task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        std::future::ready(
            self.0.take().map(TokioIo::new).ok_or_else(|| std::io::ErrorKind::NotConnected.into()),
        )
    }
}

#[tokio::test]
async fn grpc_and_json_are_served_over_tls() {
    let own = authority();
    let files = Files::new(&own, None);
    let (_tls, served) = files.serve().await;
    let connector = Connector(Some(connect(&served, &own, None, Version::HTTP_2).await.unwrap()));
    let endpoint = Endpoint::from_static("http://localhost");
    let mut kv = KvClient::new(endpoint.connect_with_connector(connector).await.unwrap());
    kv.put(put("foo", "bar")).await.unwrap();
    assert_eq!(kv.range(get("foo")).await.unwrap().into_inner().count, 1);
    for version in [Version::HTTP_11, Version::HTTP_2] {
        let io = connect(&served, &own, None, version).await.unwrap();
        let answer =
            ask(io, version, request("https://localhost", "POST", "/v3/kv/range", r#"{"key":"Zm9v"}"#)).await;
        assert_eq!((answer.status(), answer.version()), (StatusCode::OK, version));
        assert!(text(answer).await.contains(r#""value":"YmFy""#));
    }
    // Plaintext clients are not served, and a silent client delays nobody.
    let silent = served.tcp().await;
    let (mut plain, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(served.tcp().await)).await.unwrap();
    tokio::spawn(connection);
    within(plain.send_request(request("", "GET", "/version", ""))).await.unwrap_err();
    connect(&served, &own, None, Version::HTTP_2).await.unwrap();
    drop(silent);
    served.stop().await;
}

#[tokio::test]
async fn a_client_ca_admits_only_its_own_clients() {
    let [own, clients] = [(); 2].map(|()| authority());
    let files = Files::new(&own, Some(&clients));
    let (_tls, served) = files.serve().await;
    // With TLS 1.3 a client learns that it is refused when it first reads.
    let version = async |shown| {
        let io = connect(&served, &own, shown, Version::HTTP_11).await?;
        let (mut client, connection) = hyper::client::conn::http1::handshake(TokioIo::new(io)).await.unwrap();
        tokio::spawn(connection);
        let answer = within(client.send_request(request("", "GET", "/version", ""))).await;
        answer.map(|answer| answer.status()).map_err(std::io::Error::other)
    };
    assert_eq!(version(Some(issue(&clients, "ann"))).await.unwrap(), StatusCode::OK);
    version(None).await.unwrap_err();
    version(Some(issue(&own, "ann"))).await.unwrap_err();
    served.stop().await;
}

#[tokio::test]
async fn certificates_are_reloaded_without_dropping_connections() {
    let [old, new] = [(); 2].map(|()| authority());
    let files = Files::new(&old, None);
    let (tls, served) = files.serve().await;
    let before = connect(&served, &old, None, Version::HTTP_11).await.unwrap();
    files.write(&new);
    tls.renew(&files.tls).unwrap();
    connect(&served, &old, None, Version::HTTP_11).await.unwrap_err();
    connect(&served, &new, None, Version::HTTP_11).await.unwrap();
    // A failed reload changes nothing.
    fs::write(&files.tls.cert, "").unwrap();
    tls.renew(&files.tls).unwrap_err();
    connect(&served, &new, None, Version::HTTP_11).await.unwrap();
    let answer = ask(before, Version::HTTP_11, request("", "GET", "/version", "")).await;
    assert_eq!(answer.status(), StatusCode::OK, "connections stay");
    served.stop().await;
}

#[test]
fn invalid_files_are_reported() {
    let own = authority();
    let other = issue(&own, "other").1.serialize_pem();
    let wrong = |break_it: &dyn Fn(&Files)| {
        let files = Files::new(&own, Some(&own));
        break_it(&files);
        let error = Tls::load(&files.tls).unwrap_err();
        let text = error.to_string().replace(&format!("{}/", files.dir.path().display()), "");
        (error, text)
    };
    let path = |files: &Files, name: &str| -> PathBuf { files.dir.path().join(name) };
    let (error, text) = wrong(&|files| fs::remove_file(path(files, "key.pem")).unwrap());
    assert!(matches!(error, TlsError::Read { .. }), "{error:?}");
    assert!(text.starts_with("can't read key.pem: No such file"), "{text}");
    let (error, text) = wrong(&|files| fs::write(path(files, "key.pem"), &other).unwrap());
    assert!(matches!(error, TlsError::NoPair { .. }), "{error:?}");
    assert_eq!(text, "key.pem is not the private key of the certificate in cert.pem");
    for (name, what) in
        [("cert.pem", "certificate"), ("key.pem", "private key"), ("clients.pem", "certificate")]
    {
        let (error, text) = wrong(&|files| fs::write(path(files, name), "nothing").unwrap());
        assert!(matches!(error, TlsError::Pem { .. }), "{error:?}");
        assert_eq!(text, format!("{name}: no {what} in PEM"));
    }
    for name in ["cert.pem", "clients.pem"] {
        let damaged = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let (error, text) = wrong(&|files| fs::write(path(files, name), damaged).unwrap());
        assert!(matches!(error, TlsError::Unfit { .. }), "{error:?}");
        assert!(text.starts_with(&format!("{name}: invalid peer certificate")), "{text}");
    }
}

#[tokio::test]
async fn kv_requests_run_as_the_certificates_user() {
    let authority = authority();
    let (_tls, served) = Files::new(&authority, Some(&authority)).serve().await;
    let channel = async |name| {
        let shown = Some(issue(&authority, name));
        let io = connect(&served, &authority, shown, Version::HTTP_2).await.unwrap();
        Endpoint::from_static("http://localhost").connect_with_connector(Connector(Some(io))).await.unwrap()
    };
    let root = channel("root").await;
    enable_for_root(root.clone()).await;
    KvClient::new(root).put(put("a", "1")).await.unwrap();
    let refused = KvClient::new(channel("eve").await).put(put("a", "2")).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    served.stop().await;
}
