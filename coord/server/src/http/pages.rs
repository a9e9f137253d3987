//! etcd's version, health and metrics pages on the client port.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, Uri, header, request::Parts};
use http_body_util::Full;
use quorate_coord_api::pb::{
    command::Author,
    etcdserverpb::{AlarmMember, AlarmType},
};
use quorate_coord_machine::Machine;
use quorate_runtime_tokio::Stalled;
use tokio::task::spawn_blocking;
use tonic::{Code, Status, body::Body};

use crate::{
    ETCD_API_VERSION, ETCD_CLUSTER_VERSION,
    auth::basic,
    context::{Context, Recency},
    metrics::{Names, Page},
};

/// The state that the pages report on.
#[derive(Clone, Debug)]
pub(crate) struct Pages {
    pub(crate) context: Context,
    pub(super) metrics: Option<Page>,
}

impl Pages {
    pub(crate) const fn new(context: Context, metrics: Option<Page>) -> Self {
        Self { context, metrics }
    }

    /// Serves any request that is neither gRPC nor for the gateway.
    pub(crate) async fn answer(&self, request: &Parts) -> Response<Body> {
        let Parts { method, uri, .. } = request;
        let path = uri.path();
        let checks = Check::at(path);
        let is_page = matches!(path, "/version" | "/health") || path == "/metrics" && self.metrics.is_some();
        if !is_page && checks.is_none() {
            return text(StatusCode::NOT_FOUND, "404 page not found\n");
        }
        if method != Method::GET {
            return only_get();
        }
        match path {
            "/version" => version(),
            "/health" => self.health(uri).await,
            "/metrics" => Box::pin(self.metrics(request)).await,
            _ => self.run_checks(checks.unwrap_or_default(), uri).await,
        }
    }

    /// Serves `/metrics`. It needs no login, except for the names of queues and streams.
    async fn metrics(&self, request: &Parts) -> Response<Body> {
        let is_wrong_login =
            |status: &Status| matches!(status.code(), Code::InvalidArgument | Code::Unauthenticated);
        let names = match self.readable_names(request).await {
            Ok(names) => names,
            Err(status) if is_wrong_login(&status) => return basic::refusal(&status),
            Err(_) => Names::None,
        };
        render(self.metrics.clone(), names).await
    }

    /// Uses local state, because metrics matter most while there is no quorum.
    async fn readable_names(&self, request: &Parts) -> Result<Names, Status> {
        // A node that has not reached a quorum since it started does not know the users.
        if !self.context.is_current() {
            return Ok(Names::None);
        }

        let caller = basic::caller(&self.context, request, Recency::Applied).await?;
        self.context
            .read_locally_as(&caller, |machine: &Machine, author: &Author| {
                Names::ReadableBy(author.clone(), Box::new(machine.clone()))
            })
            .await
    }

    /// Serves `/health`, a single verdict for load balancers and older etcd tools.
    async fn health(&self, uri: &Uri) -> Response<Body> {
        let local = query_values(uri, "serializable").next() == Some("true");
        let reason = self.health_problem(uri, local).await;

        // The page needs no login, so it has only the kinds. Without `verbose`, it is exactly etcd's.
        if query_values(uri, "verbose").next().is_some() {
            let problems = self.context.health.problems().await;
            let mut kinds: Vec<String> =
                problems.iter().map(|problem| format!("{:?}", problem.kind)).collect();
            kinds.dedup();
            let status = if reason.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };

            let verdict = reason.is_none().to_string();
            let health = serde_json::json!({ "health": verdict, "reason": reason.unwrap_or_default(), "problems": kinds });
            return text(status, format!("{health}\n"));
        }

        match reason {
            None => text(StatusCode::OK, r#"{"health":"true","reason":""}"#),
            Some(reason) => {
                let health = serde_json::json!({ "health": "false", "reason": reason });
                text(StatusCode::SERVICE_UNAVAILABLE, format!("{health}\n"))
            }
        }
    }

    /// Returns what is wrong with this node or, unless `local` is set, with the cluster.
    async fn health_problem(&self, uri: &Uri, local: bool) -> Option<String> {
        let raised = self.alarms().await.into_iter().map(|alarm| alarm.alarm());
        let raised = raised
            .filter(|alarm| query_values(uri, "exclude").all(|excluded| excluded != alarm.as_str_name()));
        if let Some(alarm) = raised.into_iter().next() {
            return Some(format!("ALARM {}", alarm.as_str_name()));
        }
        if !local && self.context.node.leadership().borrow().leader.is_none() {
            return Some("RAFT NO LEADER".to_owned());
        }
        if !local && let Some(reason) = self.stuck_commits() {
            return Some(reason);
        }
        let read = if local {
            self.context.read_local(|_machine| ()).await
        } else {
            self.context.read(false, |_machine| Ok(())).await
        };
        read.err().map(|status| format!("RANGE ERROR:{}", status.message()))
    }

    /// The reason to report if commits are stuck although there is a leader.
    fn stuck_commits(&self) -> Option<String> {
        self.context.health.stuck_commit().map(|index| format!("RAFT COMMITS STUCK at index {index}"))
    }

    /// Returns the alarms in local state. These pages need no authentication.
    async fn alarms(&self) -> Vec<AlarmMember> {
        self.context.read_local(|machine| machine.alarms_of(AlarmType::None).alarms).await.unwrap_or_default()
    }

    /// Runs the checks that the query does not exclude. Lists each result if one fails or `verbose` is set.
    async fn run_checks(&self, checks: &[Check], uri: &Uri) -> Response<Body> {
        let (mut report, mut healthy) = (String::new(), true);
        for check in checks {
            if query_values(uri, "exclude").any(|excluded| excluded == check.name()) {
                continue;
            }
            match self.check(*check).await {
                Ok(()) => report += &format!("[+]{} ok\n", check.name()),
                Err(status) => {
                    healthy = false;
                    report += &format!("[-]{} failed: {}\n", check.name(), status.message());
                }
            }
        }
        if !healthy {
            return text(StatusCode::SERVICE_UNAVAILABLE, report + "\n");
        }
        let verbose = query_values(uri, "verbose").next().is_some();
        text(StatusCode::OK, if verbose { report + "ok\n" } else { "ok\n".to_owned() })
    }

    async fn check(&self, check: Check) -> Result<(), Status> {
        match check {
            Check::DataCorruption => {
                let corrupt = self.alarms().await.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt);
                if corrupt { Err(Status::data_loss("alarm activated: CORRUPT")) } else { Ok(()) }
            }
            Check::SerializableRead => self.context.read_local(|_machine| ()).await,
            Check::Disk => match *self.context.node.stalled().borrow() {
                Some(Stalled::Store) => Err(Status::unavailable(crate::status::of_stall(Stalled::Store))),
                Some(Stalled::StateMachine) | None => Ok(()),
            },
            // Stuck commits have no check of their own: probes exclude this one to be independent of a
            // quorum.
            Check::LinearizableRead => match self.stuck_commits() {
                Some(reason) => Err(Status::unavailable(reason)),
                None => self.context.read(false, |_machine| Ok(())).await,
            },
        }
    }
}

/// A check of `/livez` or `/readyz`. Each also has its own page below those paths.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    /// The store finishes its writes.
    Disk,
}

impl Check {
    /// The checks of `/livez`: whether the process should be restarted.
    const LIVENESS: [Self; 2] = [Self::SerializableRead, Self::Disk];
    /// The checks of `/readyz`: whether the node should receive requests.
    const ALL: [Self; 3] = [Self::DataCorruption, Self::SerializableRead, Self::LinearizableRead];

    const fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::Disk => "disk",
        }
    }

    /// Returns the checks for `path`, if it is a probe page.
    fn at(path: &str) -> Option<&'static [Self]> {
        let (checks, rest): (&'static [Self], _) = match path.strip_prefix("/livez") {
            Some(rest) => (&Self::LIVENESS, rest),
            None => (&Self::ALL, path.strip_prefix("/readyz")?),
        };
        if rest.is_empty() {
            return Some(checks);
        }
        let name = rest.strip_prefix('/')?;
        checks.chunks(1).find(|check| check.iter().any(|check| check.name() == name))
    }
}

/// Serves `/metrics`.
pub(crate) async fn render(page: Option<Page>, names: Names) -> Response<Body> {
    // Rendering many series is slow, and this thread also serves clients.
    let rendered = spawn_blocking(move || page.map(|page| page.render_with(&names)).unwrap_or_default());
    text(StatusCode::OK, rendered.await.unwrap_or_default())
}

fn version() -> Response<Body> {
    let version = format!(r#"{{"etcdserver":"{ETCD_API_VERSION}","etcdcluster":"{ETCD_CLUSTER_VERSION}"}}"#);
    ok("application/json", version)
}

/// Returns every value of a query parameter. No supported value needs percent-decoding.
pub(super) fn query_values<'a>(uri: &'a Uri, name: &'a str) -> impl Iterator<Item = &'a str> {
    let parts = uri.query().unwrap_or_default().split('&');
    let parts = parts.map(|part| part.split_once('=').unwrap_or((part, "")));
    parts.filter(move |(found, _)| *found == name).map(|(_, value)| value)
}

/// Builds a plain text response.
pub(crate) fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(text.into())));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(crate) fn ok(content_type: &'static str, content: impl Into<Bytes>) -> Response<Body> {
    with(header::CONTENT_TYPE, content_type, text(StatusCode::OK, content))
}

/// Refuses a method other than GET.
pub(crate) fn only_get() -> Response<Body> {
    with(header::ALLOW, "GET", text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n"))
}

pub(crate) fn with(name: HeaderName, value: &'static str, mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(name, HeaderValue::from_static(value));
    response
}
