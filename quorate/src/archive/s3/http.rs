//! [`Http`]: sends a request, and fails it only when it makes no progress.

use std::{convert::Infallible, error::Error as StdError, path::Path, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::stream;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use object_store::{
    ClientOptions,
    client::{HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService},
};
use quorate_transport_quic::crypto_provider;
use reqsign_core::HttpSend;
use rustls::{ClientConfig, RootCertStore};
use rustls_native_certs::{load_certs_from_paths, load_native_certs};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::{Settings, explain, listing};

/// Outside a cloud, nothing answers at the address of the metadata service.
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);

/// A body is handed over in pieces of this size. The HTTP client buffers 16 of them.
const PIECE_BYTES: usize = 4 << 10;

/// The buffers of the socket or of a proxy may hold a whole body, which then moves unseen. So an upload may be silent for
/// one more timeout for this many bytes.
const UNSEEN_BYTES_PER_TIMEOUT: f64 = 1_000_000.0;

/// See [`Bucket::put`](crate::archive::Bucket::put).
#[derive(Clone, Copy)]
pub(super) struct Doublings(pub(super) u32);

#[derive(Clone, Debug)]
pub(super) struct Http {
    client: reqwest::Client,
    timeout: Duration,
}

type Failure = (HttpErrorKind, Box<dyn StdError + Send + Sync>);

impl Http {
    /// The client uses this build's provider of rustls. A default one would need a provider for the whole process.
    pub(super) fn new(settings: &Settings) -> Result<Self, String> {
        let tls = ClientConfig::builder_with_provider(crypto_provider().into());
        let tls = tls.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
        let tls = tls.with_root_certificates(roots(settings)?).with_no_client_auth();

        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION")))
            .build();
        Ok(Self { client: client.map_err(|error| explain(&error))?, timeout: settings.timeout })
    }

    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Failure> {
        let mut response = self.upload(request).await?;

        let mut body = Vec::new();
        loop {
            let chunk =
                timeout(self.timeout, response.chunk()).await.map_err(|_| silent_for(self.timeout))?;
            let Some(chunk) = chunk.map_err(failed)? else { break };
            body.extend_from_slice(&chunk);
        }
        Ok(Response::<reqwest::Body>::from(response).map(|_| body.into()))
    }

    /// Sends the request, and waits for the head of its response.
    async fn upload(&self, request: Request<Bytes>) -> Result<reqwest::Response, Failure> {
        let doublings = request.extensions().get::<Doublings>().map_or(0, |it| it.0);
        let unseen = self.timeout.mul_f64(request.body().len() as f64 / UNSEEN_BYTES_PER_TIMEOUT);
        let limit = self.timeout + unseen * (1 << doublings);

        let progress = Arc::new(Notify::new());
        let request = request.map(|body| in_pieces(body, progress.clone()));
        let mut response = pin!(self.client.execute(request.try_into().map_err(failed)?));

        loop {
            tokio::select! {
                biased;
                response = &mut response => return response.map_err(failed),
                () = progress.notified() => {}
                () = sleep(limit) => return Err(silent_for(limit)),
            }
        }
    }
}

fn roots(settings: &Settings) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    let Some(file) = &settings.ca_bundle else {
        roots.add_parsable_certificates(load_native_certs().certs);
        return Ok(roots);
    };

    let loaded = load_certs_from_paths(Some(Path::new(file)), None);
    roots.add_parsable_certificates(loaded.certs);
    match loaded.errors.first() {
        Some(error) => Err(format!("can't read AWS_CA_BUNDLE: {error}")),
        None if roots.is_empty() => {
            Err(format!("AWS_CA_BUNDLE names {file}, which has no certificate in PEM"))
        }
        None => Ok(roots),
    }
}

/// Notifies `progress` whenever the client takes a piece. The request must state the length.
fn in_pieces(body: Bytes, progress: Arc<Notify>) -> reqwest::Body {
    if body.len() <= PIECE_BYTES {
        return body.into();
    }

    let pieces = (0..body.len()).step_by(PIECE_BYTES).map(move |start| {
        progress.notify_one();
        Ok::<_, Infallible>(body.slice(start..body.len().min(start + PIECE_BYTES)))
    });
    reqwest::Body::wrap_stream(stream::iter(pieces))
}

fn silent_for(limit: Duration) -> Failure {
    (HttpErrorKind::Timeout, format!("it has made no progress for {} s", limit.as_secs()).into())
}

/// Every request to an archive may be repeated, which this kind tells `object_store`.
fn failed(error: reqwest::Error) -> Failure {
    (HttpErrorKind::Request, error.without_url().into())
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, body.collect().await?.to_bytes());

        let response = self.send(request).await.map_err(|(kind, why)| HttpError::new_boxed(kind, why))?;
        Ok(response
            .map(|body| if is_listing { listing::without_odd_keys(&body).into() } else { body.into() }))
    }
}

impl HttpSend for Http {
    async fn http_send(&self, mut request: Request<Bytes>) -> reqsign_core::Result<Response<Bytes>> {
        if !request.body().is_empty() {
            let length = request.body().len();
            request.headers_mut().insert(http::header::CONTENT_LENGTH, length.into());
        }

        let is_metadata = request.uri().scheme_str() == Some("http");
        let http =
            Self { timeout: if is_metadata { METADATA_TIMEOUT } else { self.timeout }, ..self.clone() };
        http.send(request).await.map_err(|(_, why)| reqsign_core::Error::unexpected(explain(&*why)))
    }
}
