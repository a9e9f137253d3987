//! Which node to ask, and which to ask next when one fails.
//!
//! A read goes to the next node after any failure that another node may not have. A write goes on only when it was certainly not
//! taken: no connection came about, the one there was had ended before, or the node said so. After any other failure, what became
//! of it is not known, and that is what the caller is told: to send it again could do it twice.

use std::{
    error::Error as StdError,
    hash::{BuildHasher as _, RandomState},
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};
use tokio_util::task::TaskTracker;
use tonic::{Code, ConnectError, Request, Response, Status, metadata::AsciiMetadataValue};

use super::{
    Call, Endpoint, Error, Options, Result,
    error::root,
    login::{Login, is_about_token},
    node::{Connection, Lane, Node},
};
use crate::tls_advice::{explain, rejection};

/// The pause after all nodes were tried in vain: an election takes about a second.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// And after so long in vain somebody may want to know why.
const TROUBLE: Duration = Duration::from_secs(2);

/// What a node says when it has done nothing, and will not. Not among them is "server stopped": etcd says that of writes that it
/// has taken, too.
const NOT_TAKEN: [&str; 4] = [
    "etcdserver: no leader",
    "etcdserver: too many requests",
    "etcdserver: unhealthy cluster",
    // One of etcd's; quorate's serve everything.
    "etcdserver: rpc not supported for learner",
];

/// Nodes, and what is known of them.
#[derive(Debug)]
pub(super) struct Nodes {
    options: Options,
    all: RwLock<Arc<[Arc<Node>]>>,
    /// The one that answered last.
    current: AtomicUsize,
    /// Is only this one wanted? Then it isn't waited for if it can't be reached.
    alone: bool,
    pub(super) login: Option<Arc<Login>>,
    /// What gives back that which was dropped.
    farewells: TaskTracker,
}

impl Nodes {
    pub(super) fn new(options: Options, endpoints: Vec<Endpoint>) -> Result<Self> {
        let login = options.user.clone().map(|user| Arc::new(Login::new(user)));
        let nodes = Self {
            options,
            all: RwLock::new(Arc::new([])),
            current: AtomicUsize::new(0),
            alone: false,
            login,
            farewells: TaskTracker::new(),
        };
        nodes.replace(endpoints)?;
        if !nodes.options.in_order {
            let any = RandomState::new().hash_one(0) % nodes.all().len() as u64;
            nodes.current.store(usize::try_from(any).unwrap_or(0), Relaxed);
        }
        Ok(nodes)
    }

    /// The same user's, for one of the nodes.
    pub(super) fn only(&self, endpoint: Endpoint) -> Result<Self> {
        let endpoint = endpoint.decided(self.options.tls.is_some());
        let known = self.all().iter().find(|node| node.endpoint == endpoint).cloned();
        let node = known.map_or_else(|| Node::new(endpoint, self.options.tls.as_ref()).map(Arc::new), Ok)?;
        Ok(Self {
            options: self.options.clone(),
            all: RwLock::new(Arc::new([node])),
            current: AtomicUsize::new(0),
            alone: true,
            login: self.login.clone(),
            farewells: TaskTracker::new(),
        })
    }

    pub(super) fn all(&self) -> Arc<[Arc<Node>]> {
        self.all.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Knows these nodes from now on; keeps the connections to those that it knew.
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
                None => Arc::new(Node::new(endpoint, self.options.tls.as_ref())?),
            });
        }
        if nodes.is_empty() {
            return Err(Error::Configuration("there is no endpoint".into()));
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

    /// Has something done in the background that nobody waits for, unless by [`settled`](Self::settled).
    pub(super) fn in_passing(&self, runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
        self.farewells.spawn_on(work, runtime);
    }

    pub(super) async fn settled(&self) {
        self.farewells.close();
        self.farewells.wait().await;
    }

    /// Makes sure that a node can be reached, and that the user is known.
    pub(super) async fn reach(&self) -> Result<()> {
        let deadline = Instant::now() + self.timeout();
        let mut quiet_until = Some(Instant::now() + TROUBLE);
        loop {
            let Err((_, why)) = self.connect(Lane::Ordinary).await else { break };
            if Instant::now() + PAUSE >= deadline {
                return Err(self.nobody(&why));
            }
            self.pause(&mut quiet_until, &why).await;
        }
        self.token(deadline).await.map(drop)
    }

    /// A connection to the first node, from the one that answered last, that can be reached.
    ///
    /// # Errors
    /// With the place of the last one tried, and what happened there.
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

    /// This one failed: the next is to be tried first.
    pub(super) fn pass_over(&self, at: usize) {
        let _other = self.current.compare_exchange(at, (at + 1) % self.all().len(), Relaxed, Relaxed);
    }

    /// Sends a request to one node after the other until one answers, for no longer than `limit`. With `again`, also if an
    /// earlier attempt may have been carried out.
    pub(super) async fn ask<R: Call>(&self, request: &R, again: bool, limit: Duration) -> Result<R::Answer> {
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

    pub(super) async fn ask_without_token<R: Call>(
        &self,
        request: &R,
        again: bool,
        deadline: Instant,
        token: Option<&AsciiMetadataValue>,
    ) -> Result<R::Answer> {
        let mut quiet_until = Some(Instant::now() + TROUBLE);
        let mut alert = None;
        loop {
            let nodes = self.all();
            // Of one that has said why: that others can't be reached may be the reason.
            let (mut last, mut said) = (String::new(), false);
            for (n, (at, node)) in self.in_turn(&nodes).enumerate() {
                let left = deadline.saturating_duration_since(Instant::now());
                // What may be sent again leaves time for the other nodes, should this one hang.
                let limit = if again { left.div_f64((nodes.len() - n) as f64) } else { left };
                let request = || {
                    let mut request = Request::new(request.clone());
                    if let Some(token) = token {
                        request.metadata_mut().insert("token", token.clone());
                    }
                    request
                };
                let (why, says) = match attempt(node, request, limit).await {
                    Ok(answer) => {
                        self.current.store(at, Relaxed);
                        return Ok(answer.into_inner());
                    }
                    Err(Tried::Refused(error)) => return Err(error),
                    Err(Tried::Lost(why)) if !again => {
                        self.pass_over(at);
                        return Err(Error::OutcomeUnknown(format!("{}: {why}", node.endpoint)));
                    }
                    Err(Tried::Unreached(why)) => (why, false),
                    Err(Tried::NotTaken(why) | Tried::Lost(why)) => (why, true),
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
                return Err(self.nobody(&last));
            }
            self.pause(&mut quiet_until, &last).await;
        }
    }

    /// Before all of them are tried again. Says why they have to be, once; whoever asks for one node alone tells it himself.
    async fn pause(&self, quiet_until: &mut Option<Instant>, why: &str) {
        if let Some(tell) = self.options.on_trouble
            && !self.alone
            && quiet_until.take_if(|until| *until <= Instant::now()).is_some()
        {
            tell(why);
        }
        sleep(PAUSE).await;
    }

    /// All nodes, from the one that answered last.
    fn in_turn<'a>(&self, nodes: &'a [Arc<Node>]) -> impl Iterator<Item = (usize, &'a Arc<Node>)> + use<'a> {
        let first = self.current.load(Relaxed) % nodes.len();
        nodes.iter().enumerate().cycle().skip(first).take(nodes.len())
    }

    fn nobody(&self, last: &str) -> Error {
        match self.all().len() {
            1 => Error::Unavailable(last.to_owned()),
            more => Error::Unavailable(format!("{last} ({more} endpoints tried)")),
        }
    }
}

/// How often a request is sent again with a new token. A change of users makes all tokens old, so that twice can happen.
const LOGINS: u32 = 3;

/// For a TLS connection that ends before its first request. hyper then discards the server's alert.
const REJECTED: &str =
    "the server probably requires a client certificate, or rejects this one: its log has the cause";

/// How an attempt failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Tried {
    /// There was no connection to ask by.
    Unreached(String),
    /// Certainly nothing was done; another node, or this one later, may do it.
    NotTaken(String),
    /// A node looked at it and said no: every node would.
    Refused(Error),
    /// What became of it is not known.
    Lost(String),
}

async fn attempt<R: Call>(
    node: &Node,
    request: impl Fn() -> Request<R>,
    limit: Duration,
) -> Result<Response<R::Answer>, Tried> {
    let deadline = Instant::now() + limit;
    let mut fresh = false;
    loop {
        let left = || deadline.saturating_duration_since(Instant::now());
        let late = |_| Tried::Unreached("no connection in time".into());
        let connection =
            timeout(left(), node.connection(R::LANE)).await.map_err(late)?.map_err(Tried::Unreached)?;
        let Ok(answer) = timeout(left(), R::send(connection.channel.clone(), request())).await else {
            return Err(Tried::Lost(format!("no answer within {:.1} s", limit.as_secs_f64())));
        };
        let status = match answer {
            Ok(answer) => return Ok(answer),
            Err(status) => status,
        };
        if status.source().is_none() {
            return Err(judge(&status));
        }
        node.forget(&connection).await;
        // In TLS 1.3 a client learns only after its handshake that the server rejects its certificate.
        let cause = root(&status);
        if rejection(&cause).is_some() {
            return Err(Tried::NotTaken(explain(&cause)));
        }
        let judged = judge(&status);
        // A connection may have ended while nobody looked: that says nothing of the node.
        match judged {
            Tried::NotTaken(why) if fresh => {
                // It ends new connections, too.
                let tls = node.endpoint.is_tls();
                let hint = if tls { REJECTED } else { "does it want https://?" };
                return Err(Tried::NotTaken(format!("{why}; {hint}")));
            }
            Tried::NotTaken(_) => fresh = true,
            judged => return Err(judged),
        }
    }
}

pub(super) fn judge(status: &Status) -> Tried {
    let why = status.message();
    if let Some(cause) = status.source() {
        let root = root(cause);
        // A greeting in TLS, read as HTTP/2.
        let hint = if root.ends_with("frame with invalid size") { "; does it want https://?" } else { "" };
        let broke = format!("the connection broke ({root}{hint})");
        return if never_sent(cause) { Tried::NotTaken(broke) } else { Tried::Lost(broke) };
    }
    if NOT_TAKEN.iter().any(|known| why.starts_with(known)) {
        return Tried::NotTaken(why.to_owned());
    }
    match status.code() {
        Code::Unavailable
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Cancelled
        | Code::Internal
        | Code::Aborted => Tried::Lost(why.to_owned()),
        _ => Tried::Refused(Error::refused(status)),
    }
}

/// Is it certain that the node has not begun with the request?
fn never_sent(cause: &(dyn StdError + 'static)) -> bool {
    let mut next = Some(cause);
    let mut causes = std::iter::from_fn(|| {
        let this = next?;
        next = this.source();
        Some(this)
    });
    causes.any(|cause| {
        // There was no connection any more; or it ended while the request waited for its turn.
        cause.is::<ConnectError>()
            || cause.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
            // The node said that it goes away, and that this request is not one of those that it has begun (RFC 9113, 6.8).
            || cause.downcast_ref::<h2::Error>().is_some_and(|error| {
                error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
            })
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// How a node treats one attempt.
    #[derive(Clone, Debug)]
    enum Step {
        Answers(u8),
        Says(Status),
        Hangs,
    }

    /// What becomes of the attempts at a request, one after the other.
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

    /// Asks two nodes; returns what came of it, and how many attempts were not needed. A node that takes connections is enough.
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
    async fn what_may_be_sent_again_goes_to_the_next_after_any_failure_of_the_node() {
        for failure in
            [unavailable("etcdserver: request timed out"), unavailable("etcdserver: no leader"), Step::Hangs]
        {
            assert_eq!(ask(true, [failure, Step::Answers(7)]).await, (Ok(7), 0));
        }
    }

    #[tokio::test]
    async fn a_write_goes_to_the_next_only_if_it_was_not_taken() {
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
    async fn what_every_node_would_refuse_is_not_sent_again() {
        let refusal = Step::Says(Status::invalid_argument("etcdserver: key is not provided"));
        let (answer, left) = ask(true, [refusal, Step::Answers(7)]).await;
        assert_eq!((answer.unwrap_err().to_string().as_str(), left), ("etcdserver: key is not provided", 1));
    }

    #[tokio::test]
    async fn a_refused_connection_is_passed_over_and_named_at_the_end() {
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
    async fn why_a_node_refuses_is_told_before_that_others_are_gone() {
        let there = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gone = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let endpoints = [there.local_addr().unwrap(), gone].map(|at| at.to_string().parse().unwrap()).into();
        let nodes = Nodes::new(Options::new().in_order(), endpoints).unwrap();
        let script = Script(Arc::new(Mutex::new(vec![unavailable("etcdserver: no leader"); 100])));
        let error = nodes.ask(&script, false, Duration::from_millis(150)).await.unwrap_err().to_string();
        assert!(error.contains("no leader"), "{error}");
        // Where nobody else is wanted it isn't waited for.
        let only = nodes.only(gone.to_string().parse().unwrap()).unwrap();
        let asked = timeout(Duration::from_secs(30), only.ask(&script, true, Duration::from_secs(3_600)));
        assert!(asked.await.expect("at once").unwrap_err().to_string().contains("refused"));
    }

    #[tokio::test]
    async fn certificates_are_for_endpoints_that_do_not_say_otherwise() {
        let endpoints: [Endpoint; 2] = ["a:1", "http://b:1"].map(|text| text.parse().unwrap());
        let client = Options::new().tls(crate::client::Tls::new()).connect_lazy(endpoints).unwrap();
        let shown: Vec<String> = client.endpoints().iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["https://a:1", "http://b:1"]);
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
