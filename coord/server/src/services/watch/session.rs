//! One watch stream: handles the client's requests and sends its events.

use std::{
    collections::{BTreeMap, VecDeque},
    future::Future,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use prost::Message as _;
use quorate_coord_api::pb::{
    command::Author,
    etcdserverpb::{
        WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use quorate_coord_machine::{KvError, Machine};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::yield_now,
    time::sleep,
};
use tonic::{Status, Streaming};

use super::{
    Outgoing, WatchPermits, Watches,
    dispatcher::{RETRY_INTERVAL, Watch},
    history::{self, Part},
    index::Scope,
    input::{Input, Inputs},
    queue::{Notification, NotificationQueue},
    respond::{WatchOptions, responses},
};
use crate::{
    auth::caller::Caller,
    context::Context,
    middleware::response_budget::{LARGE_BYTES, ResponsePermit},
    status::{Cause, timed_out},
};

/// How long a large response waits for budget. After that the stream ends, and the client resumes, possibly
/// on another node.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// The watch id that stands for all watches of a stream, or for none.
const ALL: i64 = -1;

const DUPLICATE: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const PERMISSIONS_CHANGED: &str = "quorate: permissions have changed; open the watches again";

/// The stream has ended: the client has disconnected or been sent a final status.
struct Closed;

type Result<T = ()> = std::result::Result<T, Closed>;

pub(super) struct Session {
    context: Context,
    caller: Caller,
    /// The caller as of the latest watch. Open watches outlive the token's lifetime.
    author: Author,
    /// The revision of permissions at which all open watches were last checked.
    permitted_at: u64,
    inputs: Inputs,
    out: mpsc::Sender<Outgoing>,
    /// Small responses that are not yet in `out`, and their approximate size. Empty between notifications.
    batch: Vec<WatchResponse>,
    batch_bytes: usize,
    queue: NotificationQueue,
    /// Keyed by watch number. Notifications for watches that are no longer here are ignored.
    watches: BTreeMap<u64, OpenWatch>,
    /// Maps the client's watch ids to watch numbers.
    ids: BTreeMap<i64, u64>,
    next_id: i64,
    /// Outstanding progress requests, oldest first, each with the value of `behind` when it was made.
    progress_requests: VecDeque<(ProgressReason, u64)>,
    behind: u64,
    /// Allows one large response at a time.
    large_slot: Arc<Semaphore>,
    _permit: OwnedSemaphorePermit,
}

/// A watch that the client has created.
struct OpenWatch {
    id: i64,
    keys: (Bytes, Bytes),
    /// The start revision that the client asked for, or 0. A client resumes from the last progress that it
    /// saw, so progress below this revision would make it receive earlier events.
    start: i64,
    /// The compaction revision when the watch was created. Events up to it have no previous value.
    compacted: i64,
    options: WatchOptions,
    /// Whether the client requested progress notifications.
    reports: bool,
    /// Whether the client has been sent the `created` response.
    begun: bool,
    /// Whether events have been sent since the last progress notification.
    sent_events: bool,
    _permit: WatchPermits,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProgressReason {
    /// The client sent a progress request.
    Request,
    /// The periodic notification is due.
    Report,
}

impl Session {
    /// `over` resolves to the final status if the server ends the stream.
    pub(super) fn new(
        context: Context,
        caller: Caller,
        requests: Streaming<WatchRequest>,
        out: mpsc::Sender<Outgoing>,
        permit: OwnedSemaphorePermit,
        over: impl Future<Output = Status> + Send + 'static,
    ) -> Self {
        let client = out.clone();
        let end = async move {
            tokio::select! {
                biased;
                status = over => Some(status),
                () = client.closed() => None,
            }
        };
        Self {
            inputs: Inputs::new(requests, context.watch_progress, end),
            context,
            caller,
            author: Author::default(),
            permitted_at: 0,
            out,
            batch: Vec::new(),
            batch_bytes: 0,
            queue: NotificationQueue::default(),
            watches: BTreeMap::new(),
            ids: BTreeMap::new(),
            next_id: 0,
            progress_requests: VecDeque::new(),
            behind: 0,
            large_slot: Arc::new(Semaphore::new(1)),
            _permit: permit,
        }
    }

    /// Serves the stream until it ends.
    pub(super) async fn run(mut self) {
        if let Some(status) = self.serve_until_end().await {
            self.end(status).await;
        }
    }

    /// Returns the final status, unless the client has disconnected or has been sent one.
    async fn serve_until_end(&mut self) -> Option<Status> {
        // A watch starts at the current revision, which must not come from the state that the node started
        // with.
        tokio::select! {
            biased;
            status = self.inputs.end() => return status,
            () = self.context.until_current() => {}
        }
        let mut had_input = false;
        loop {
            // Inputs and notifications take turns, so that neither starves the other.
            let takes_input = !had_input || self.queue.is_empty();
            had_input = true;
            let served = tokio::select! {
                biased;
                input = self.inputs.next(), if takes_input => match input {
                    Input::End(status) => return status,
                    Input::Request(request) => {
                        // Buffered requests are ready at once, and each may take long to decompress.
                        yield_now().await;
                        self.serve(request).await
                    }
                    Input::Report => self.request_progress(ProgressReason::Report).await,
                },
                notification = self.queue.next() => {
                    had_input = false;
                    self.handle(notification).await
                }
            };
            served.ok()?;
        }
    }

    async fn serve(&mut self, request: WatchRequest) -> Result {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })) => {
                let Some(number) = self.ids.get(&watch_id).copied() else { return Ok(()) };
                self.context.watches.dispatcher.unregister(number).await;
                self.close(number);
                self.respond_now(WatchResponse { watch_id, canceled: true, ..WatchResponse::default() }).await
            }
            Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) => {
                if self.watches.is_empty() {
                    return Ok(());
                }
                // The reported revision includes this node's acknowledged writes.
                let caught_up = self.context.read(true, |_| Ok(())).await;
                self.end_if_behind(&caught_up).await?;
                self.request_progress(ProgressReason::Request).await
            }
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result {
        let options = WatchOptions::of(&request);
        let WatchCreateRequest { key, range_end, start_revision, progress_notify, watch_id, .. } = request;
        // Authorize the range as requested, before normalizing it.
        let asked = (key.clone(), range_end.clone());
        let may = move |machine: &Machine, author: &Author| {
            machine.may_read(author, &asked.0, &asked.1).map(|()| author.clone())
        };
        // This read waits for the node's acknowledged writes, so the watch starts after them.
        let may = self.context.read_as(&self.caller, true, may).await.map(|author| self.author = author);
        self.end_if_behind(&may).await?;

        // As in etcd, an empty key means the smallest possible key.
        let key = if key.is_empty() { Bytes::from_static(&[0]) } else { key };
        let scope = Scope::of(&key, &range_end);
        let permit = may.and_then(|()| self.context.watches.admit_to(&scope));
        let is_empty = !range_end.is_empty() && range_end != [0][..] && key >= range_end;
        let permit = match permit {
            _ if start_revision < 0 => Err(KvError::Compacted.to_string()),
            // Formatted like a gRPC error in Go, because the response has no field for the code.
            Err(no) => Err(format!("rpc error: code = {:?} desc = {}", no.code(), no.message())),
            Ok(_) if is_empty => Err(EMPTY_RANGE.to_owned()),
            Ok(_) if watch_id != 0 && self.ids.contains_key(&watch_id) => Err(DUPLICATE.to_owned()),
            Ok(permit) => Ok(permit),
        };
        let permit = match permit {
            Ok(permit) => permit,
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
        let number = self.context.watches.dispatcher.number();
        let open = OpenWatch {
            id,
            keys: (key, range_end),
            start: start_revision,
            compacted: 0,
            options,
            reports: progress_notify,
            begun: false,
            sent_events: false,
            _permit: permit,
        };
        self.watches.insert(number, open);
        self.ids.insert(id, number);
        let watch = Watch { number, scope, next: start_revision, new: true };
        self.context.watches.dispatcher.watch(watch, &self.queue).await;
        // Answer requests in order. Clients rely on that for responses without a watch id.
        loop {
            let out = self.out.clone();
            let notification = tokio::select! {
                biased;
                () = out.closed() => return Err(Closed),
                notification = self.queue.next() => notification,
            };
            let began = matches!(&notification, Notification::Created { watch, .. } if *watch == number);
            self.handle(notification).await?;
            if began {
                return Ok(());
            }
        }
    }

    /// Ends the stream if a watch is no longer permitted. Call it before sending events that were read at this
    /// [`permissions_revision`](super::permissions_revision).
    ///
    /// Clients then log in again and resume their watches, of which only the forbidden ones are refused.
    async fn check_permissions(&mut self, revision: u64) -> Result {
        if revision <= self.permitted_at {
            return Ok(());
        }
        let ranges: Vec<_> = self.watches.values().map(|open| open.keys.clone()).collect();
        let author = self.author.clone();
        let (authenticator, caller) = (self.context.authenticator.clone(), self.caller.clone());
        let are_permitted = move |machine: &Machine| {
            authenticator.still_admits(&caller, machine)
                && ranges.iter().all(|(key, range_end)| machine.may_read(&author, key, range_end).is_ok())
        };
        if !matches!(self.context.read_local(are_permitted).await, Ok(true)) {
            return Err(self.end(Status::unavailable(PERMISSIONS_CHANGED)).await);
        }
        self.permitted_at = revision;
        Ok(())
    }

    /// Ends the stream if a local read has timed out. Clients resume after that, whereas a refused watch is final.
    async fn end_if_behind(&mut self, read: &std::result::Result<(), Status>) -> Result {
        match read.as_ref().err().and_then(Cause::of) {
            Some(Cause::TimedOut) => Err(self.end(timed_out()).await),
            _ => Ok(()),
        }
    }

    /// Sends the stream's final status.
    async fn end(&mut self, status: Status) -> Closed {
        let _gone = self.out.send((Err(status), None)).await;
        Closed
    }

    /// Allocates the next id, counting from 0 and skipping ids that the client chose.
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

    /// Handles a notification from the dispatcher.
    async fn handle(&mut self, notification: Notification) -> Result {
        match notification {
            Notification::Created { watch, revision, compacted } => {
                let Some(open) = self.watches.get_mut(&watch) else { return Ok(()) };
                (open.begun, open.compacted) = (true, compacted);
                let began = WatchResponse { watch_id: open.id, created: true, ..WatchResponse::default() };
                self.respond(revision, began).await
            }
            Notification::Changed { recent, matches, .. } => {
                self.check_permissions(self.context.watches.permissions_revision()).await?;
                for (watch, matches) in matches {
                    let events =
                        matches.into_iter().flatten().filter_map(|at| recent.events.get(at as usize));
                    self.batch_events(watch, events, recent.upto).await?;
                }
                self.flush().await
            }
            Notification::Behind { watch, next } => self.catch_up(watch, next).await,
            Notification::Compacted { watch, compacted } => self.compacted(watch, compacted).await,
            Notification::Progress { revision } => self.send_progress(revision).await,
        }
    }

    /// Adds a watch's events up to revision `upto` to the batch.
    async fn batch_events(
        &mut self,
        watch: u64,
        events: impl Iterator<Item = &Event> + Send,
        upto: i64,
    ) -> Result {
        let Some(open) = self.watches.get_mut(&watch) else { return Ok(()) };
        let events: Vec<Event> =
            events.filter_map(|event| open.options.apply(event, open.compacted)).collect();
        open.sent_events |= !events.is_empty();
        let (watch_id, fragment) = (open.id, open.options.fragment);
        let mut responses = responses(events, fragment).into_iter().peekable();
        while let Some((last, response)) = responses.next() {
            // The header must not claim revisions whose events are still unsent.
            let revision = if responses.peek().is_some() { last } else { upto };
            self.batch(revision, WatchResponse { watch_id, ..response }).await?;
        }
        Ok(())
    }

    /// Sends a watch the events that it missed, then registers it with the dispatcher again.
    async fn catch_up(&mut self, number: u64, mut next: i64) -> Result {
        self.behind += 1;
        let Some(open) = self.watches.get(&number) else { return Ok(()) };
        let keys = open.keys.clone();
        let Watches { dispatcher, readers, .. } = self.context.watches.clone();
        let parts = history::read(&self.context.node, &readers, keys.clone(), next).await;

        // If the read fails, the dispatcher triggers a retry, which must not spin on a node that is overloaded. If the
        // node has stopped, the server ends the stream.
        if parts.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
        if let Ok((permissions, mut parts)) = parts {
            self.check_permissions(permissions).await?;
            while let Some(part) = parts.recv().await {
                match part {
                    Part::Events { events, upto } => {
                        self.batch_events(number, events.iter(), upto).await?;
                        self.flush().await?;
                        next = upto.saturating_add(1);
                        // The request may cancel this watch, so serve it before sending the rest.
                        if self.inputs.has_request() {
                            break;
                        }
                    }
                    Part::Compacted { compacted } => return self.compacted(number, compacted).await,
                }
            }
        }
        let scope = Scope::of(&keys.0, &keys.1);
        dispatcher.watch(Watch { number, scope, next, new: false }, &self.queue).await;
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

    async fn request_progress(&mut self, reason: ProgressReason) -> Result {
        self.progress_requests.push_back((reason, self.behind));
        self.context.watches.dispatcher.request_progress(&self.queue).await;
        Ok(())
    }

    /// Reports that all events up to `revision` have been sent. Asks again if a watch fell behind meanwhile.
    async fn send_progress(&mut self, revision: i64) -> Result {
        let Some((reason, behind)) = self.progress_requests.pop_front() else { return Ok(()) };
        // A watch that has not started yet may need old revisions.
        if behind != self.behind || self.watches.values().any(|open| !open.begun) {
            return self.request_progress(reason).await;
        }
        if reason == ProgressReason::Request {
            // The response goes to every watch on the stream. As in etcd, the request is dropped.
            if self.watches.values().any(|open| revision < open.start) {
                return Ok(());
            }
            return self.respond(revision, WatchResponse { watch_id: ALL, ..WatchResponse::default() }).await;
        }
        let idle = |open: &mut OpenWatch| {
            (!std::mem::take(&mut open.sent_events) && open.reports && revision >= open.start)
                .then_some(open.id)
        };
        let idle: Vec<i64> = self.watches.values_mut().filter_map(idle).collect();
        for watch_id in idle {
            self.batch(revision, WatchResponse { watch_id, ..WatchResponse::default() }).await?;
        }
        self.flush().await
    }

    /// Responds with the node's current revision, or with none if the node is stopping or overloaded.
    async fn respond_now(&mut self, response: WatchResponse) -> Result {
        let revision = self.context.read_local(Machine::revision).await.unwrap_or(0);
        self.respond(revision, response).await
    }

    async fn respond(&mut self, revision: i64, response: WatchResponse) -> Result {
        self.batch(revision, response).await?;
        self.flush().await
    }

    /// Adds a response to the batch, which the caller must flush. Sending each response separately would wake
    /// the connection and write to its socket for every few watches.
    async fn batch(&mut self, revision: i64, response: WatchResponse) -> Result {
        let response = WatchResponse { header: Some(self.context.header(revision)), ..response };
        let bytes = response.encoded_len();
        // A full batch takes no more memory than the largest response that needs no budget.
        let memory = bytes + size_of::<WatchResponse>() + size_of_val(response.events.as_slice());
        if self.batch_bytes + memory > LARGE_BYTES {
            self.flush().await?;
        }
        if bytes >= LARGE_BYTES {
            let held = self.reserve_large(bytes).await?;
            return self.out.send((Ok(vec![response]), held)).await.map_err(|_gone| Closed);
        }
        self.batch.push(response);
        self.batch_bytes += memory;
        Ok(())
    }

    async fn flush(&mut self) -> Result {
        if self.batch.is_empty() {
            return Ok(());
        }
        self.batch_bytes = 0;
        self.out.send((Ok(std::mem::take(&mut self.batch)), None)).await.map_err(|_gone| Closed)
    }

    /// Waits until a large response may be sent. It first waits for the stream's previous one, so that a
    /// stalled client holds only one, and then for the budget that all streams share.
    async fn reserve_large(
        &mut self,
        bytes: usize,
    ) -> Result<Option<(ResponsePermit, OwnedSemaphorePermit)>> {
        // A disconnect drops the previous response, which frees the slot.
        let large_slot = self.large_slot.clone().acquire_owned().await.map_err(|_never_closed| Closed)?;
        match self.context.watches.response_budget.hold(bytes, SEND_TIMEOUT).await {
            Ok(held) => Ok(held.map(|held| (held, large_slot))),
            Err(_full) => Err(self.end(timed_out()).await),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.context.watches.dispatcher.unregister_later(self.watches.keys().copied().collect());
    }
}
