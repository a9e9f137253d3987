//! Multiplexes all of a client's watches over one stream to one node.
//!
//! Each watch tracks the next revision to deliver. When the stream fails, all watches resume from there on a
//! new stream. Delivery never blocks: if a watcher's queue is full, its watch is canceled on the node and
//! resumed once the queue has room. A slow watcher therefore uses bounded memory and does not delay the
//! others.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_coord_api::pb::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Status, Streaming, metadata::AsciiMetadataValue};

use super::{Changes, Watcher};
use crate::{
    ClusterPin, Error, Result,
    login::is_about_token,
    node::Lane,
    nodes::{AttemptError, Nodes, PAUSE, classify},
};

/// Number of responses buffered for each watcher.
const QUEUE: usize = 64;

/// Free queue slots needed before a paused watch resumes.
const ROOM: usize = 32;

/// Timeout for opening a stream.
const BEGIN: Duration = Duration::from_secs(5);

/// Maximum delay between attempts to find a node.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// A handle to the task that runs the watches.
#[derive(Debug)]
pub(crate) struct Hub {
    nodes: Arc<Nodes>,
    next: AtomicU32,
    /// Sends to the task, which starts with the first watch and ends when all senders are dropped.
    commands: OnceLock<mpsc::UnboundedSender<Command>>,
    last_error: Arc<LastError>,
}

/// The reason why the last stream failed.
type LastError = Mutex<String>;

#[derive(Debug)]
enum Command {
    Begin(u32, WatchEntry),
    End(u32),
}

/// Cancels the watch when dropped.
#[derive(Debug)]
pub(super) struct CancelGuard {
    key: u32,
    commands: mpsc::UnboundedSender<Command>,
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        let _ended = self.commands.send(Command::End(self.key));
    }
}

impl Hub {
    pub(crate) fn new(nodes: Arc<Nodes>) -> Self {
        Self { nodes, next: AtomicU32::new(1), commands: OnceLock::new(), last_error: Arc::default() }
    }

    /// Starts a watch and returns once a node has created it.
    pub(crate) async fn watch(&self, request: WatchCreateRequest, cluster: ClusterPin) -> Result<Watcher> {
        self.watch_with(request, cluster, WhenFull::Wait).await
    }

    /// Like [`Hub::watch`], with a choice of what happens if the watch must resume and finds no room.
    pub(crate) async fn watch_with(
        &self,
        request: WatchCreateRequest,
        cluster: ClusterPin,
        when_full: WhenFull,
    ) -> Result<Watcher> {
        let commands = self.commands.get_or_init(|| {
            let (commands, taken) = mpsc::unbounded_channel();
            let task = Task {
                nodes: self.nodes.clone(),
                commands: taken,
                watches: BTreeMap::new(),
                asked: 0,
                waiting: JoinSet::new(),
                full: 0,
                last_error: self.last_error.clone(),
            };
            tokio::spawn(task.run());
            commands
        });
        let key = self.next.fetch_add(1, Relaxed);
        let (begun, begins) = oneshot::channel();
        let (to, answers) = mpsc::channel(QUEUE);
        let guard = CancelGuard { key, commands: commands.clone() };
        let entry = WatchEntry::new(request, cluster, when_full, to, begun);
        let _taken = commands.send(Command::Begin(key, entry));
        match timeout(self.nodes.timeout(), begins).await {
            Ok(Ok(begun)) => {
                Ok(Watcher { revision: begun?, buffered: VecDeque::new(), answers, _guard: guard })
            }
            Ok(Err(_)) => Err(Error::Unavailable("the runtime that created the client has shut down".into())),
            Err(_) => {
                let last_error = self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone();
                let none = if last_error.is_empty() {
                    "timed out waiting for a response".to_owned()
                } else {
                    last_error
                };
                Err(Error::Unavailable(none))
            }
        }
    }
}

/// What a watch does if it must resume, and every node is at its watch limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WhenFull {
    /// It stays silent until there is room.
    Wait,
    /// It ends with [`Error::Unavailable`], so that its caller can poll instead.
    Fail,
}

/// The task's state for one watch.
#[derive(Debug)]
struct WatchEntry {
    /// Its start revision is the next revision to deliver, once that is known.
    request: WatchCreateRequest,
    /// The cluster whose revisions `request` refers to.
    cluster: ClusterPin,
    /// Whether the watcher asked for progress notifications.
    wants_progress: bool,
    answers: mpsc::Sender<Result<VecDeque<Changes>>>,
    /// Receives the start revision when the watch is first created.
    begun: Option<oneshot::Sender<Result<i64>>>,
    state: State,
    /// Number of times the watch was requested. Identifies late responses to an earlier request.
    times: u32,
    /// The last request was rejected, possibly because of a stale token.
    refused: bool,
    /// The last request was rejected because the node was at its watch limit.
    crowded_out: bool,
    when_full: WhenFull,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Not yet requested on the current stream.
    New,
    /// Requested, with a sequence number. Nodes respond in that order.
    Asked(u64),
    Live,
    /// Waiting for the watcher to catch up, or for a node to have capacity.
    Paused,
}

impl WatchEntry {
    fn new(
        request: WatchCreateRequest,
        cluster: ClusterPin,
        when_full: WhenFull,
        answers: mpsc::Sender<Result<VecDeque<Changes>>>,
        begun: oneshot::Sender<Result<i64>>,
    ) -> Self {
        let wants_progress = request.progress_notify;
        // Always request progress, so that an idle watch does not resume from a compacted revision.
        let request = WatchCreateRequest { progress_notify: true, fragment: false, ..request };
        Self {
            request,
            cluster,
            wants_progress,
            answers,
            begun: Some(begun),
            state: State::New,
            times: 0,
            refused: false,
            crowded_out: false,
            when_full,
        }
    }

    /// Ends the watch. The watcher receives `error` after its buffered responses.
    fn end(self, error: Error) {
        match self.begun {
            Some(begun) => _ = begun.send(Err(error)),
            None => _ = tokio::spawn(async move { self.answers.send(Err(error)).await }),
        }
    }
}

type Requests = mpsc::UnboundedSender<WatchRequest>;

struct Task {
    nodes: Arc<Nodes>,
    commands: mpsc::UnboundedReceiver<Command>,
    watches: BTreeMap<u32, WatchEntry>,
    asked: u64,
    /// Each task yields the key of a paused watch when it should resume.
    waiting: JoinSet<u32>,
    /// Number of consecutive nodes that were at their watch limit.
    full: usize,
    last_error: Arc<LastError>,
}

/// The reason why a stream ended.
enum StreamEnd {
    /// The client and all its watchers were dropped.
    Closed,
    /// No watches remain.
    Idle,
    Failed(String),
}

/// What becomes of a watch for which a node has no room.
enum NoRoom {
    /// The stream moves, with all its watches.
    TryNextNode,
    /// The watch is requested again later, on the same stream.
    Paused,
    /// The watch ends with an error.
    GiveUp,
}

impl Task {
    async fn run(mut self) {
        let mut failures = 0;
        loop {
            // Watches requested while no node was reachable may have been canceled since.
            loop {
                match self.commands.try_recv() {
                    Ok(command) => self.take(command, None),
                    Err(mpsc::error::TryRecvError::Empty) => break,
                    Err(mpsc::error::TryRecvError::Disconnected) => return,
                }
            }
            // Do not open a stream until a watch needs one.
            while self.watches.values().all(|watching| watching.state == State::Paused) {
                tokio::select! {
                    biased;
                    command = self.commands.recv() => match command {
                        Some(command) => self.take(command, None),
                        None => return,
                    },
                    Some(Ok(key)) = self.waiting.join_next() => self.caught_up(key, None),
                }
            }
            let mut began = false;
            match self.stream(&mut began).await {
                StreamEnd::Closed => return,
                StreamEnd::Idle => failures = 0,
                StreamEnd::Failed(why) => {
                    failures = if began { 1 } else { failures + 1 };
                    *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = why;
                    sleep((PAUSE * failures).min(LONGEST_PAUSE)).await;
                }
            }
            for watching in self.watches.values_mut().filter(|watching| watching.state != State::Paused) {
                watching.state = State::New;
            }
        }
    }

    /// Runs all watches on a stream to one node until it ends. Sets `began` once the node has responded to
    /// every create request.
    async fn stream(&mut self, began: &mut bool) -> StreamEnd {
        let (at, node, connection) = match self.nodes.connect(Lane::Urgent).await {
            Ok(connected) => connected,
            Err((at, why)) => {
                self.nodes.pass_over(at);
                return StreamEnd::Failed(why);
            }
        };
        let token = match self.nodes.token(Instant::now() + self.nodes.timeout()).await {
            Ok(token) => token,
            Err(Error::Unavailable(why)) => return StreamEnd::Failed(why),
            // The user was deleted or the password changed.
            Err(error) => return self.refused(&error),
        };
        let (requests, sent) = mpsc::unbounded_channel();
        let keys: Vec<u32> = self.watches.keys().copied().collect();
        keys.into_iter().for_each(|key| self.ask(key, &requests));
        let client = WatchClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX);
        let why = match timeout(BEGIN, begin(client, sent, token.as_ref())).await {
            Ok(Ok(answers)) => match self.answers(answers, &requests, began).await {
                Ok(left) => return left,
                Err(status) => status,
            },
            Ok(Err(status)) => status,
            Err(_) => Status::unavailable("timed out waiting for a response"),
        };
        if std::error::Error::source(&why).is_some() {
            node.forget(&connection).await;
        }
        match classify(&why) {
            AttemptError::Refused(error) if self.nodes.login.is_some() && is_about_token(&error) => {
                self.nodes.forget_token(token.as_ref()).await;
            }
            AttemptError::Refused(error) => return self.refused(&error),
            AttemptError::Unreached(_) | AttemptError::NotTaken(_) | AttemptError::Lost(_) => {
                self.nodes.pass_over(at);
            }
        }
        StreamEnd::Failed(format!("{}: {}", node.endpoint, why.message()))
    }

    /// Ends all watches, because a rejection of the stream applies to each of them.
    fn refused(&mut self, error: &Error) -> StreamEnd {
        let all = std::mem::take(&mut self.watches);
        all.into_values().for_each(|watching| watching.end(error.clone()));
        StreamEnd::Idle
    }

    async fn answers(
        &mut self,
        mut answers: Streaming<WatchResponse>,
        requests: &Requests,
        began: &mut bool,
    ) -> Result<StreamEnd, Status> {
        while !self.watches.is_empty() {
            tokio::select! {
                biased;
                command = self.commands.recv() => match command {
                    Some(command) => self.take(command, Some(requests)),
                    None => return Ok(StreamEnd::Closed),
                },
                Some(Ok(key)) = self.waiting.join_next() => self.caught_up(key, Some(requests)),
                answer = answers.message() => {
                    let ended = || Status::unavailable("the node closed the watch stream");
                    self.answer(answer?.ok_or_else(ended)?, requests)?;
                    if !*began {
                        // The newest requests are answered last, so check them first.
                        let mut last = self.watches.values().rev();
                        *began = !last.any(|watching| matches!(watching.state, State::Asked(_)));
                    }
                }
            }
        }
        Ok(StreamEnd::Idle)
    }

    fn take(&mut self, command: Command, requests: Option<&Requests>) {
        match command {
            Command::Begin(key, watching) => {
                self.watches.insert(key, watching);
                if let Some(requests) = requests {
                    self.ask(key, requests);
                }
            }
            Command::End(key) => {
                if let Some(watching) = self.watches.remove(&key)
                    && let Some(requests) = requests
                {
                    cancel(key, &watching, requests);
                }
            }
        }
    }

    /// Asks the node to create a watch, starting at its next revision.
    fn ask(&mut self, key: u32, requests: &Requests) {
        let Some(watching) = self.watches.get_mut(&key) else { return };
        if watching.state == State::Paused {
            return;
        }
        self.asked += 1;
        watching.state = State::Asked(self.asked);
        watching.times = watching.times.wrapping_add(1);
        let request = WatchCreateRequest { watch_id: id(key, watching), ..watching.request.clone() };
        let _failed =
            requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
    }

    fn caught_up(&mut self, key: u32, requests: Option<&Requests>) {
        if let Some(watching) = self.watches.get_mut(&key) {
            watching.state = State::New;
        }
        if let Some(requests) = requests {
            self.ask(key, requests);
        }
    }

    /// Handles one response. An error means that the stream must be abandoned.
    fn answer(&mut self, answer: WatchResponse, requests: &Requests) -> Result<(), Status> {
        let revision = answer.header.map_or(0, |header| header.revision);
        // Ignore responses for a watch that has ended, or for the stream as a whole.
        let Some(key) = self.find(answer.watch_id, answer.created) else { return Ok(()) };
        let Some(watching) = self.watches.get_mut(&key) else { return Ok(()) };
        if let Err(error) = watching.cluster.check(answer.header) {
            if let Some(watching) = self.watches.remove(&key) {
                cancel(key, &watching, requests);
                watching.end(error);
            }
            return Ok(());
        }
        let compacted = answer.compact_revision;
        if answer.created && (!answer.canceled || compacted != 0) {
            watching.state = State::Live;
            watching.refused = false;
            if std::mem::take(&mut watching.crowded_out) {
                self.full = 0;
            }
            if watching.request.start_revision == 0 {
                watching.request.start_revision = revision + 1;
            }
            if let Some(begun) = watching.begun.take() {
                let _gone = begun.send(Ok(watching.request.start_revision));
            }
        }
        if answer.canceled {
            return self.canceled(key, compacted, &answer.cancel_reason);
        }
        // Progress of a watch that is not live yet says nothing about the events it missed.
        if answer.created || watching.state != State::Live {
            return Ok(());
        }
        let next = watching.request.start_revision;
        let quiet = answer.events.is_empty();
        let mut changes: VecDeque<Changes> = VecDeque::new();
        for event in answer.events {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            match changes.back_mut() {
                _ if revision < next => {}
                Some(last) if last.revision == revision => last.events.push(event),
                _ => changes.push_back(Changes { revision, events: vec![event] }),
            }
        }
        let after = match changes.back() {
            Some(last) => last.revision + 1,
            // The header's revision is the watch's progress only if the response has no events.
            None if quiet && revision >= next => {
                if watching.wants_progress {
                    changes.push_back(Changes { revision, events: Vec::new() });
                }
                revision + 1
            }
            None => next,
        };
        if changes.is_empty() {
            watching.request.start_revision = after;
            return Ok(());
        }
        match watching.answers.try_send(Ok(changes)) {
            Ok(()) => watching.request.start_revision = after,
            Err(mpsc::error::TrySendError::Full(_)) => {
                cancel(key, watching, requests);
                watching.state = State::Paused;
                watching.times = watching.times.wrapping_add(1);
                let answers = watching.answers.clone();
                self.waiting.spawn(async move {
                    let _room = answers.reserve_many(ROOM).await;
                    key
                });
            }
            // The watcher was dropped, and its `End` command is on the way.
            Err(mpsc::error::TrySendError::Closed(_)) => {}
        }
        Ok(())
    }

    /// Handles a watch that the node canceled or refused to create.
    fn canceled(&mut self, key: u32, compacted: i64, reason: &str) -> Result<(), Status> {
        let Some(watching) = self.watches.get_mut(&key) else { return Ok(()) };
        if compacted == 0 && reason.is_empty() {
            return Err(Status::unavailable("the node canceled a watch"));
        }
        let (code, words) = parse_cancel_reason(reason);
        let error = match (compacted, code) {
            // This node cannot check the user's permissions now. Another node may be able to.
            (0, "Unavailable") => return Err(Status::unavailable(words)),
            (0, "ResourceExhausted") => match self.find_room(key) {
                NoRoom::TryNextNode => return Err(Status::unavailable(words)),
                NoRoom::Paused => return Ok(()),
                NoRoom::GiveUp => Error::Unavailable(words.to_owned()),
            },
            // etcd also reports "permission denied" for a token that it no longer knows.
            (0, _) if self.nodes.login.is_some() && !watching.refused => {
                watching.refused = true;
                return Err(Status::unauthenticated("etcdserver: invalid auth token"));
            }
            (0, _) if words.ends_with("permission denied") => {
                Error::refused(&Status::permission_denied(words))
            }
            (0, _) => Error::refused(&Status::failed_precondition(words)),
            (revision, _) => Error::Compacted { revision },
        };
        if let Some(watching) = self.watches.remove(&key) {
            watching.end(error);
        }
        Ok(())
    }

    /// Handles a watch that this node has rejected because it is at its watch limit.
    fn find_room(&mut self, key: u32) -> NoRoom {
        let others = || self.watches.iter().filter(|(other, _)| **other != key).map(|(_, other)| other.state);
        let has_live = others().any(|state| state == State::Live);
        let has_asked = others().any(|state| matches!(state, State::Asked(_)));
        let Some(watching) = self.watches.get_mut(&key) else { return NoRoom::GiveUp };

        // Live watches are not moved for the sake of a new one.
        if watching.begun.is_some() {
            return if has_live { NoRoom::GiveUp } else { NoRoom::TryNextNode };
        }

        watching.crowded_out = true;
        self.full += 1;
        if self.full <= self.nodes.all().len() {
            return NoRoom::TryNextNode;
        }

        // Every node was full.
        if watching.when_full == WhenFull::Fail {
            self.full = 0;
            return NoRoom::GiveUp;
        }

        // Room may appear on any node, so only the client's other watches are a reason to stay on this one.
        if !has_live && !has_asked {
            return NoRoom::TryNextNode;
        }
        watching.state = State::Paused;
        self.waiting.spawn(async move {
            sleep(LONGEST_PAUSE).await;
            key
        });
        NoRoom::Paused
    }

    /// Returns the key of the watch that a response belongs to.
    fn find(&self, wanted: i64, created: bool) -> Option<u32> {
        let key = u32::try_from(wanted & i64::from(u32::MAX)).ok()?;
        if self.watches.get(&key).is_some_and(|watching| id(key, watching) == wanted) {
            return Some(key);
        }
        // A rejection may carry no watch id. Nodes respond in order, so it is for the oldest request.
        let asked = self.watches.iter().filter_map(|(key, watching)| match watching.state {
            State::Asked(order) => Some((order, *key)),
            State::New | State::Live | State::Paused => None,
        });
        asked.min().filter(|_| created && wanted < 0).map(|(_, key)| key)
    }
}

async fn begin(
    mut client: WatchClient<tonic::transport::Channel>,
    requests: mpsc::UnboundedReceiver<WatchRequest>,
    token: Option<&AsciiMetadataValue>,
) -> Result<Streaming<WatchResponse>, Status> {
    let mut request = Request::new(UnboundedReceiverStream::new(requests));
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.clone());
    }
    // Make a node that has lost its leader end the stream instead of going silent.
    request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
    Ok(client.watch(request).await?.into_inner())
}

/// Returns the watch id sent to the node, which is never reused on a stream.
fn id(key: u32, watching: &WatchEntry) -> i64 {
    i64::from(watching.times & (u32::MAX >> 1)) << 32 | i64::from(key)
}

/// Splits a cancel reason, which nodes format as a grpc-go error, into its code and message.
fn parse_cancel_reason(reason: &str) -> (&str, &str) {
    let (before, words) = reason.rsplit_once(" desc = ").unwrap_or(("", reason));
    (before.rsplit_once("code = ").map_or("", |(_, code)| code), words)
}

fn cancel(key: u32, watching: &WatchEntry, requests: &Requests) {
    if matches!(watching.state, State::Asked(_) | State::Live) {
        let request = WatchCancelRequest { watch_id: id(key, watching) };
        let _failed =
            requests.send(WatchRequest { request_union: Some(RequestUnion::CancelRequest(request)) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;

    const FULL: &str = "rpc error: code = ResourceExhausted desc = etcdserver: too many requests";

    /// For watches 1 and 2: the state, and whether the watch is new.
    type Two = [(State, bool); 2];

    fn task(watches: Two) -> Task {
        let watching = |(state, is_new)| {
            let ((begun, _), (answers, _)) = (oneshot::channel(), mpsc::channel(1));
            let watching = WatchEntry::new(
                WatchCreateRequest::default(),
                ClusterPin::default(),
                WhenFull::Wait,
                answers,
                begun,
            );
            WatchEntry { state, begun: watching.begun.filter(|_| is_new), ..watching }
        };
        Task {
            nodes: Arc::new(Nodes::new(Options::new(), vec!["a:1".parse().unwrap()]).unwrap()),
            commands: mpsc::unbounded_channel().1,
            watches: (1..).zip(watches.map(watching)).collect(),
            asked: 2,
            waiting: JoinSet::new(),
            full: 0,
            last_error: Arc::default(),
        }
    }

    #[tokio::test]
    async fn only_the_rejected_watch_pauses_when_every_node_is_full() {
        let mut task = task([(State::Live, false), (State::Asked(2), false)]);
        assert!(task.canceled(2, 0, FULL).is_err(), "there is one node, which is tried once more");
        assert!(task.canceled(2, 0, FULL).is_ok());
        assert_eq!(
            task.watches.values().map(|it| it.state).collect::<Vec<_>>(),
            [State::Live, State::Paused]
        );
        assert_eq!(task.waiting.join_next().await.unwrap().unwrap(), 2);
    }

    #[tokio::test]
    async fn a_stream_without_other_watches_keeps_looking_for_a_node_with_room() {
        let mut task = task([(State::Paused, false), (State::Asked(2), false)]);
        for _ in 0..5 {
            assert!(task.canceled(2, 0, FULL).is_err());
        }
        assert!(task.watches.contains_key(&2));
    }

    #[tokio::test]
    async fn a_watch_whose_caller_can_poll_fails_when_every_node_is_full() {
        let mut task = task([(State::Live, false), (State::Asked(2), false)]);
        let (answers, mut received) = mpsc::channel(1);
        let watching = task.watches.get_mut(&2).unwrap();
        watching.when_full = WhenFull::Fail;
        watching.answers = answers;

        assert!(task.canceled(2, 0, FULL).is_err());
        assert!(task.canceled(2, 0, FULL).is_ok());
        assert!(!task.watches.contains_key(&2));
        assert!(matches!(received.recv().await, Some(Err(Error::Unavailable(_)))));
    }

    #[tokio::test]
    async fn a_temporary_rejection_moves_the_stream_to_the_next_node() {
        let (live, again, new) = ((State::Live, false), (State::Asked(2), false), (State::Asked(2), true));
        for (watches, code, goes_on) in [
            ([live, again], "Unavailable", true),
            ([live, new], "Unavailable", true),
            ([live, again], "ResourceExhausted", true),
            ([new, new], "ResourceExhausted", true),
            // The other watch stays on this node.
            ([live, new], "ResourceExhausted", false),
            ([live, again], "PermissionDenied", false),
        ] {
            let mut task = task(watches);
            let answer = task.canceled(2, 0, &format!("rpc error: code = {code} desc = etcdserver: no"));
            assert_eq!(answer.is_err(), goes_on, "{watches:?}, {code}");
            assert_eq!(task.watches.len(), if goes_on { 2 } else { 1 }, "{watches:?}, {code}");
        }
    }
}
