//! One stream of watches: what its client asks for, and what it is told.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    future::Future,
    pin::pin,
    sync::Arc,
    task::{self, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use prost::Message as _;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::yield_now,
    time::{Instant, Interval, MissedTickBehavior, interval_at},
};
use tonic::{Status, Streaming};

use super::{
    Answer, Place, Watches,
    dispatcher::Watch,
    history::{self, Part},
    index::Scope,
    queue::{Line, Told},
    respond::{Wishes, responses},
};
use crate::{
    machine::{KvError, Machine},
    pb::{
        command::Author,
        etcdserverpb::{
            WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
            watch_request::RequestUnion,
        },
        mvccpb::Event,
    },
    server::{
        auth::caller::Caller,
        context::Context,
        middleware::response_budget::{Held, LONG},
        status::timed_out,
    },
};

/// How often a watch that asked for it is told how far it is, if there is nothing else to tell; etcd's default.
const REPORT_EVERY: Duration = Duration::from_secs(600);

/// How long a long answer waits for others to be sent. Then the stream ends, and its client goes on where it is, maybe at another node.
const PATIENCE: Duration = Duration::from_secs(10);

/// The id that stands for all watches of a stream, or for none.
const ALL: i64 = -1;

const DUPLICATE: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";

/// The client is gone, or has been told that it is over.
struct Over;

type Result<T = ()> = std::result::Result<T, Over>;

pub(super) struct Session {
    context: Context,
    caller: Caller,
    requests: Streaming<WatchRequest>,
    /// The next one, if it has come early; `None` in it is the end.
    early: Option<std::result::Result<Option<WatchRequest>, Status>>,
    out: mpsc::Sender<Answer>,
    line: Line,
    /// By the hub's number. What comes of a watch that isn't there any more is left out.
    watches: HashMap<u64, Open>,
    /// By the client's id.
    ids: BTreeMap<i64, u64>,
    next_id: i64,
    /// Why the hub was asked how far it is, oldest first, and how many watches had been behind by then.
    asked: VecDeque<(Why, u64)>,
    behind: u64,
    /// For one long answer at a time.
    turn: Arc<Semaphore>,
    _place: OwnedSemaphorePermit,
}

/// A watch of the client's.
struct Open {
    id: i64,
    keys: (Bytes, Bytes),
    /// The start revision that the client asked for, or 0. A client resumes from the last progress that it saw,
    /// so progress below this revision would make it receive earlier events.
    start: i64,
    /// The compaction revision when the watch was created. Events up to it have no previous value.
    compacted: i64,
    wishes: Wishes,
    /// Does it want to hear how far it is?
    reports: bool,
    /// Does its client know of it?
    begun: bool,
    /// Was it told something since the last report?
    told: bool,
    _place: Place,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Why {
    /// The client wants to know.
    Request,
    /// It is time for a report.
    Report,
}

impl Session {
    pub(super) fn new(
        context: Context,
        caller: Caller,
        requests: Streaming<WatchRequest>,
        out: mpsc::Sender<Answer>,
        place: OwnedSemaphorePermit,
    ) -> Self {
        Self {
            context,
            caller,
            requests,
            early: None,
            out,
            line: Line::default(),
            watches: HashMap::new(),
            ids: BTreeMap::new(),
            next_id: 0,
            asked: VecDeque::new(),
            behind: 0,
            turn: Arc::new(Semaphore::new(1)),
            _place: place,
        }
    }

    /// Serves until the client is gone, or `over` says with which status it ends.
    pub(super) async fn run(mut self, over: impl Future<Output = Status> + Send) {
        let mut over = std::pin::pin!(over);
        let mut reports = every(REPORT_EVERY);
        // A client may have nothing more to ask, and still listen.
        let mut asks = true;
        let out = self.out.clone();
        // A watch begins now, and that must not be what this node has started with.
        tokio::select! {
            status = &mut over => {
                let _gone = out.send((Err(status), None)).await;
                return;
            }
            () = out.closed() => return,
            () = self.context.until_current() => {}
        }
        loop {
            let done = tokio::select! {
                status = &mut over => {
                    let _gone = out.send((Err(status), None)).await;
                    return;
                }
                () = out.closed() => return,
                request = next(&mut self.early, &mut self.requests), if asks => match request {
                    Ok(Some(request)) => {
                        // Buffered requests are ready at once, and each may take long to decompress.
                        yield_now().await;
                        self.serve(request).await
                    }
                    Ok(None) => {
                        asks = false;
                        Ok(())
                    }
                    Err(status) => {
                        let _gone = out.send((Err(status), None)).await;
                        return;
                    }
                },
                told = self.line.next() => self.hear(told).await,
                _ = reports.tick() => self.ask_upto(Why::Report).await,
            };
            if done.is_err() {
                return;
            }
        }
    }

    async fn serve(&mut self, request: WatchRequest) -> Result {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })) => {
                let Some(number) = self.ids.get(&watch_id).copied() else { return Ok(()) };
                self.context.watches.hub.forget(number).await;
                self.close(number);
                self.respond_now(WatchResponse { watch_id, canceled: true, ..WatchResponse::default() }).await
            }
            Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) => {
                if self.watches.is_empty() {
                    Ok(())
                } else {
                    self.ask_upto(Why::Request).await
                }
            }
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result {
        let wishes = Wishes::of(&request);
        let WatchCreateRequest { key, range_end, start_revision, progress_notify, watch_id, .. } = request;
        // What it says, before anything is made of it.
        let asked = (key.clone(), range_end.clone());
        let may = move |machine: &Machine, author: &Author| machine.may_read(author, &asked.0, &asked.1);
        let may = self.context.read_as(&self.caller, true, may).await;
        // As in etcd, no key is the first one there can be.
        let key = if key.is_empty() { Bytes::from_static(&[0]) } else { key };
        let scope = Scope::of(&key, &range_end);
        let place = may.and_then(|()| self.context.watches.admit_to(&scope));
        let is_empty = !range_end.is_empty() && range_end != [0][..] && key >= range_end;
        let place = match place {
            _ if start_revision < 0 => Err(KvError::Compacted.to_string()),
            // As Go writes an error of gRPC: there is no other field for the code.
            Err(no) => Err(format!("rpc error: code = {:?} desc = {}", no.code(), no.message())),
            Ok(_) if is_empty => Err(EMPTY_RANGE.to_owned()),
            Ok(_) if watch_id != 0 && self.ids.contains_key(&watch_id) => Err(DUPLICATE.to_owned()),
            Ok(place) => Ok(place),
        };
        let place = match place {
            Ok(place) => place,
            Err(cancel_reason) => {
                let (created, canceled) = (true, true);
                let refused = WatchResponse {
                    watch_id: ALL,
                    created,
                    canceled,
                    cancel_reason,
                    ..WatchResponse::default()
                };
                return self.respond_now(refused).await;
            }
        };
        let id = if watch_id == 0 { self.free_id() } else { watch_id };
        let number = self.context.watches.hub.number();
        let open = Open {
            id,
            keys: (key, range_end),
            start: start_revision,
            compacted: 0,
            wishes,
            reports: progress_notify,
            begun: false,
            told: false,
            _place: place,
        };
        self.watches.insert(number, open);
        self.ids.insert(id, number);
        let watch = Watch { number, scope, next: start_revision, new: true };
        self.context.watches.hub.watch(watch, &self.line).await;
        // Requests are answered in their order: clients count on that where an answer has no id.
        loop {
            let out = self.out.clone();
            let told = tokio::select! {
                () = out.closed() => return Err(Over),
                told = self.line.next() => told,
            };
            let began = matches!(&told, Told::Began { watch, .. } if *watch == number);
            self.hear(told).await?;
            if began {
                return Ok(());
            }
        }
    }

    /// Has its client asked for something since?
    fn is_asked(&mut self) -> bool {
        if self.early.is_none() {
            let next = pin!(self.requests.message()).poll(&mut task::Context::from_waker(Waker::noop()));
            self.early = match next {
                Poll::Ready(next) => Some(next),
                Poll::Pending => None,
            };
        }
        // That it will ask no more is nothing to hurry for.
        matches!(self.early, Some(Ok(Some(_)) | Err(_)))
    }

    /// Ids go up from 0; those that the client chose itself are left out.
    fn free_id(&mut self) -> i64 {
        while self.ids.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let id = self.next_id;
        self.next_id += 1;
        id
    }

    fn close(&mut self, number: u64) {
        if let Some(open) = self.watches.remove(&number) {
            self.ids.remove(&open.id);
        }
    }

    /// Passes on what the hub says.
    async fn hear(&mut self, told: Told) -> Result {
        match told {
            Told::Began { watch, revision, compacted } => {
                let Some(open) = self.watches.get_mut(&watch) else { return Ok(()) };
                (open.begun, open.compacted) = (true, compacted);
                let began = WatchResponse { watch_id: open.id, created: true, ..WatchResponse::default() };
                self.respond(revision, began).await
            }
            Told::Changed { recent, which, .. } => {
                for (watch, which) in which {
                    let events = which.into_iter().flatten().filter_map(|at| recent.events.get(at as usize));
                    self.tell(watch, events, recent.upto).await?;
                }
                Ok(())
            }
            Told::Behind { watch, next } => self.catch_up(watch, next).await,
            Told::Compacted { watch, compacted } => self.compacted(watch, compacted).await,
            Told::Upto { revision } => self.upto(revision).await,
        }
    }

    /// Tells a watch of what has changed up to revision `upto`.
    async fn tell(&mut self, watch: u64, events: impl Iterator<Item = &Event> + Send, upto: i64) -> Result {
        let Some(open) = self.watches.get_mut(&watch) else { return Ok(()) };
        let events: Vec<Event> =
            events.filter_map(|event| open.wishes.apply(event, open.compacted)).collect();
        open.told |= !events.is_empty();
        let (watch_id, fragment) = (open.id, open.wishes.fragment);
        let mut responses = responses(events, fragment).into_iter().peekable();
        while let Some((last, response)) = responses.next() {
            // What is still to come has not been told.
            let revision = if responses.peek().is_some() { last } else { upto };
            self.respond(revision, WatchResponse { watch_id, ..response }).await?;
        }
        Ok(())
    }

    /// Tells a watch what it has missed, and has the hub tell it the rest.
    async fn catch_up(&mut self, number: u64, mut next: i64) -> Result {
        self.behind += 1;
        let Some(open) = self.watches.get(&number) else { return Ok(()) };
        let keys = open.keys.clone();
        let Watches { hub, readers, .. } = self.context.watches.clone();
        let parts = history::read(&self.context.node, &readers, keys.clone(), next).await;
        // Without an answer it tries again, by way of the hub; if the node has stopped, the server says so.
        if let Ok(mut parts) = parts {
            while let Some(part) = parts.recv().await {
                match part {
                    Part::Events { events, upto } => {
                        self.tell(number, events.iter(), upto).await?;
                        next = upto.saturating_add(1);
                        // Perhaps that it has heard enough; the rest is told after it.
                        if self.is_asked() {
                            break;
                        }
                    }
                    Part::Compacted { compacted } => return self.compacted(number, compacted).await,
                }
            }
        }
        let scope = Scope::of(&keys.0, &keys.1);
        hub.watch(Watch { number, scope, next, new: false }, &self.line).await;
        Ok(())
    }

    async fn compacted(&mut self, number: u64, compacted: i64) -> Result {
        let Some(open) = self.watches.get(&number) else { return Ok(()) };
        let watch_id = open.id;
        self.close(number);
        let ended = WatchResponse {
            watch_id,
            canceled: true,
            compact_revision: compacted,
            ..WatchResponse::default()
        };
        // As in etcd, the header has no revision: the watch has missed events.
        self.respond(0, ended).await
    }

    async fn ask_upto(&mut self, why: Why) -> Result {
        self.asked.push_back((why, self.behind));
        self.context.watches.hub.upto(&self.line).await;
        Ok(())
    }

    /// Everything up to `revision` was told, unless a watch was behind meanwhile.
    async fn upto(&mut self, revision: i64) -> Result {
        let Some((why, behind)) = self.asked.pop_front() else { return Ok(()) };
        // One that has not begun may want to hear of what is long ago.
        if behind != self.behind || self.watches.values().any(|open| !open.begun) {
            return self.ask_upto(why).await;
        }
        if why == Why::Request {
            // The response goes to every watch on the stream. As in etcd, the request is dropped.
            if self.watches.values().any(|open| revision < open.start) {
                return Ok(());
            }
            return self.respond(revision, WatchResponse { watch_id: ALL, ..WatchResponse::default() }).await;
        }
        let idle = |open: &mut Open| {
            (!std::mem::take(&mut open.told) && open.reports && revision >= open.start).then_some(open.id)
        };
        let idle: Vec<i64> = self.watches.values_mut().filter_map(idle).collect();
        for watch_id in idle {
            self.respond(revision, WatchResponse { watch_id, ..WatchResponse::default() }).await?;
        }
        Ok(())
    }

    /// Responds with the node's current revision, or with none if the node is stopping or overloaded.
    async fn respond_now(&mut self, response: WatchResponse) -> Result {
        let revision = self.context.read_here(Machine::revision).await.unwrap_or(0);
        self.respond(revision, response).await
    }

    async fn respond(&mut self, revision: i64, response: WatchResponse) -> Result {
        let response = WatchResponse { header: Some(self.context.header(revision)), ..response };
        let bytes = response.encoded_len();
        let held = if bytes < LONG { None } else { self.long(bytes).await? };
        self.out.send((Ok(response), held)).await.map_err(|_gone| Over)
    }

    /// Waits until a long answer can be sent: after the one before, so that a client that takes nothing holds but one, and as soon as there is room
    /// among those of all streams.
    async fn long(&mut self, bytes: usize) -> Result<Option<(Held, OwnedSemaphorePermit)>> {
        // If the client goes, that before it goes as well.
        let turn = self.turn.clone().acquire_owned().await.map_err(|_never_closed| Over)?;
        match self.context.watches.answers.hold(bytes, PATIENCE).await {
            Ok(held) => Ok(held.map(|held| (held, turn))),
            Err(_full) => {
                let _gone = self.out.send((Err(timed_out()), None)).await;
                Err(Over)
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.context.watches.hub.forget_soon(self.watches.keys().copied().collect());
    }
}

/// What the client asks next.
async fn next(
    early: &mut Option<std::result::Result<Option<WatchRequest>, Status>>,
    requests: &mut Streaming<WatchRequest>,
) -> std::result::Result<Option<WatchRequest>, Status> {
    match early.take() {
        Some(request) => request,
        None => requests.message().await,
    }
}

fn every(period: Duration) -> Interval {
    let mut interval = interval_at(Instant::now() + period, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}
