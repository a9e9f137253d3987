//! A client for HTTP/1.1 and HTTP/2, over TCP or TLS.

use bytes::Bytes;
use http::{Request, Response, StatusCode, Version};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

use crate::support::{Served, within};

/// Sends a request on a new connection, which lives as long as the response body.
pub(crate) async fn ask(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    version: Version,
    request: Request<Full<Bytes>>,
) -> Response<Incoming> {
    let io = TokioIo::new(io);
    if version == Version::HTTP_2 {
        let (mut client, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.unwrap();
        tokio::spawn(connection);
        within(client.send_request(request)).await.unwrap()
    } else {
        let (mut client, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
        tokio::spawn(connection);
        within(client.send_request(request)).await.unwrap()
    }
}

pub(crate) fn request(url: &str, method: &str, path: &str, body: &str) -> Request<Full<Bytes>> {
    let request = Request::builder().method(method).uri(format!("{url}{path}")).header("host", "localhost");
    request.body(Full::new(Bytes::copy_from_slice(body.as_bytes()))).unwrap()
}

pub(crate) async fn text(answer: Response<Incoming>) -> String {
    String::from_utf8(within(answer.into_body().collect()).await.unwrap().to_bytes().into()).unwrap()
}

impl Served {
    pub(crate) async fn tcp(&self) -> TcpStream {
        TcpStream::connect(self.url.strip_prefix("http://").unwrap()).await.unwrap()
    }

    pub(crate) async fn http(&self, method: &str, path: &str, body: &str) -> Response<Incoming> {
        ask(self.tcp().await, Version::HTTP_11, request(&self.url, method, path, body)).await
    }

    pub(crate) async fn post(&self, path: &str, body: &str) -> (StatusCode, String) {
        let answer = self.http("POST", path, body).await;
        (answer.status(), text(answer).await)
    }

    pub(crate) async fn get(&self, path: &str) -> (StatusCode, String) {
        let answer = self.http("GET", path, "").await;
        (answer.status(), text(answer).await)
    }
}
