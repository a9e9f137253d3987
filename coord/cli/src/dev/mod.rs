//! `quorate dev`: runs a local cluster.

mod config;
mod layout;
mod listeners;
mod log;
mod supervisor;

use std::{
    collections::BTreeMap,
    fmt,
    io::{self, Write as _},
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, Instant},
};

use quorate_coord_server::node::{Event, settings::ROOT_PASSWORD_VARIABLE, values};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{mpsc, watch},
    task::JoinSet,
    time::timeout,
};

use super::{
    Failure, Result, client,
    escape::{escape, escape_path},
    failure::Context as _,
};
use layout::Layout;
use listeners::Listeners;
use supervisor::{DesiredState, Notice, Supervisor};

const EXAMPLES: &str = "\
Each node is a separate process, so you can kill one to test failover. A node that
exits is restarted after a second. Ctrl-C stops all nodes. Running again with the
same directory resumes the cluster with its data.

Clients are served on 127.0.0.1, ports 2379, 2389, 2399 and so on, without TLS, and
without authentication until `quorate auth enable`. Each node uses its client port
plus one for peers, which share a secret, plus two for metrics, three for SQS, four
for Redis and, with --dns, five for DNS. The last three stay off if their port is in
use. The web console is at /ui on the client port.

Node N logs to DIR/node-N/log (rotated to log.1; 8 MiB each). DIR/node-N/node.toml
is a configuration for `quorate serve`, without the SQS, Redis and DNS listeners.

Examples:
  quorate dev                              three nodes, data in ./quorate-data
  quorate dev --nodes 5 --data ./five --base-port 12379
  quorate dev --no-restart                 killed nodes stay down
  RUST_LOG=debug quorate dev --verbose     stream the nodes' debug logs";

/// `quorate dev`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Number of nodes [default: 3, or the number in an existing directory]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=15))]
    nodes: Option<u32>,
    /// Data directory of the cluster
    #[arg(long, value_name = "DIR", default_value = "./quorate-data", value_parser = crate::values::path())]
    data: PathBuf,
    /// Client port of node 1; each further node adds 10 [default: 2379, or the port last used]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    base_port: Option<u16>,
    /// Serve service discovery over DNS
    #[arg(long)]
    dns: bool,
    /// Do not restart nodes that exit
    #[arg(long)]
    no_restart: bool,
    /// Enable each node's flight recorder, in DIR/node-N/flight (see `quorate serve --help`)
    #[arg(long)]
    record: bool,
    /// Maximum size of each recording [default: as for `quorate serve`]
    #[arg(long, value_name = "BYTES", requires = "record", value_parser = values::record_bytes)]
    record_bytes: Option<u64>,
    /// Record only the length of client data, not its contents
    #[arg(long, requires = "record")]
    record_redact: bool,
    /// Print the nodes' logs
    #[arg(long, short)]
    verbose: bool,
}

/// How long to wait for all nodes and a leader before printing the table anyway.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// Capacity of the notification channel. When it is full, the nodes' pipes are not read.
const NOTICE_CAPACITY: usize = 256;

/// Runs the cluster until it is interrupted.
pub(crate) async fn run(args: Args) -> Result {
    let on = |kind| signal(kind).context("can't handle signals");
    let mut interrupt = on(SignalKind::interrupt())?;
    let mut terminate = on(SignalKind::terminate())?;
    let program = std::env::current_exe().context("can't find the path of this executable")?;
    crate::variables::check_development_cluster()?;
    super::admin::etcd::refuse_data_dir(&args.data)?;
    let layout = Layout::open(&args.data, args.nodes, args.base_port)?;

    let (notices, receive) = mpsc::channel(NOTICE_CAPACITY);
    let (set_desired, desired) = watch::channel(DesiredState::Run);
    let mut supervisors = JoinSet::new();
    let record_flags = [
        args.record_bytes.map(|bytes| format!("--record-bytes={bytes}")),
        args.record_redact.then(|| "--record-redact".to_owned()),
    ];
    let supervisor = Supervisor {
        program,
        restart: !args.no_restart,
        record: args.record.then(|| record_flags.into_iter().flatten().collect()),
        dns: args.dns,
        verbose: args.verbose,
        notices,
        desired,
    };
    for plan in &layout.nodes {
        supervisors.spawn(supervisor.clone().supervise(plan.clone()));
    }
    drop(supervisor);

    let mut cluster = Cluster {
        layout,
        notices: receive,
        nodes: BTreeMap::new(),
        ids: BTreeMap::new(),
        cluster: None,
        lead: None,
        since: Instant::now(),
    };
    let result = tokio::select! {
        result = cluster.watch() => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };
    if result.is_ok() {
        cluster.print_event(format_args!("stopping the nodes (interrupt again to kill them)"));
    }
    set_desired.send_replace(DesiredState::Stop);
    let all_ended = async { while supervisors.join_next().await.is_some() {} };
    let mut killing = false;
    tokio::pin!(all_ended);
    loop {
        tokio::select! {
            () = &mut all_ended => break,
            () = cluster.drain() => {}
            _ = interrupt.recv(), if !killing => killing = true,
            _ = terminate.recv(), if !killing => killing = true,
        }
        if killing {
            set_desired.send_replace(DesiredState::Kill);
        }
    }
    // The last node may have sent a notification just before it exited.
    while let Ok((node, notice)) = cluster.notices.try_recv() {
        cluster.handle_while_stopping(node, notice);
    }
    if result.is_ok() {
        cluster.print_event(format_args!(
            "stopped; run `quorate dev` again to resume with the data in {}",
            cluster.layout.dir.display()
        ));
    }
    result
}

/// The observed state of the running cluster.
struct Cluster {
    layout: Layout,
    notices: mpsc::Receiver<(u64, Notice)>,
    /// The nodes whose process is running.
    nodes: BTreeMap<u64, Running>,
    /// The id that each node has last reported, and their cluster's.
    ids: BTreeMap<u64, u64>,
    cluster: Option<u64>,
    /// The newest term with a leader, and that leader's id.
    lead: Option<(u64, u64)>,
    since: Instant,
}

struct Running {
    pid: u32,
    ready: bool,
    listeners: Listeners,
}

impl Cluster {
    /// Prints notifications until all supervisors have finished.
    async fn watch(&mut self) -> Result {
        // If the start times out, print the table with the current state.
        if let Ok(failed) = timeout(START_TIMEOUT, self.start()).await {
            failed?;
        }
        self.show_table();
        while let Some((node, notice)) = self.notices.recv().await {
            self.handle(node, notice);
        }
        Err(Failure::new("all nodes have exited"))
    }

    /// Waits until all nodes serve clients and a leader is known.
    async fn start(&mut self) -> Result {
        let total = self.layout.nodes.len();
        while self.lead.is_none() || self.nodes.values().filter(|node| node.ready).count() < total {
            let Some((node, notice)) = self.notices.recv().await else {
                return Err(Failure::new("all nodes have exited"));
            };
            match notice {
                Notice::Event(Event::Ready) => {
                    if let Some(running) = self.nodes.get_mut(&node) {
                        running.ready = true;
                    }
                }
                Notice::Event(Event::Leader { term, leader }) => {
                    self.leads(term, leader);
                }
                // An exit during start-up has a permanent cause, such as a port, the store or a certificate.
                Notice::Exited { how, .. } => {
                    let log = self.layout.dir.join(format!("node-{node}/log"));
                    let why =
                        if how.last_line().is_empty() { how.to_string() } else { how.last_line().to_owned() };
                    return Err(Failure::new(format!(
                        "node {node} did not start: {why} (its log: {})",
                        log.display()
                    )));
                }
                Notice::Failed(why) => {
                    return Err(Failure::new(format!("node {node} can't be started: {why}")));
                }
                notice @ (Notice::Started { .. } | Notice::Line(_) | Notice::Event(Event::Member { .. })) => {
                    self.handle(node, notice);
                }
            }
        }
        Ok(())
    }

    /// Records and prints a notification.
    fn handle(&mut self, node: u64, notice: Notice) {
        match notice {
            Notice::Started { pid, listeners } => {
                self.nodes.insert(node, Running { pid, ready: false, listeners });
            }
            Notice::Event(Event::Ready) => {
                if let Some(running) = self.nodes.get_mut(&node) {
                    running.ready = true;
                    let pid = running.pid;
                    self.print_event(format_args!("node {node} is back (pid {pid})"));
                }
            }
            Notice::Event(Event::Leader { term, leader }) => {
                if let Some((term, leader)) = self.leads(term, leader) {
                    let leader =
                        self.ids.iter().find(|(_, id)| **id == leader).map_or(leader, |(node, _)| *node);
                    self.print_event(format_args!("node {leader} leads (term {term})"));
                }
            }
            Notice::Event(Event::Member { cluster, id }) => {
                self.cluster = Some(cluster);
                if self.ids.insert(node, id).is_some_and(|before| before != id) {
                    self.print_event(format_args!(
                        "node {node} has replaced itself, and now has the id {id}"
                    ));
                }
            }
            Notice::Line(line) => self.print_event(format_args!("node {node} | {line}")),
            Notice::Exited { pid, how, again } => {
                self.nodes.remove(&node);
                let next = match again {
                    Some(pause) => format!("; restarting in {} s", pause.as_secs()),
                    None if how.success() => String::new(),
                    None => "; it stays down".to_owned(),
                };
                self.print_event(format_args!("node {node} (pid {pid}) {how}{next}"));
            }
            Notice::Failed(why) => {
                self.nodes.remove(&node);
                self.print_event(format_args!("node {node} can't be started: {why}"));
            }
        }
    }

    /// Handles one notification during shutdown.
    async fn drain(&mut self) {
        match self.notices.recv().await {
            Some((node, notice)) => self.handle_while_stopping(node, notice),
            None => std::future::pending().await,
        }
    }

    /// Prints only log lines and abnormal exits, for use during shutdown.
    fn handle_while_stopping(&mut self, node: u64, notice: Notice) {
        match notice {
            Notice::Exited { pid, how, .. } if !how.success() => {
                self.print_event(format_args!("node {node} (pid {pid}) {how}"));
            }
            notice @ Notice::Line(_) => self.handle(node, notice),
            Notice::Exited { .. } | Notice::Started { .. } | Notice::Event(_) | Notice::Failed(_) => {}
        }
    }

    /// Records a node's view of the leader. Returns the term and leader if the term is new.
    fn leads(&mut self, term: u64, leader: Option<u64>) -> Option<(u64, u64)> {
        let new = (term, leader?);
        if self.lead.is_some_and(|(newest, _)| newest >= term) {
            return None;
        }
        self.lead = Some(new);
        self.lead
    }

    fn show_table(&self) {
        let mut rows = vec![["ID", "PID", "ROLE", "CLIENT", "METRICS", "DATA"].map(str::to_owned)];
        for plan in &self.layout.nodes {
            let (running, id) = (self.nodes.get(&plan.number), self.ids.get(&plan.number));
            let role = match (running, self.lead) {
                (None | Some(Running { ready: false, .. }), _) => "not serving yet",
                (Some(_), None) => "no leader yet",
                (Some(_), Some((_, leader))) if Some(&leader) == id => "leader",
                (Some(_), Some(_)) => "follower",
            };
            rows.push([
                id.map_or_else(|| "-".to_owned(), u64::to_string),
                running.map_or_else(|| "-".to_owned(), |running| running.pid.to_string()),
                role.to_owned(),
                format!("http://{}", plan.addresses.client),
                format!("http://{}/metrics", plan.addresses.metrics),
                plan.dir.display().to_string(),
            ]);
        }
        let urls: Vec<String> =
            self.layout.nodes.iter().map(|plan| plan.addresses.client.to_string()).collect();
        let program = std::env::args().next().unwrap_or_else(|| "quorate".to_owned());
        let (what, urls) =
            (if self.layout.fresh { "a new cluster" } else { "the existing cluster" }, urls.join(","));
        let login = if std::env::var_os(ROOT_PASSWORD_VARIABLE).is_some() { " --user root" } else { "" };
        self.out(format_args!(
            "quorate dev: {what}{}\n\n{}\n{}\n\
             Try:  {program} put greeting hello --endpoints {urls}{login}\n      \
             ETCDCTL_API=3 etcdctl --endpoints {urls}{login} get greeting\n\
             Ctrl-C stops the nodes. Their logs: {}\n",
            self.cluster.map(|id| format!(", id {id:016x}")).unwrap_or_default(),
            client::table(&rows),
            self.listener_table(),
            escape_path(&self.layout.dir.join("node-N/log")),
        ));
    }

    fn listener_table(&self) -> String {
        let mut rows = vec![["NODE", "CONSOLE", "QUEUES (SQS)", "STREAMS (REDIS)", "DNS"].map(str::to_owned)];
        let url = |scheme, address: Option<SocketAddr>| {
            address.map_or_else(|| "off".to_owned(), |address| format!("{scheme}{address}"))
        };
        for plan in &self.layout.nodes {
            let Listeners { sqs, resp, dns } =
                self.nodes.get(&plan.number).map(|running| running.listeners).unwrap_or_default();
            let (node, console) =
                (format!("node-{}", plan.number), format!("http://{}/ui", plan.addresses.client));
            rows.push([node, console, url("http://", sqs), url("redis://", resp), url("", dns)]);
        }
        client::table(&rows)
    }

    /// Prints a line, prefixed with the time since the start.
    fn print_event(&self, line: fmt::Arguments<'_>) {
        let line = escape(line.to_string());
        self.out(format_args!("[{:8.1} s] {line}", self.since.elapsed().as_secs_f64()));
    }

    fn out(&self, text: fmt::Arguments<'_>) {
        // A closed stdout must not stop the cluster.
        let mut out = io::stdout().lock();
        let _nobody = writeln!(out, "{text}").and_then(|()| out.flush());
    }
}
