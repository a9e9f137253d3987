//! Buffers incoming requests, which use memory before their sender can be authenticated.
//!
//! A message is passed on only when it is complete, and it must complete within a time limit. All incomplete
//! messages share one [`MemoryBudget`].

use std::{
    cmp::Ordering,
    mem,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Request, header::EXPECT};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt as _;
use tokio::time::{Duration, Sleep, sleep, timeout};
use tonic::{Status, body::Body};
use tower_layer::Layer;
use tower_service::Service;

use super::memory_budget::{MemoryBudget, Reservation};
use crate::{
    Limits,
    status::{too_large, too_many},
};

/// The memory budget for incomplete messages.
const BUDGET_BYTES: usize = 128 << 20;

/// The bytes charged for each incomplete message on top of its data, for its stream, headers and task.
const REQUEST_OVERHEAD: usize = 16 << 10;

/// How long the rest of a body that is too large is read and discarded.
const LINGER: Duration = Duration::from_secs(5);

const LATE: &str = "quorate: timed out receiving the request";

/// The length of a gRPC message prefix: a compression flag and a 4-byte length.
pub(crate) const HEAD: usize = 5;

/// Methods that take a stream of messages. All others take one message, after which the body ends.
const CLIENT_STREAMING: [&str; 4] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

/// The limits that all incoming requests share. Also a layer around the services.
#[derive(Clone, Debug)]
pub(crate) struct Intake {
    budget: MemoryBudget,
    time_limit: Duration,
    /// The size limit of a message, in bytes.
    most: usize,
}

impl Intake {
    pub(crate) fn new(limits: &Limits) -> Self {
        let time_limit = Duration::from_secs(limits.request_seconds as u64);
        Self { budget: MemoryBudget::new(BUDGET_BYTES), time_limit, most: limits.message_bytes() }
    }

    /// Returns the same limits for JSON, where base64 makes messages a third larger.
    pub(crate) fn of_json(&self) -> Self {
        Self { most: self.most / 3 * 4, ..self.clone() }
    }

    /// Returns a whole HTTP body. One that is announced as too large is refused at once.
    pub(crate) async fn receive(&self, headers: &HeaderMap, body: Body) -> Result<Bytes, Status> {
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if announced > self.most {
            // With this header, the client sends nothing until the body is read.
            if !headers.contains_key(EXPECT) {
                discard(body);
            }
            return Err(too_large(self.most));
        }

        let mut whole = self.whole(body);
        let frame = whole.frame().await.transpose();
        if whole.held().len() > self.most {
            discard(whole.body);
        }
        Ok(frame?.and_then(|frame| frame.into_data().ok()).unwrap_or_default())
    }

    /// Buffers a whole body as one message.
    fn whole<B>(&self, body: B) -> BufferedBody<B> {
        self.buffer(body, Framing::Opaque)
    }

    /// Buffers the body of a unary gRPC request, and fails unless it holds exactly one message.
    pub(crate) fn unary<B>(&self, body: B) -> BufferedBody<B> {
        self.buffer(body, Framing::Unary)
    }

    fn buffer<B>(&self, body: B, framing: Framing) -> BufferedBody<B> {
        let (first, more) = (Bytes::new(), BytesMut::new());
        BufferedBody { body, framing, first, more, ended: false, pending: self.pending() }
    }

    /// Starts tracking a message that is about to arrive.
    pub(crate) fn pending(&self) -> PendingMessage {
        PendingMessage { intake: self.clone(), waits: None }
    }
}

/// Reads the rest of a body for a while. Most clients read a response only once they have sent their request, so if the
/// connection were closed now, they would see a network error and try again.
fn discard(mut body: Body) {
    tokio::spawn(timeout(LINGER, async move { while let Some(Ok(_)) = body.frame().await {} }));
}

/// How a request body is divided into messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Framing {
    /// The whole body is one message with no length prefix, as in JSON.
    Opaque,
    /// One gRPC message.
    Unary,
    /// Any number of gRPC messages.
    Stream,
}

/// Tracks a message that is incomplete or has not started.
#[derive(Debug)]
pub(crate) struct PendingMessage {
    intake: Intake,
    /// The deadline and memory reservation, set when the server first has to wait for data.
    waits: Option<(Pin<Box<Sleep>>, Reservation)>,
}

impl PendingMessage {
    /// Checks `bytes` against the size limit.
    pub(crate) fn check(&self, bytes: usize) -> Result<(), Status> {
        let most = self.intake.most;
        if bytes <= most { Ok(()) } else { Err(too_large(most)) }
    }

    /// Call this whenever more data is needed, with the number of bytes buffered. Returns a status once the
    /// message has timed out or been evicted.
    pub(crate) fn poll_refused(&mut self, bytes: usize, context: &mut Context<'_>) -> Poll<Status> {
        let Intake { budget, time_limit, .. } = &self.intake;
        let (late, reservation) =
            self.waits.get_or_insert_with(|| (Box::pin(sleep(*time_limit)), budget.reserve()));
        if !reservation.hold(REQUEST_OVERHEAD + bytes, context.waker()) {
            return Poll::Ready(too_many());
        }
        late.as_mut().poll(context).map(|()| Status::deadline_exceeded(LATE))
    }

    /// Marks the message as complete or abandoned. The next one gets a new deadline.
    pub(crate) fn end(&mut self) {
        self.waits = None;
    }
}

/// A request body that yields only complete messages.
///
/// A unary message is withheld until the body ends. The service waits for the end anyway, and would meanwhile
/// hold the decoded message, which can be many times larger.
#[derive(Debug)]
pub(crate) struct BufferedBody<B = Body> {
    body: B,
    framing: Framing,
    /// Buffered data: `first` if it arrived in one frame, or `more` if frames were joined. One of the two is
    /// empty.
    first: Bytes,
    more: BytesMut,
    ended: bool,
    pending: PendingMessage,
}

impl<B> BufferedBody<B> {
    fn held(&self) -> &[u8] {
        if self.first.is_empty() { &self.more } else { &self.first }
    }

    /// Returns how large the buffered message is at least. A gRPC message announces its length.
    fn size(&self) -> usize {
        let received = self.held().len().saturating_sub(HEAD);
        match self.held().first_chunk::<HEAD>() {
            Some([_, len @ ..]) if self.framing != Framing::Opaque => {
                received.max(u32::from_be_bytes(*len) as usize)
            }
            _ => received,
        }
    }

    fn hold(&mut self, data: Bytes) {
        if data.is_empty() {
            return;
        }
        if self.held().is_empty() {
            self.first = data;
            return;
        }
        let first = mem::take(&mut self.first);
        self.more.extend_from_slice(&first);
        self.more.extend_from_slice(&data);
    }

    /// Takes the data that is ready to be passed on.
    fn take(&mut self) -> Option<Bytes> {
        let len = match (self.ended, self.framing == Framing::Stream) {
            // If the message is truncated, the consumer reports the error.
            (true, _) => self.held().len(),
            (false, true) => messages(self.held()),
            (false, false) => 0,
        };
        if len == 0 {
            return None;
        }
        self.pending.end();
        Some(if self.first.is_empty() { self.more.split_to(len).freeze() } else { self.first.split_to(len) })
    }
}

impl<B: http_body::Body<Data = Bytes, Error = Status> + Unpin> http_body::Body for BufferedBody<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        loop {
            if let Err(too_long) = this.pending.check(this.size()) {
                return Poll::Ready(Some(Err(too_long)));
            }
            if let Some(data) = this.take() {
                let checked = if this.framing == Framing::Unary { check_single(&data) } else { Ok(()) };
                return Poll::Ready(Some(checked.map(|()| Frame::data(data))));
            }
            if this.ended {
                return Poll::Ready(None);
            }
            match Pin::new(&mut this.body).poll_frame(context) {
                // gRPC requests have no trailers, so treat any as the end of the body.
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => {
                        this.hold(data);
                        this.ended = this.body.is_end_stream();
                    }
                    Err(_trailers) => this.ended = true,
                },
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(None) => this.ended = true,
                // A client may be idle between messages.
                Poll::Pending if this.framing == Framing::Stream && this.held().is_empty() => {
                    return Poll::Pending;
                }
                Poll::Pending => {
                    let held = this.held().len();
                    return this.pending.poll_refused(held, context).map(|refused| Some(Err(refused)));
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.held().is_empty() && (self.ended || self.body.is_end_stream())
    }
}

/// Checks that `body` is exactly one length-prefixed message.
fn check_single(body: &[u8]) -> Result<(), Status> {
    let Some(([_, len @ ..], message)) = body.split_first_chunk::<HEAD>() else {
        return Err(Status::internal("quorate: the request has an incomplete message prefix"));
    };
    match message.len().cmp(&(u32::from_be_bytes(*len) as usize)) {
        Ordering::Equal => Ok(()),
        Ordering::Less => Err(Status::out_of_range("quorate: the request ends before its message does")),
        Ordering::Greater => Err(Status::internal("quorate: the request has more than one message")),
    }
}

/// Returns the total length of the complete messages at the start of `bytes`.
fn messages(bytes: &[u8]) -> usize {
    let mut end = 0;
    loop {
        let rest = bytes.get(end..).unwrap_or_default();
        let Some([_, len @ ..]) = rest.first_chunk::<HEAD>() else { return end };
        let len = HEAD.saturating_add(u32::from_be_bytes(*len) as usize);
        if len > rest.len() {
            return end;
        }
        end += len;
    }
}

impl<S> Layer<S> for Intake {
    type Service = IntakeService<S>;

    fn layer(&self, services: S) -> IntakeService<S> {
        IntakeService { services, intake: self.clone() }
    }
}

/// A service that receives only complete messages.
#[derive(Clone, Debug)]
pub(crate) struct IntakeService<S> {
    services: S,
    intake: Intake,
}

impl<S: Service<Request<BufferedBody>>> Service<Request<Body>> for IntakeService<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> S::Future {
        let framing =
            if CLIENT_STREAMING.contains(&request.uri().path()) { Framing::Stream } else { Framing::Unary };
        let request = request.map(|body| self.intake.buffer(body, framing));
        self.services.call(request)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use http_body_util::{BodyExt as _, StreamBody};
    use prost::Message as _;
    use prost_types::FileDescriptorSet;
    use quorate_coord_api::pb::DESCRIPTORS;
    use tokio::{sync::mpsc, time::timeout};
    use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
    use tonic::Code;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn intake(budget: usize) -> Intake {
        Intake { budget: MemoryBudget::new(budget), ..Intake::new(&Limits::default()) }
    }

    fn body() -> (mpsc::Sender<Vec<u8>>, Body) {
        let (send, parts) = mpsc::channel(8);
        let parts = ReceiverStream::new(parts).map(|part| Ok::<_, Status>(Frame::data(Bytes::from(part))));
        (send, Body::new(StreamBody::new(parts)))
    }

    async fn next(body: &mut BufferedBody) -> Result<Bytes, Code> {
        let frame = body.frame().await.expect("it goes on");
        frame.map(|frame| frame.into_data().expect("no trailers")).map_err(|refused| refused.code())
    }

    #[tokio::test(start_paused = true)]
    async fn a_unary_message_is_forwarded_when_its_body_ends() {
        let intake = intake(BUDGET_BYTES);
        let (send, body) = body();
        let mut body = intake.whole(body);
        send.send(vec![0, 0, 0, 0, 2, 7]).await.unwrap();
        send.send(vec![8]).await.unwrap();
        // The message is complete, but the body has not ended.
        assert!(timeout(intake.time_limit / 2, next(&mut body)).await.is_err());
        assert_eq!(intake.budget.taken(), REQUEST_OVERHEAD + 7);
        drop(send);
        assert_eq!(next(&mut body).await.unwrap(), [0, 0, 0, 0, 2, 7, 8][..]);
        assert!(body.frame().await.is_none());
        assert_eq!(intake.budget.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_request_times_out_or_is_evicted_for_a_newer_one() {
        let intake = intake(2 * REQUEST_OVERHEAD);
        let (_first, first) = body();
        let (_second, second) = body();
        let (last, third) = body();
        let mut bodies = [first, second, third].map(|body| intake.whole(body));
        let [first, second, third] = &mut bodies;
        let half = intake.time_limit / 2;
        let waits = async {
            sleep(half).await;
            next(third).await
        };
        let sends = async {
            sleep(half + Duration::from_millis(1)).await;
            last.send(vec![0; HEAD]).await.unwrap();
            drop(last);
        };
        // The third request evicts the first, long before its deadline.
        let first = timeout(half + Duration::from_millis(1), next(first));
        let (first, second, third, ()) = tokio::join!(first, next(second), waits, sends);
        assert_eq!((first.unwrap(), second), (Err(Code::ResourceExhausted), Err(Code::DeadlineExceeded)));
        assert_eq!(third.unwrap(), [0; HEAD][..]);
    }

    #[tokio::test(start_paused = true)]
    async fn streamed_messages_are_forwarded_once_complete() {
        let all = [0, 0, 0, 0, 1, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 8, 9];
        for cut in 1..all.len() {
            let intake = intake(BUDGET_BYTES);
            let (send, body) = body();
            let mut body = intake.buffer(body, Framing::Stream);
            let mut come = Vec::new();
            for part in [&all[..cut], &all[cut..]] {
                send.send(part.to_vec()).await.unwrap();
            }
            while come.len() < all.len() {
                let some = next(&mut body).await.unwrap();
                assert_eq!(messages(&some), some.len(), "cut at {cut}");
                come.extend_from_slice(&some);
            }
            assert_eq!(come, all);
            assert!(timeout(HOUR, next(&mut body)).await.is_err(), "nothing is missing");
            send.send(vec![0, 0]).await.unwrap();
            assert_eq!(timeout(HOUR, next(&mut body)).await.unwrap(), Err(Code::DeadlineExceeded));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_that_is_announced_as_too_large_is_not_awaited() {
        for framing in [Framing::Unary, Framing::Stream] {
            let (send, body) = body();
            send.send(vec![0, 1, 0, 0, 0]).await.unwrap();
            assert_eq!(
                next(&mut intake(BUDGET_BYTES).buffer(body, framing)).await,
                Err(Code::ResourceExhausted)
            );
        }
    }

    #[test]
    fn the_client_streaming_list_matches_the_descriptors() {
        let mut found = BTreeSet::new();
        for definitions in [
            DESCRIPTORS,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ] {
            for file in FileDescriptorSet::decode(definitions).unwrap().file {
                for service in &file.service {
                    let of_many = service.method.iter().filter(|method| method.client_streaming());
                    let path = |name| format!("/{}.{}/{name}", file.package(), service.name());
                    found.extend(of_many.map(|method| path(method.name())));
                }
            }
        }
        assert_eq!(found, BTreeSet::from(CLIENT_STREAMING.map(str::to_owned)));
    }
}
