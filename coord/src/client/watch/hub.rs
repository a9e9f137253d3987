//! All watches of a client, on one stream to one node.
//!
//! Each watch knows the next revision that it is to tell of. When the stream fails, all are begun again from there on the next one.
//! Answers are handed to the watchers without waiting: for one whose queue is full, the watch is ended at the node, and begun again
//! from where it was when there is room. So one that is slow costs neither memory nor the others' time.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Status, Streaming, metadata::AsciiMetadataValue};

use super::{Changes, Watcher};
use crate::{
    client::{
        ClusterPin, Error, Result,
        login::is_about_token,
        node::Lane,
        nodes::{Nodes, PAUSE, Tried, judge},
    },
    pb::etcdserverpb::{
        WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
};

/// How many answers wait for one watcher.
const QUEUE: usize = 64;

/// How many must fit in again before a watch that was too fast for its watcher goes on.
const ROOM: usize = 32;

/// How long a node may take to begin with a stream.
const BEGIN: Duration = Duration::from_secs(5);

/// The longest pause between two attempts to find a node.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Where watches are asked for.
#[derive(Debug)]
pub(in crate::client) struct Hub {
    nodes: Arc<Nodes>,
    next: AtomicU32,
    /// To the task, which begins with the first watch and ends when nobody can ask any more.
    commands: OnceLock<mpsc::UnboundedSender<Command>>,
    trouble: Arc<Trouble>,
}

/// Why there is no stream now.
type Trouble = Mutex<String>;

#[derive(Debug)]
enum Command {
    Begin(u32, Watching),
    End(u32),
}

/// As long as this exists, somebody waits for the answers.
#[derive(Debug)]
pub(super) struct Interest {
    key: u32,
    commands: mpsc::UnboundedSender<Command>,
}

impl Drop for Interest {
    fn drop(&mut self) {
        let _ended = self.commands.send(Command::End(self.key));
    }
}

impl Hub {
    pub(in crate::client) fn new(nodes: Arc<Nodes>) -> Self {
        Self { nodes, next: AtomicU32::new(1), commands: OnceLock::new(), trouble: Arc::default() }
    }

    /// Begins a watch; returns when a node has it.
    pub(in crate::client) async fn watch(
        &self,
        request: WatchCreateRequest,
        cluster: ClusterPin,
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
                trouble: self.trouble.clone(),
            };
            tokio::spawn(task.run());
            commands
        });
        let key = self.next.fetch_add(1, Relaxed);
        let (begun, begins) = oneshot::channel();
        let (to, answers) = mpsc::channel(QUEUE);
        let interest = Interest { key, commands: commands.clone() };
        let _taken = commands.send(Command::Begin(key, Watching::new(request, cluster, to, begun)));
        match timeout(self.nodes.timeout(), begins).await {
            Ok(Ok(begun)) => {
                Ok(Watcher { revision: begun?, told: VecDeque::new(), answers, _interest: interest })
            }
            Ok(Err(_)) => {
                Err(Error::Unavailable("the runtime in which the client was made has ended".into()))
            }
            Err(_) => {
                let trouble = self.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone();
                let none = if trouble.is_empty() { "no answer in time".to_owned() } else { trouble };
                Err(Error::Unavailable(none))
            }
        }
    }
}

/// One watch.
#[derive(Debug)]
struct Watching {
    /// With the next revision to tell of, once it is known.
    request: WatchCreateRequest,
    /// The cluster whose revisions `request` refers to.
    cluster: ClusterPin,
    /// Is the watcher told how far it is?
    tells_progress: bool,
    answers: mpsc::Sender<Result<VecDeque<Changes>>>,
    /// Told when it has begun for the first time, and from which revision.
    begun: Option<oneshot::Sender<Result<i64>>>,
    state: State,
    /// Counts how often it was asked for, so that late answers to an earlier time are known as such.
    times: u32,
    /// Refused for what may be an old token.
    refused: bool,
    /// Refused because the node had no room.
    crowded_out: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// No node knows of it.
    New,
    /// In this order, as nodes answer.
    Asked(u64),
    Live,
    /// It must wait: its watcher has to catch up first, or no node has room.
    Paused,
}

impl Watching {
    fn new(
        request: WatchCreateRequest,
        cluster: ClusterPin,
        answers: mpsc::Sender<Result<VecDeque<Changes>>>,
        begun: oneshot::Sender<Result<i64>>,
    ) -> Self {
        let tells_progress = request.progress_notify;
        // Progress is always asked for: a quiet watch must not be begun again from a revision that is long compacted.
        let request = WatchCreateRequest { progress_notify: true, fragment: false, ..request };
        Self {
            request,
            cluster,
            tells_progress,
            answers,
            begun: Some(begun),
            state: State::New,
            times: 0,
            refused: false,
            crowded_out: false,
        }
    }

    /// Ends it; the watcher is told why, after all that waits for it.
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
    watches: BTreeMap<u32, Watching>,
    asked: u64,
    /// Ready, with the key, when a watch that was paused is to go on.
    waiting: JoinSet<u32>,
    /// How many nodes had no room for a watch, one after the other.
    full: usize,
    trouble: Arc<Trouble>,
}

/// Why a stream is left.
enum Left {
    /// Nobody can ask for a watch any more.
    ForGood,
    /// Nothing is watched.
    Idle,
    Failed(String),
}

impl Task {
    async fn run(mut self) {
        let mut failures = 0;
        loop {
            // What was asked for while no node could be reached may be over by now.
            loop {
                match self.commands.try_recv() {
                    Ok(command) => self.take(command, None),
                    Err(mpsc::error::TryRecvError::Empty) => break,
                    Err(mpsc::error::TryRecvError::Disconnected) => return,
                }
            }
            // Without a watch there is no stream.
            while self.watches.values().all(|watching| watching.state == State::Paused) {
                tokio::select! {
                    command = self.commands.recv() => match command {
                        Some(command) => self.take(command, None),
                        None => return,
                    },
                    Some(Ok(key)) = self.waiting.join_next() => self.caught_up(key, None),
                }
            }
            let mut began = false;
            match self.stream(&mut began).await {
                Left::ForGood => return,
                Left::Idle => failures = 0,
                Left::Failed(why) => {
                    failures = if began { 1 } else { failures + 1 };
                    *self.trouble.lock().unwrap_or_else(PoisonError::into_inner) = why;
                    sleep((PAUSE * failures).min(LONGEST_PAUSE)).await;
                }
            }
            for watching in self.watches.values_mut().filter(|watching| watching.state != State::Paused) {
                watching.state = State::New;
            }
        }
    }

    /// Has all watches on a stream to one node, until that fails. `began` tells whether the node had begun with all of them.
    async fn stream(&mut self, began: &mut bool) -> Left {
        let (at, node, connection) = match self.nodes.connect(Lane::Urgent).await {
            Ok(connected) => connected,
            Err((at, why)) => {
                self.nodes.pass_over(at);
                return Left::Failed(why);
            }
        };
        let token = match self.nodes.token(Instant::now() + self.nodes.timeout()).await {
            Ok(token) => token,
            Err(Error::Unavailable(why)) => return Left::Failed(why),
            // The user is not known any more, or has another password.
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
            Err(_) => Status::unavailable("no answer in time"),
        };
        if std::error::Error::source(&why).is_some() {
            node.forget(&connection).await;
        }
        match judge(&why) {
            Tried::Refused(error) if self.nodes.login.is_some() && is_about_token(&error) => {
                self.nodes.forget_token(token.as_ref()).await;
            }
            Tried::Refused(error) => return self.refused(&error),
            Tried::Unreached(_) | Tried::NotTaken(_) | Tried::Lost(_) => self.nodes.pass_over(at),
        }
        Left::Failed(format!("{}: {}", node.endpoint, why.message()))
    }

    /// What is refused to one is refused to all.
    fn refused(&mut self, error: &Error) -> Left {
        let all = std::mem::take(&mut self.watches);
        all.into_values().for_each(|watching| watching.end(error.clone()));
        Left::Idle
    }

    async fn answers(
        &mut self,
        mut answers: Streaming<WatchResponse>,
        requests: &Requests,
        began: &mut bool,
    ) -> Result<Left, Status> {
        while !self.watches.is_empty() {
            tokio::select! {
                command = self.commands.recv() => match command {
                    Some(command) => self.take(command, Some(requests)),
                    None => return Ok(Left::ForGood),
                },
                Some(Ok(key)) = self.waiting.join_next() => self.caught_up(key, Some(requests)),
                answer = answers.message() => {
                    let ended = || Status::unavailable("the node ended the stream");
                    self.answer(answer?.ok_or_else(ended)?, requests)?;
                    if !*began {
                        // Those that were asked for last are answered last.
                        let mut last = self.watches.values().rev();
                        *began = !last.any(|watching| matches!(watching.state, State::Asked(_)));
                    }
                }
            }
        }
        Ok(Left::Idle)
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

    /// Asks the node for a watch, from where it is.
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

    /// # Errors
    /// If the stream is to be given up.
    fn answer(&mut self, answer: WatchResponse, requests: &Requests) -> Result<(), Status> {
        let revision = answer.header.map_or(0, |header| header.revision);
        // Of one that ended meanwhile, or about the stream as a whole.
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
        // How far a watch is that hasn't begun says nothing of what it missed.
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
            // The answer's own revision is how far the watch is only if nothing is told.
            None if quiet && revision >= next => {
                if watching.tells_progress {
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
            // The command to end it is on its way.
            Err(mpsc::error::TrySendError::Closed(_)) => {}
        }
        Ok(())
    }

    /// The node has ended a watch, or did not begin it.
    fn canceled(&mut self, key: u32, compacted: i64, reason: &str) -> Result<(), Status> {
        let Some(watching) = self.watches.get_mut(&key) else { return Ok(()) };
        if compacted == 0 && reason.is_empty() {
            return Err(Status::unavailable("the node ended a watch"));
        }
        let (code, words) = written_out(reason);
        let error = match (compacted, code) {
            // It can't say now whether this user may watch. Another node may.
            (0, "Unavailable") => return Err(Status::unavailable(words)),
            // It has no room, and another node may have. But for a new watch, those that have begun here don't give up theirs.
            (0, "ResourceExhausted") => {
                if watching.begun.is_some() {
                    if self.watches.values().all(|other| other.state != State::Live) {
                        return Err(Status::unavailable(words));
                    }
                    Error::Unavailable(words.to_owned())
                } else {
                    watching.crowded_out = true;
                    self.full += 1;
                    if self.full <= self.nodes.all().len() {
                        return Err(Status::unavailable(words));
                    }
                    // Nor has any other. So the rest stays here, and this one waits for room.
                    watching.state = State::Paused;
                    self.waiting.spawn(async move {
                        sleep(LONGEST_PAUSE).await;
                        key
                    });
                    return Ok(());
                }
            }
            // etcd says that permission is denied also of a token that it doesn't know any more.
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

    /// Which watch an answer is for.
    fn find(&self, wanted: i64, created: bool) -> Option<u32> {
        let key = u32::try_from(wanted & i64::from(u32::MAX)).ok()?;
        if self.watches.get(&key).is_some_and(|watching| id(key, watching) == wanted) {
            return Some(key);
        }
        // One that was refused may come without its id. Nodes answer in order.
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
    // A node that is cut off from the others is to end the stream, rather than to tell nothing.
    request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
    Ok(client.watch(request).await?.into_inner())
}

/// What a watch is called at the node: never the same twice on a stream.
fn id(key: u32, watching: &Watching) -> i64 {
    i64::from(watching.times & (u32::MAX >> 1)) << 32 | i64::from(key)
}

/// The code and the words of an error as gRPC for Go writes it out, which is how nodes say why there is no watch.
fn written_out(reason: &str) -> (&str, &str) {
    let (before, words) = reason.rsplit_once(" desc = ").unwrap_or(("", reason));
    (before.rsplit_once("code = ").map_or("", |(_, code)| code), words)
}

fn cancel(key: u32, watching: &Watching, requests: &Requests) {
    if matches!(watching.state, State::Asked(_) | State::Live) {
        let request = WatchCancelRequest { watch_id: id(key, watching) };
        let _failed =
            requests.send(WatchRequest { request_union: Some(RequestUnion::CancelRequest(request)) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Options;

    /// Watches 1 and 2: how far each is, and whether it is a new one.
    type Two = [(State, bool); 2];

    fn task(watches: Two) -> Task {
        let watching = |(state, is_new)| {
            let ((begun, _), (answers, _)) = (oneshot::channel(), mpsc::channel(1));
            let watching =
                Watching::new(WatchCreateRequest::default(), ClusterPin::default(), answers, begun);
            Watching { state, begun: watching.begun.filter(|_| is_new), ..watching }
        };
        Task {
            nodes: Arc::new(Nodes::new(Options::new(), vec!["a:1".parse().unwrap()]).unwrap()),
            commands: mpsc::unbounded_channel().1,
            watches: (1..).zip(watches.map(watching)).collect(),
            asked: 2,
            waiting: JoinSet::new(),
            full: 0,
            trouble: Arc::default(),
        }
    }

    #[tokio::test]
    async fn if_every_node_is_full_only_what_finds_no_room_waits() {
        let mut task = task([(State::Live, false), (State::Asked(2), false)]);
        let reason = "rpc error: code = ResourceExhausted desc = etcdserver: too many requests";
        assert!(task.canceled(2, 0, reason).is_err(), "there is one node, which is tried once more");
        assert!(task.canceled(2, 0, reason).is_ok());
        assert_eq!(
            task.watches.values().map(|it| it.state).collect::<Vec<_>>(),
            [State::Live, State::Paused]
        );
        assert_eq!(task.waiting.join_next().await.unwrap().unwrap(), 2);
    }

    #[tokio::test]
    async fn what_a_node_can_not_take_now_is_for_the_next_one() {
        let (live, again, new) = ((State::Live, false), (State::Asked(2), false), (State::Asked(2), true));
        for (watches, code, goes_on) in [
            ([live, again], "Unavailable", true),
            ([live, new], "Unavailable", true),
            ([live, again], "ResourceExhausted", true),
            ([new, new], "ResourceExhausted", true),
            // The other one has its place.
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
