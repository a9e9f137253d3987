//! Node selection, retries and failover.
//!
//! A read moves to the next node after any failure that may be specific to one node. A write moves on only if
//! it definitely was not accepted: connecting failed, the connection had already closed, or the node said so.
//! After any other failure the caller is told that the outcome is unknown, because a retry could apply the
//! write twice.

use std::{
    error::Error as StdError,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_core::future::BoxFuture;
use quorate_coord_api::support::{
    system::random,
    tls_advice::{explain, rejection},
};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep, timeout},
};
use tokio_util::task::TaskTracker;
use tonic::{Code, ConnectError, Status, metadata::AsciiMetadataValue};

use super::{
    Call, Endpoint, Error, Options, Result,
    call::{AnyAnswer, AnyCall, answer_of},
    error::root,
    login::{Login, is_about_token},
    node::{Connection, Lane, Node},
};

/// Delay after all nodes have failed. An election takes about a second.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// Call the `on_trouble` callback after failing for this long.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// Errors that guarantee that a request was not and will not be applied. "server stopped" is not one of them:
/// etcd also returns it for writes it has accepted.
const NOT_TAKEN: [&str; 5] = [
    "etcdserver: no leader",
    "etcdserver: too many requests",
    "etcdserver: unhealthy cluster",
    "no lease is granted for a minute",
    // Only etcd returns this; quorate's learners serve every request.
    "etcdserver: rpc not supported for learner",
];

/// The client's nodes and its failover state.
#[derive(Debug)]
pub(super) struct Nodes {
    options: Options,
    all: RwLock<Arc<[Arc<Node>]>>,
    /// Index of the node that responded last.
    current: AtomicUsize,
    /// Whether the client is restricted to one node. If so, requests fail at once when it is unreachable.
    alone: bool,
    pub(super) login: Option<Arc<Login>>,
    /// Tasks that revoke dropped leases.
    background: TaskTracker,
}

impl Nodes {
    pub(super) fn new(mut options: Options, endpoints: Vec<Endpoint>) -> Result<Self> {
        // A login is sent to every node, so TLS protects it only if all connections have TLS.
        if endpoints.iter().any(Endpoint::is_tls) {
            options.tls.get_or_insert_default();
        }
        let login = options.user.clone().map(|user| Arc::new(Login::new(user)));
        let nodes = Self {
            options,
            all: RwLock::new(Arc::new([])),
            current: AtomicUsize::new(0),
            alone: false,
            login,
            background: TaskTracker::new(),
        };
        nodes.replace(endpoints)?;
        if !nodes.options.in_order {
            let any = random() % nodes.all().len() as u64;
            nodes.current.store(usize::try_from(any).unwrap_or(0), Relaxed);
        }
        Ok(nodes)
    }

    /// Returns a single-node set with the same options and login.
    pub(super) fn only(&self, endpoint: Endpoint) -> Result<Self> {
        let endpoint = endpoint.decided(self.options.tls.is_some());
        let known = self.all().iter().find(|node| node.endpoint == endpoint).cloned();
        let node = known.map_or_else(|| Node::new(endpoint, &self.options).map(Arc::new), Ok)?;
        Ok(Self {
            options: self.options.clone(),
            all: RwLock::new(Arc::new([node])),
            current: AtomicUsize::new(0),
            alone: true,
            login: self.login.clone(),
            background: TaskTracker::new(),
        })
    }

    pub(super) fn all(&self) -> Arc<[Arc<Node>]> {
        self.all.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the endpoints, keeping the connections to those that remain.
    pub(super) fn replace(&self, endpoints: Vec<Endpoint>) -> Result<()> {
        let known = self.all();
        let mut nodes: Vec<Arc<Node>> = Vec::new();
        for endpoint in endpoints {
            let endpoint = endpoint.decided(self.options.tls.is_some());
            if nodes.iter().any(|node| node.endpoint == endpoint) {
                continue;
            }
            nodes.push(match known.iter().find(|node| node.endpoint == endpoint) {
                Some(node) => node.clone(),
                None => Arc::new(Node::new(endpoint, &self.options)?),
            });
        }
        if nodes.is_empty() {
            return Err(Error::Configuration("no endpoints given".into()));
        }
        let current = known.get(self.current.load(Relaxed));
        let current = current.and_then(|current| nodes.iter().position(|node| Arc::ptr_eq(node, current)));
        *self.all.write().unwrap_or_else(PoisonError::into_inner) = nodes.into();
        self.current.store(current.unwrap_or(0), Relaxed);
        Ok(())
    }

    pub(super) fn timeout(&self) -> Duration {
        self.options.timeout
    }

    /// Spawns a background task that only [`settled`](Self::settled) waits for.
    pub(super) fn spawn_background(&self, runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
        self.background.spawn_on(work, runtime);
    }

    pub(super) async fn settled(&self) {
        self.background.close();
        self.background.wait().await;
    }

    /// Waits until a node is reachable, then logs in if a user is configured.
    pub(super) async fn reach(&self) -> Result<()> {
        let deadline = Instant::now() + self.timeout();
        let mut quiet_until = Some(Instant::now() + REPORT_AFTER);
        loop {
            let Err((_, why)) = self.connect(Lane::Ordinary).await else { break };
            if Instant::now() + PAUSE >= deadline {
                return Err(self.unavailable_error(&why));
            }
            self.pause(&mut quiet_until, &why).await;
        }
        self.token(deadline).await.map(drop)
    }

    /// Connects to the first reachable node, starting with the one that responded last.
    ///
    /// # Errors
    /// The index of the last node tried, and its error.
    pub(super) async fn connect(
        &self,
        lane: Lane,
    ) -> Result<(usize, Arc<Node>, Connection), (usize, String)> {
        let nodes = self.all();
        let mut last = (0, String::new());
        for (at, node) in self.in_turn(&nodes) {
            match node.connection(lane).await {
                Ok(connection) => return Ok((at, node.clone(), connection)),
                Err(why) => last = (at, format!("{}: {why}", node.endpoint)),
            }
        }
        Err(last)
    }

    /// Moves on to the next node after node `at` has failed.
    pub(super) fn pass_over(&self, at: usize) {
        let _other = self.current.compare_exchange(at, (at + 1) % self.all().len(), Relaxed, Relaxed);
    }

    /// Tries each node in turn until one responds or `limit` has passed. If `again` is set, retries even when
    /// an earlier attempt may have been applied.
    pub(super) async fn ask<R: Call>(&self, request: &R, again: bool, limit: Duration) -> Result<R::Answer> {
        self.ask_any(request, again, limit).await.map(answer_of::<R>)
    }

    fn ask_any<'a>(
        &'a self,
        request: &'a dyn AnyCall,
        again: bool,
        limit: Duration,
    ) -> BoxFuture<'a, Result<AnyAnswer>> {
        Box::pin(self.ask_with_login(request, again, limit))
    }

    async fn ask_with_login(&self, request: &dyn AnyCall, again: bool, limit: Duration) -> Result<AnyAnswer> {
        let deadline = Instant::now() + limit;
        let mut logins = 0;
        loop {
            let token = self.token(deadline).await?;
            match self.ask_without_token(request, again, deadline, token.as_ref()).await {
                Err(refused) if self.login.is_some() && logins < LOGINS && is_about_token(&refused) => {
                    self.forget_token(token.as_ref()).await;
                    logins += 1;
                }
                done => return done,
            }
        }
    }

    pub(super) async fn ask_without_token(
        &self,
        request: &dyn AnyCall,
        again: bool,
        deadline: Instant,
        token: Option<&AsciiMetadataValue>,
    ) -> Result<AnyAnswer> {
        let mut quiet_until = Some(Instant::now() + REPORT_AFTER);
        let mut alert = None;
        loop {
            let nodes = self.all();
            // Prefer an error from a node that was reached: it is more informative than a connection failure.
            let (mut last, mut said) = (String::new(), false);
            for (n, (at, node)) in self.in_turn(&nodes).enumerate() {
                let left = deadline.saturating_duration_since(Instant::now());
                // A retryable request leaves time for the remaining nodes in case this one hangs.
                let limit = if again { left.div_f64((nodes.len() - n) as f64) } else { left };
                let (why, says) = match attempt(node, request, token, limit).await {
                    Ok(answer) => {
                        self.current.store(at, Relaxed);
                        return Ok(answer);
                    }
                    Err(AttemptError::Refused(error)) => return Err(error),
                    Err(AttemptError::Lost(why)) if !again => {
                        self.pass_over(at);
                        return Err(Error::OutcomeUnknown(format!("{}: {why}", node.endpoint)));
                    }
                    Err(AttemptError::Unreached(why)) => (why, false),
                    Err(AttemptError::NotTaken(why) | AttemptError::Lost(why)) => (why, true),
                };
                if says || !said {
                    (last, said) = (format!("{}: {why}", node.endpoint), says);
                }
            }
            // A TLS alert from an earlier round says more than a guess.
            if rejection(&last).is_some() {
                alert = Some(last.clone());
            } else if let Some(alert) = alert.as_ref().filter(|_| last.ends_with(REJECTED)) {
                last.clone_from(alert);
            }
            if Instant::now() + PAUSE >= deadline || self.alone && !said {
                return Err(self.unavailable_error(&last));
            }
            self.pause(&mut quiet_until, &last).await;
        }
    }

    /// Sleeps between rounds and reports the failure to `on_trouble` once. A single-node client leaves
    /// reporting to its caller.
    async fn pause(&self, quiet_until: &mut Option<Instant>, why: &str) {
        if let Some(tell) = self.options.on_trouble
            && !self.alone
            && quiet_until.take_if(|until| *until <= Instant::now()).is_some()
        {
            tell(why);
        }
        sleep(PAUSE).await;
    }

    /// Iterates over all nodes, starting with the one that responded last.
    fn in_turn<'a>(&self, nodes: &'a [Arc<Node>]) -> impl Iterator<Item = (usize, &'a Arc<Node>)> + use<'a> {
        let first = self.current.load(Relaxed) % nodes.len();
        nodes.iter().enumerate().cycle().skip(first).take(nodes.len())
    }

    fn unavailable_error(&self, last: &str) -> Error {
        match self.all().len() {
            1 => Error::Unavailable(last.to_owned()),
            more => Error::Unavailable(format!("{last} ({more} endpoints tried)")),
        }
    }
}

/// Maximum number of retries with a new token. A change to users can invalidate all tokens, so one retry may
/// not be enough.
const LOGINS: u32 = 3;

/// For a TLS connection that ends before its first request. hyper then discards the server's alert.
const REJECTED: &str =
    "the server probably requires a client certificate, or rejects this one: its log has the cause";

/// How an attempt failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AttemptError {
    /// No connection could be established.
    Unreached(String),
    /// The request had no effect. Another node, or this one later, may accept it.
    NotTaken(String),
    /// The node rejected the request, as any other node would.
    Refused(Error),
    /// The outcome is unknown.
    Lost(String),
}

async fn attempt(
    node: &Node,
    request: &dyn AnyCall,
    token: Option<&AsciiMetadataValue>,
    limit: Duration,
) -> Result<AnyAnswer, AttemptError> {
    let deadline = Instant::now() + limit;
    let mut fresh = false;
    loop {
        let left = || deadline.saturating_duration_since(Instant::now());
        let late = |_| AttemptError::Unreached("connection timed out".into());
        let connection = timeout(left(), node.connection(request.lane()))
            .await
            .map_err(late)?
            .map_err(AttemptError::Unreached)?;
        let Ok(answer) = timeout(left(), request.send_once(connection.channel.clone(), token)).await else {
            return Err(AttemptError::Lost(format!("no response within {:.1} s", limit.as_secs_f64())));
        };
        let status = match answer {
            Ok(answer) => return Ok(answer),
            Err(status) => status,
        };
        if status.source().is_none() {
            return Err(classify(&status));
        }
        node.forget(&connection).await;
        // In TLS 1.3 a client learns only after its handshake that the server rejects its certificate.
        let cause = root(&status);
        if rejection(&cause).is_some() {
            return Err(AttemptError::NotTaken(explain(&cause)));
        }
        let failure = classify(&status);
        // An idle connection may have closed unnoticed, so retry once on a new one.
        match failure {
            AttemptError::NotTaken(why) if fresh => {
                // The node closes new connections too.
                let tls = node.endpoint.is_tls();
                let hint = if tls { REJECTED } else { "does the server require https://?" };
                return Err(AttemptError::NotTaken(format!("{why}; {hint}")));
            }
            AttemptError::NotTaken(_) => fresh = true,
            failure => return Err(failure),
        }
    }
}

pub(super) fn classify(status: &Status) -> AttemptError {
    let why = status.message();
    if let Some(cause) = status.source() {
        let root = root(cause);
        // A TLS record parsed as an HTTP/2 frame.
        let hint = if root.ends_with("frame with invalid size") {
            "; does the server require https://?"
        } else {
            ""
        };
        let broke = format!("the connection failed ({root}{hint})");
        return if never_sent(cause) { AttemptError::NotTaken(broke) } else { AttemptError::Lost(broke) };
    }
    if NOT_TAKEN.iter().any(|known| why.starts_with(known)) {
        return AttemptError::NotTaken(why.to_owned());
    }
    match status.code() {
        Code::Unavailable
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Cancelled
        | Code::Internal
        | Code::Aborted => AttemptError::Lost(why.to_owned()),
        _ => AttemptError::Refused(Error::refused(status)),
    }
}

/// Returns whether the node definitely did not start processing the request.
fn never_sent(cause: &(dyn StdError + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(cause), |&cause| cause.source());
    causes.any(|cause| {
        // The connection had already closed, or closed while the request was queued.
        cause.is::<ConnectError>()
            || cause.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
            // The node sent a GOAWAY that excludes this request (RFC 9113, section 6.8).
            || cause.downcast_ref::<h2::Error>().is_some_and(|error| {
                error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
            })
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tonic::{Request, Response};

    use super::*;

    /// How a node treats one attempt.
    #[derive(Clone, Debug)]
    enum Step {
        Answers(u8),
        Says(Status),
        Hangs,
    }

    /// The outcomes of successive attempts at a request.
    #[derive(Clone, Debug)]
    struct Script(Arc<Mutex<Vec<Step>>>);

    impl Call for Script {
        type Answer = u8;

        fn only_reads(&self) -> bool {
            false
        }

        async fn send(_: tonic::transport::Channel, request: Request<Self>) -> Result<Response<u8>, Status> {
            let step = request.into_inner().0.lock().unwrap().remove(0);
            match step {
                Step::Answers(answer) => Ok(Response::new(answer)),
                Step::Says(status) => Err(status),
                Step::Hangs => std::future::pending().await,
            }
        }
    }

    /// Sends a scripted request to two nodes, which only need to accept connections. Returns the result and
    /// the number of unused steps.
    async fn ask<const N: usize>(again: bool, steps: [Step; N]) -> (Result<u8>, usize) {
        let mut listeners = Vec::new();
        for _ in 0..2 {
            listeners.push(tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        let endpoints =
            listeners.iter().map(|listener| listener.local_addr().unwrap().to_string().parse().unwrap());
        let nodes = Nodes::new(Options::new().in_order(), endpoints.collect()).unwrap();
        let script = Script(Arc::new(Mutex::new(steps.to_vec())));
        let answer = nodes.ask(&script, again, Duration::from_millis(600)).await;
        let left = script.0.lock().unwrap().len();
        (answer, left)
    }

    fn unavailable(words: &str) -> Step {
        Step::Says(Status::unavailable(words))
    }

    #[tokio::test]
    async fn an_idempotent_request_is_retried_after_any_node_failure() {
        for failure in
            [unavailable("etcdserver: request timed out"), unavailable("etcdserver: no leader"), Step::Hangs]
        {
            assert_eq!(ask(true, [failure, Step::Answers(7)]).await, (Ok(7), 0));
        }
    }

    #[tokio::test]
    async fn a_write_is_retried_only_if_it_was_not_applied() {
        assert_eq!(ask(false, [unavailable("etcdserver: no leader"), Step::Answers(7)]).await, (Ok(7), 0));
        let unsure = [
            unavailable("etcdserver: request timed out"),
            unavailable("etcdserver: leader changed"),
            unavailable("etcdserver: server stopped"),
            Step::Says(Status::unknown("anything")),
            Step::Hangs,
        ];
        for unsure in unsure {
            let (answer, left) = ask(false, [unsure, Step::Answers(7)]).await;
            assert!(matches!(answer, Err(Error::OutcomeUnknown(_))), "{answer:?}");
            assert_eq!(left, 1);
        }
    }

    #[tokio::test]
    async fn an_invalid_request_is_not_retried() {
        let refusal = Step::Says(Status::invalid_argument("etcdserver: key is not provided"));
        let (answer, left) = ask(true, [refusal, Step::Answers(7)]).await;
        assert_eq!((answer.unwrap_err().to_string().as_str(), left), ("etcdserver: key is not provided", 1));
    }

    #[tokio::test]
    async fn refused_connections_are_skipped_and_then_reported() {
        let gone = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let endpoints = [gone.to_string(), format!("localhost:{}", gone.port())];
        let endpoints = endpoints.map(|endpoint| endpoint.parse().unwrap()).into();
        let nodes = Nodes::new(Options::new(), endpoints).unwrap();
        let script = Script(Arc::default());
        let error = nodes.ask(&script, false, Duration::from_millis(50)).await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)));
        let message = error.to_string();
        assert!(message.contains("refused") && message.ends_with("(2 endpoints tried)"), "{message}");
    }

    #[tokio::test]
    async fn a_nodes_error_is_reported_in_preference_to_connection_errors() {
        let there = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gone = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let endpoints = [there.local_addr().unwrap(), gone].map(|at| at.to_string().parse().unwrap()).into();
        let nodes = Nodes::new(Options::new().in_order(), endpoints).unwrap();
        let script = Script(Arc::new(Mutex::new(vec![unavailable("etcdserver: no leader"); 100])));
        let error = nodes.ask(&script, false, Duration::from_millis(150)).await.unwrap_err().to_string();
        assert!(error.contains("no leader"), "{error}");
        // A single-node client does not wait for an unreachable node.
        let only = nodes.only(gone.to_string().parse().unwrap()).unwrap();
        let asked = timeout(Duration::from_secs(30), only.ask(&script, true, Duration::from_secs(3_600)));
        assert!(asked.await.expect("at once").unwrap_err().to_string().contains("refused"));
    }

    #[tokio::test]
    async fn tls_applies_to_endpoints_without_a_scheme() {
        let endpoints: [Endpoint; 2] = ["a:1", "https://b:1"].map(|text| text.parse().unwrap());
        let client = Options::new().tls(crate::Tls::new()).connect_lazy(endpoints).unwrap();
        let shown: Vec<String> = client.endpoints().iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["https://a:1", "https://b:1"]);
    }

    #[test]
    fn nodes_that_stay_keep_their_connections() {
        let endpoints = |all: &[&str]| all.iter().map(|one| one.parse().unwrap()).collect::<Vec<Endpoint>>();
        let nodes = Nodes::new(Options::new().in_order(), endpoints(&["a:1", "b:1", "a:1"])).unwrap();
        let before = nodes.all();
        assert_eq!(before.len(), 2);
        nodes.pass_over(0);
        nodes.replace(endpoints(&["c:1", "http://b:1"])).unwrap();
        let after = nodes.all();
        assert!(Arc::ptr_eq(&before[1], &after[1]));
        assert_eq!(nodes.in_turn(&after).next().unwrap().0, 1, "it stays with the one that it had");
        assert!(nodes.replace(vec![]).is_err());
        assert_eq!(nodes.all().len(), 2);
    }
}
