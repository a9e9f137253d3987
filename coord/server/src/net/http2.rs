//! Serves an HTTP/2 connection and dispatches its requests.

use std::{
    future::{Future, poll_fn},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use h2::{
    Ping, PingPong, Reason, RecvStream, SendStream,
    server::{Builder, SendResponse},
};
use http::{Request, Response, header};
use http_body::{Body, Frame};
use hyper::rt::Executor as _;
use quorate_coord_api::support::{executor::ConnectionExecutor, system::is_simulated};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{sleep, timeout},
};
use tonic::Status;
use tracing::debug;

use super::{accept::Services, connection::Peer, kv_fast_path::KvFastPath, listener::Traffic};
use crate::{
    MAX_STREAMS,
    middleware::{intake::HEAD, response_budget::ResponsePermit},
};

/// The longest idle time before a client is pinged, and the time that it has to reply. Responses queued for a
/// dead client use up budget that other clients need.
const PING_AFTER: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Flow control windows for each stream and for the whole connection.
const STREAM_WINDOW: u32 = 256 << 10;
const CONNECTION_WINDOW: u32 = 4 << 20;

/// The size limit of a request's headers, in bytes.
const HEADERS: u32 = 16 << 10;

/// How many unsent bytes h2 may buffer for a stream.
const SEND_BUFFER_BYTES: usize = 400 << 10;

/// The limit for each of h2's reset counters. Their defaults (20, 50 and 1,024) are too low for a client that
/// cancels, or is refused, all of its [`MAX_STREAMS`] streams. Beyond the limit, a flood of resets closes the
/// connection.
const MAX_RESETS: usize = 4 * MAX_STREAMS as usize;

/// h2 charges up to 256 bytes for each unread DATA frame and closes the connection when this budget is spent.
/// clientv3 sends a frame per keepalive, so a stream must be able to fill its window with the smallest
/// messages.
const DATA_FRAME_BUDGET: usize = STREAM_WINDOW as usize / HEAD * 256;

/// The request handlers: the KV fast path, and the service stack for everything else.
#[derive(Clone)]
pub(crate) struct Handlers<S> {
    pub(crate) fast_path: Arc<KvFastPath>,
    pub(crate) services: S,
}

/// Serves a client until it disconnects or stops answering pings. `activity` must be set whenever data
/// arrives. Once `stops` resolves, only in-flight requests are served.
pub(crate) async fn serve(
    client: impl AsyncRead + AsyncWrite + Unpin,
    (peer, activity): (Peer, Arc<AtomicBool>),
    handlers: Handlers<impl Services>,
    executor: &ConnectionExecutor,
    stops: impl Future<Output = ()> + Send,
) -> Result<(), h2::Error> {
    let mut builder = Builder::new();
    if is_simulated() {
        // h2 forgets a reset stream by the real clock.
        builder.reset_stream_duration(Duration::MAX);
    }
    let mut connection = builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(HEADERS)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_pending_accept_reset_streams(MAX_RESETS)
        .max_concurrent_reset_streams(MAX_RESETS)
        .max_local_error_reset_streams(Some(MAX_RESETS))
        .data_frame_budget(DATA_FRAME_BUDGET)
        .handshake(client)
        .await?;
    let pings = connection.ping_pong();
    // `FuturesUnordered` polls these only when they are woken, not on every request.
    let mut ends = FuturesUnordered::from_iter([
        stops.map(|()| End::Stop).boxed(),
        keepalive(pings, &activity).map(|()| End::KeepaliveTimeout).boxed(),
    ]);
    while let Some(request) = poll_fn(|context| {
        while let Poll::Ready(Some(end)) = ends.poll_next_unpin(context) {
            match end {
                End::Stop => connection.graceful_shutdown(),
                End::KeepaliveTimeout => {
                    debug!("closing a client connection: keepalive ping timed out");
                    return Poll::Ready(None);
                }
            }
        }
        connection.poll_accept(context)
    })
    .await
    {
        let (mut request, respond) = request?;
        match KvFastPath::method(&request).filter(|_| peer.traffic != Traffic::Http) {
            Some(method) => {
                let answer = handlers.fast_path.clone().answer(method, &peer.identity, request, respond);
                executor.execute(answer.map(log_failure));
            }
            None => {
                request.extensions_mut().insert(executor.clone());
                let answer = call_services(handlers.services.clone(), peer.clone(), request, respond);
                executor.execute(answer.map(log_failure));
            }
        }
    }
    Ok(())
}

/// Why the server closes a connection.
enum End {
    /// The server is shutting down.
    Stop,
    /// The client did not answer a ping.
    KeepaliveTimeout,
}

/// Pings an idle client, and returns when it fails to reply.
async fn keepalive(pings: Option<PingPong>, activity: &AtomicBool) {
    let Some(mut pings) = pings else { return };
    loop {
        // A clear flag means that the client has been idle for up to twice this interval.
        sleep(PING_AFTER / 2).await;
        if !activity.swap(false, Relaxed)
            && !matches!(timeout(PING_TIMEOUT, pings.ping(Ping::opaque())).await, Ok(Ok(_)))
        {
            return;
        }
    }
}

fn log_failure(answered: Result<(), h2::Error>) {
    if let Err(error) = answered {
        debug!(%error, "failed to send a response");
    }
}

async fn call_services(
    mut services: impl Services,
    peer: Peer,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let mut request = request.map(|body| tonic::body::Body::new(RequestBody(body)));
    peer.describe(request.extensions_mut());
    let answer =
        match unless_reset(pin!(services.call(request)), |context| respond.poll_reset(context)).await? {
            Ok(answer) => answer,
            Err(error) => {
                debug!(error = %error.into(), "service call failed");
                respond.send_reset(Reason::INTERNAL_ERROR);
                return Ok(());
            }
        };
    let (mut head, body) = answer.into_parts();
    if let Some(len) = body.size_hint().exact().filter(|len| *len > 0) {
        head.headers.entry(header::CONTENT_LENGTH).or_insert(len.into());
    }
    let (mut body, permit) = (pin!(body), head.extensions.remove::<ResponsePermit>());
    let ended = body.is_end_stream();
    let mut sends = respond.send_response(Response::from_parts(head, ()), ended)?;
    if ended {
        return Ok(());
    }
    loop {
        let frame = pin!(poll_fn(|context| body.as_mut().poll_frame(context)));
        let Some(frame) = unless_reset(frame, |context| sends.poll_reset(context)).await? else {
            return sends.send_data(Bytes::new(), true);
        };
        let frame = match frame {
            Ok(frame) => frame,
            Err(error) => {
                debug!(error = %error.into(), "response body failed");
                sends.send_reset(Reason::INTERNAL_ERROR);
                return Ok(());
            }
        };
        match frame.into_data() {
            Ok(data) => {
                let ends = body.is_end_stream();
                send(&mut sends, data, ends, permit.as_ref()).await?;
                if ends {
                    return Ok(());
                }
            }
            Err(frame) => {
                if let Ok(trailers) = frame.into_trailers() {
                    return sends.send_trailers(trailers);
                }
            }
        }
    }
}

/// Waits for `answer`, or fails if the client resets the stream first.
pub(crate) async fn unless_reset<A: Future>(
    mut answer: Pin<&mut A>,
    mut poll_reset: impl FnMut(&mut Context<'_>) -> Poll<Result<Reason, h2::Error>>,
) -> Result<A::Output, h2::Error> {
    poll_fn(|context| match answer.as_mut().poll(context) {
        Poll::Ready(answer) => Poll::Ready(Ok(answer)),
        Poll::Pending => poll_reset(context).map(|reason| Err(reason?.into())),
    })
    .await
}

/// Sends `data` as soon as the stream has any send capacity. If the response holds budget and the client stalls,
/// resets the stream.
pub(crate) async fn send(
    to: &mut SendStream<Bytes>,
    data: Bytes,
    ends: bool,
    permit: Option<&ResponsePermit>,
) -> Result<(), h2::Error> {
    if !data.is_empty() {
        to.reserve_capacity(1);
        let mut stalled = None;
        while to.capacity() == 0 {
            let capacity = poll_fn(|context| {
                if let Some(budget) = permit.map(ResponsePermit::budget)
                    && stalled.get_or_insert_with(|| budget.stalled().boxed()).poll_unpin(context).is_ready()
                {
                    budget.report_stalled(None);
                    to.send_reset(Reason::CANCEL);
                    return Poll::Ready(None);
                }
                to.poll_capacity(context)
            });
            // `poll_capacity` also returns `None` when the client resets the stream.
            capacity.await.unwrap_or_else(|| Err(Reason::CANCEL.into()))?;
        }
    }
    // A blocked connection keeps its chunk even after a reset, and a slice would keep the whole response.
    to.send_data(if permit.is_some() { Bytes::copy_from_slice(&data) } else { data }, ends)
}

/// A request body that releases flow control capacity as it is read.
pub(crate) struct RequestBody(pub(crate) RecvStream);

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(data) = ready!(self.0.poll_data(context)) {
            let data = data?;
            self.0.flow_control().release_capacity(data.len())?;
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let trailers = ready!(self.0.poll_trailers(context))?;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use h2::client::handshake;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
        sync::oneshot,
        task::JoinHandle,
    };
    use tonic::{service::Routes, transport::server::TcpConnectInfo};

    use super::*;
    use crate::{
        Limits,
        auth::Identity,
        context::Context as Served,
        middleware::{intake::Intake, observe::ObserveLayer, response_budget::ResponseBudget},
    };

    /// Serves one in-memory connection, and returns the client's end.
    fn connect(context: Served) -> (DuplexStream, JoinHandle<Result<(), h2::Error>>) {
        let (intake, observe) = (Intake::new(&Limits::default()), ObserveLayer::new(&[], 1).unwrap());
        let fast_path = Arc::new(KvFastPath::new(context, intake, observe));
        let handlers = Handlers { fast_path, services: Routes::default().prepare() };
        let address = TcpConnectInfo { local_addr: None, remote_addr: None };
        let about = (
            Peer {
                address,
                identity: Identity::default(),
                encrypted: super::super::connection::Encrypted(false),
                traffic: Traffic::All,
            },
            Arc::default(),
        );
        let (near, far) = duplex(4 << 20);
        let (executor, run) = ConnectionExecutor::new();
        tokio::spawn(run);
        (
            far,
            tokio::spawn(
                async move { serve(near, about, handlers, &executor, std::future::pending()).await },
            ),
        )
    }

    const DATA: u8 = 0;
    const HEADERS_FRAME: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const GOAWAY: u8 = 7;

    /// A client that writes frames itself, so that the server finds all of a burst in its buffer.
    struct RawClient {
        io: DuplexStream,
        burst: Vec<u8>,
    }

    impl RawClient {
        async fn new(context: Served) -> Self {
            let mut client =
                Self { io: connect(context).0, burst: b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".into() };
            client.frame(SETTINGS, 0, 0, &[]);
            client.flush().await.unwrap();
            // The acknowledgement puts the server's windows into effect.
            client.frame(SETTINGS, 1, 0, &[]);
            client.flush().await.unwrap();
            client
        }

        fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
            let len = (payload.len() as u32).to_be_bytes();
            self.burst.extend([&len[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat());
        }

        /// Opens the `n`th stream with `POST /`, and returns its id.
        fn open(&mut self, n: u32) -> u32 {
            self.frame(HEADERS_FRAME, 4, 2 * n + 1, &[0x83, 0x86, 0x84]);
            2 * n + 1
        }

        fn open_and_cancel(&mut self, streams: std::ops::Range<u32>) {
            for n in streams {
                let id = self.open(n);
                self.frame(RST_STREAM, 0, id, &u32::from(Reason::CANCEL).to_be_bytes());
            }
        }

        /// Sends the burst and waits until the server has read it, or returns the debug text of its GOAWAY.
        async fn flush(&mut self) -> Result<(), String> {
            self.frame(PING, 0, 0, &[0; 8]);
            self.io.write_all(&std::mem::take(&mut self.burst)).await.unwrap();
            loop {
                let mut head = [0; 9];
                self.io.read_exact(&mut head).await.unwrap();
                let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
                self.io.read_exact(&mut payload).await.unwrap();
                match (head[3], head[4]) {
                    (PING, 1) => return Ok(()),
                    (GOAWAY, _) => return Err(String::from_utf8_lossy(&payload[8..]).into()),
                    _ => {}
                }
            }
        }
    }

    #[tokio::test]
    async fn cancelling_every_stream_is_allowed_but_a_reset_flood_is_not() {
        let context = Served::alone().await;
        let mut client = RawClient::new(context.clone()).await;
        for round in 0..10 {
            client.open_and_cancel(round * MAX_STREAMS..(round + 1) * MAX_STREAMS);
            assert_eq!(client.flush().await, Ok(()), "round {round}");
        }
        client.open_and_cancel(10 * MAX_STREAMS..20 * MAX_STREAMS);
        assert_eq!(client.flush().await, Err("too_many_resets".into()));
        context.node.shutdown().await;
    }

    #[tokio::test]
    async fn a_stream_can_fill_its_window_with_small_messages() {
        let context = Served::alone().await;
        let mut client = RawClient::new(context.clone()).await;
        let (id, keep_alive) = (client.open(0), [0, 0, 0, 0, 2, 8, 1]);
        for _ in 0..STREAM_WINDOW as usize / keep_alive.len() {
            client.frame(DATA, 0, id, &keep_alive);
        }
        assert_eq!(client.flush().await, Ok(()));
        context.node.shutdown().await;
    }

    #[tokio::test]
    async fn data_in_flight_for_refused_requests_is_ignored() {
        let context = Served::alone().await;
        let mut client = RawClient::new(context.clone()).await;
        let ids: Vec<u32> = (0..MAX_STREAMS).map(|n| client.open(n)).collect();
        client.flush().await.unwrap();
        client.flush().await.unwrap();
        for id in ids.repeat(3) {
            client.frame(DATA, 0, id, &[0; 256]);
        }
        assert_eq!(client.flush().await, Ok(()));
        context.node.shutdown().await;
    }

    #[tokio::test]
    async fn a_blocked_connection_does_not_keep_a_whole_response_in_memory() {
        let (near, _unread) = duplex(1024);
        let (mut client, connection) = handshake(near).await.unwrap();
        tokio::spawn(connection);
        let request = Request::post("http://localhost/").body(()).unwrap();
        let (_response, mut stream) = client.send_request(request, false).unwrap();
        let response = Bytes::from(vec![7; 1 << 20]);
        let permit = ResponseBudget::new(&Limits::default()).empty_share();
        send(&mut stream, response.slice(..8 << 10), false, Some(&permit)).await.unwrap();
        assert!(response.is_unique());
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_client_stays_connected_while_it_answers_pings() {
        let context = Served::alone().await;
        let node = context.node.clone();
        let (far, served) = connect(context);
        let (client, mut connection) = handshake(far).await.unwrap();
        let (leaves, left) = oneshot::channel();
        let there = tokio::spawn(async move {
            tokio::select! {
                ended = &mut connection => panic!("{ended:?}"),
                _ = left => Some(connection),
            }
        });
        sleep(PING_AFTER * 100).await;
        assert!(!served.is_finished());
        // The connection stays open, but nothing polls it any more.
        leaves.send(()).unwrap();
        let connection = there.await.unwrap();
        timeout(PING_AFTER + PING_TIMEOUT, served).await.unwrap().unwrap().unwrap();
        drop((client, connection));
        node.shutdown().await;
    }
}
