//! Routes requests on the client port to the gRPC services, the JSON gateway or the status pages.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::SystemTime,
};

use http::{Request, Response, StatusCode, Version, header};
use http_body_util::Either;
use tonic::{Status, body::Body, client::GrpcService};
use tower_service::Service;

use super::{connection::Encrypted, listener::Traffic};
use crate::{
    FOREIGN_HOST,
    auth::{Identity, Trust},
    discovery,
    http::{
        console,
        gateway::{self, Gateway, GrpcBody},
        pages::{Pages, text},
    },
};

/// The gRPC services together with etcd's plain HTTP endpoints.
#[derive(Clone, Debug)]
pub(crate) struct Router<S> {
    services: S,
    http: Arc<(Gateway, Pages)>,
}

impl<S> Router<S> {
    pub(crate) fn new(services: S, gateway: Gateway, pages: Pages) -> Self {
        Self { services, http: Arc::new((gateway, pages)) }
    }
}

impl<S> Service<Request<Body>> for Router<S>
where
    S: GrpcService<Body, Future: Send, ResponseBody: GrpcBody> + Clone + Send + 'static,
{
    type Response = Response<Either<S::ResponseBody, Body>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(refusal) = refuse_other_traffic(&request) {
            return Box::pin(async { Ok(refusal.map(Either::Right)) });
        }

        let is_foreign =
            needs_known_host(&request) && self.http.1.context.hosts.refuses(request.uri(), request.headers());
        if is_foreign {
            request.extensions_mut().insert(Identity { name: None, trust: Trust::ForeignHost });
        } else if is_grpc(&request) {
            let answer = self.services.call(request);
            return Box::pin(async { Ok(answer.await?.map(Either::Left)) });
        }
        let (http, services) = (self.http.clone(), self.services.clone());
        Box::pin(async move {
            let (gateway, pages) = &*http;
            let path = request.uri().path();
            let is_console = path == "/ui" || path.starts_with("/ui/");
            let is_discovery = path == discovery::PROMETHEUS_PATH;
            // With authentication, these show nothing without a login. etcd's clients ask for the version first.
            let needs_login =
                gateway::is_gateway_path(path) || is_console || is_discovery || path == "/version";
            let answer = if is_foreign && !(needs_login && pages.context.has_auth().await) {
                text(StatusCode::FORBIDDEN, FOREIGN_HOST)
            } else if gateway::is_gateway_path(path) {
                gateway.answer(request, services).await
            } else if is_console {
                console::answer(pages, request).await
            } else if is_discovery {
                discovery::prometheus(&pages.context, request).await
            } else {
                pages.answer(&request.into_parts().0).await
            };
            let mut answer = answer.map(Either::Right);
            if let Ok(now) = httpdate::fmt_http_date(SystemTime::now()).parse() {
                answer.headers_mut().insert(header::DATE, now);
            }
            Ok(answer)
        })
    }
}

/// Returns the response to a request of a kind that its listener does not serve.
fn refuse_other_traffic(request: &Request<Body>) -> Option<Response<Body>> {
    match request.extensions().get()? {
        Traffic::Grpc if !is_grpc(request) => Some(text(
            StatusCode::NOT_FOUND,
            "this port serves only gRPC: use one of --listen-client-http-urls\n",
        )),
        Traffic::Http if is_grpc(request) => Some(
            Status::unimplemented("quorate: this port serves only HTTP: use one of --listen-client-urls")
                .into_http(),
        ),
        Traffic::All | Traffic::Grpc | Traffic::Http => None,
    }
}

/// Returns whether only its `Host` header shows that no foreign web page has sent a request.
fn needs_known_host(request: &Request<Body>) -> bool {
    // The browser has compared the name with the server's certificate.
    let is_encrypted = request.extensions().get() == Some(&Encrypted(true));
    // Browsers speak HTTP/2 only over TLS, and etcd's clients send the name of their first endpoint to every node.
    let is_real_grpc = is_grpc(request) && request.version() == Version::HTTP_2;
    !is_encrypted && !is_real_grpc
}

fn is_grpc(request: &Request<Body>) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, future::Ready, sync::Mutex};

    use tonic::transport::server::TcpConnectInfo;

    use super::*;
    use crate::{Limits, context::Context as Served, middleware::intake::Intake};

    /// A service that records the client details of a request.
    #[derive(Clone, Default)]
    struct Spy(Arc<Mutex<Option<(Identity, TcpConnectInfo)>>>);

    impl Service<Request<Body>> for Spy {
        type Response = Response<Body>;
        type Error = Infallible;
        type Future = Ready<Result<Response<Body>, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: Request<Body>) -> Self::Future {
            let said = request.extensions();
            *self.0.lock().unwrap() = said.get().cloned().zip(said.get().cloned());
            std::future::ready(Ok(Response::new(Body::empty())))
        }
    }

    #[tokio::test]
    async fn services_see_the_caller_over_grpc_and_json() {
        let context = Served::alone().await;
        let node = context.node.clone();
        let gateway = Gateway::new(&Intake::new(&Limits::default()));
        let pages = Pages::new(context, None);
        let address = TcpConnectInfo { local_addr: None, remote_addr: Some(([127, 0, 0, 1], 7).into()) };
        let name = Identity { name: Some("ann".into()), trust: Trust::Trusted };
        for (path, kind) in
            [("/etcdserverpb.KV/Range", "application/grpc+proto"), ("/v3/kv/range", "application/json")]
        {
            let spy = Spy::default();
            let request = Request::post(path).header(header::CONTENT_TYPE, kind);
            let request = request.extension(address.clone()).extension(name.clone());
            let request = request.body(Body::empty()).unwrap();
            Service::call(&mut Router::new(spy.clone(), gateway.clone(), pages.clone()), request)
                .await
                .unwrap();
            let (seen, from) = spy.0.lock().unwrap().clone().expect(path);
            assert_eq!((seen, from.remote_addr), (name.clone(), address.remote_addr), "{path}");
        }
        node.shutdown().await;
    }
}
