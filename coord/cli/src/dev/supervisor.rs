//! Supervises one node: runs its process, writes its log, and restarts it when it exits.

use std::{
    fmt, io,
    os::unix::process::ExitStatusExt as _,
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::{Duration, Instant},
};

use quorate_coord_server::node::{
    Event,
    settings::{SECRET_VARIABLE, Setting},
};
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader},
    process::{Child, Command},
    sync::{mpsc, watch},
    time::{sleep, timeout},
};

use super::{layout::DevNode, listeners::Listeners, log::Log};

/// The initial restart delay. It doubles each time the node exits soon after starting.
pub(crate) const RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(10);

/// A node that has run this long is stable, which resets the restart delay.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// How long a node may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(6);

/// Longer log lines are split.
const MAX_LINE: u64 = 64 << 10;

/// The desired state of all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DesiredState {
    /// Run.
    Run,
    /// Stop gracefully.
    Stop,
    /// Kill the process.
    Kill,
}

/// A notification from a supervisor about its node.
#[derive(Debug)]
pub(crate) enum Notice {
    /// The process started.
    Started {
        /// The process id.
        pid: u32,
        /// Its optional listeners.
        listeners: Listeners,
    },
    /// The node reported an event.
    Event(Event),
    /// The node logged a line (only with `--verbose`), its log file can't be written, or a listener is off.
    Line(String),
    /// The process exited.
    Exited {
        /// The process id.
        pid: u32,
        /// How it exited.
        how: Exited,
        /// The delay before the restart, if there is one.
        again: Option<Duration>,
    },
    /// The process can't be started, or its log file can't be opened.
    Failed(String),
}

/// How a process exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Exited {
    status: ExitStatus,
    last_line: String,
}

/// Supervises a node process.
#[derive(Debug, Clone)]
pub(crate) struct Supervisor {
    /// The path of this executable.
    pub(crate) program: PathBuf,
    /// Whether to restart a node that exits.
    pub(crate) restart: bool,
    /// The flight recorder flags, if recording is enabled.
    pub(crate) record: Option<Vec<String>>,
    /// Whether to serve DNS.
    pub(crate) dns: bool,
    /// Whether to forward every log line.
    pub(crate) verbose: bool,
    /// Receives notifications, each with its node id.
    pub(crate) notices: mpsc::Sender<(u64, Notice)>,
    /// The desired state.
    pub(crate) desired: watch::Receiver<DesiredState>,
}

impl Supervisor {
    /// Runs the node until it is ordered to stop, or until it exits with restarts disabled.
    pub(crate) async fn supervise(mut self, plan: DevNode) {
        let mut pause = RESTART_DELAY;
        while *self.desired.borrow_and_update() == DesiredState::Run {
            let started = Instant::now();
            let (pid, how) = match self.run(&plan).await {
                Ok(ended) => ended,
                Err(error) => return self.notify(&plan, Notice::Failed(error.to_string())).await,
            };
            pause = if started.elapsed() < STABLE_AFTER { pause } else { RESTART_DELAY };
            let again = (self.restart && *self.desired.borrow() == DesiredState::Run).then_some(pause);
            self.notify(&plan, Notice::Exited { pid, how, again }).await;
            let Some(wait) = again else { return };
            tokio::select! {
                () = sleep(wait) => {}
                _ = self.desired.wait_for(|desired| *desired != DesiredState::Run) => {}
            }
            pause = (pause * 2).min(MAX_RESTART_DELAY);
        }
    }

    /// Runs the process once.
    async fn run(&mut self, plan: &DevNode) -> io::Result<(u32, Exited)> {
        let log = Log::open(&plan.dir)?;
        let (listeners, notices) = Listeners::choose(plan.addresses.client, self.dns);
        for notice in notices {
            self.notify(plan, Notice::Line(notice)).await;
        }
        let mut command = Command::new(&self.program);
        command.args(["serve", "--supervised", "--config"]).arg(plan.config()).args(listeners.flags());
        // They would override the file with one value for all nodes. A root password is meant to be that.
        let overriding = Setting::ALL.iter().filter(|setting| setting.field != "root_password_file");
        for variable in overriding.map(Setting::variable).chain([SECRET_VARIABLE.to_owned()]) {
            command.env_remove(variable);
        }
        if let Some(how) = &self.record {
            command.arg("--record").arg(plan.dir.join("flight")).args(how);
        }
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Only the supervisor gets the terminal's Ctrl-C. It then stops the nodes.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let pid = child.id().unwrap_or_default();
        self.notify(plan, Notice::Started { pid, listeners }).await;
        let events = child.stdout.take().map(|out| tokio::spawn(self.clone().events(plan.clone(), out)));
        let lines = child.stderr.take().map(|err| tokio::spawn(self.clone().lines(plan.clone(), err, log)));
        let status = self.wait(&mut child).await?;
        // Both tasks end when the process exits and its pipes close.
        if let Some(events) = events {
            let _ended = events.await;
        }
        let last_line = match lines {
            Some(lines) => lines.await.unwrap_or_default(),
            None => String::new(),
        };
        Ok((pid, Exited { status, last_line }))
    }

    /// Waits for the process to exit, stopping or killing it when ordered to.
    async fn wait(&mut self, child: &mut Child) -> io::Result<ExitStatus> {
        // Take stdin first: `Child::wait` would close it, which tells the node to stop.
        let stdin = child.stdin.take();
        tokio::select! {
            status = child.wait() => return status,
            _ = self.desired.wait_for(|desired| *desired != DesiredState::Run) => {}
        }
        if *self.desired.borrow() == DesiredState::Stop {
            drop(stdin);
            tokio::select! {
                status = timeout(STOP_TIMEOUT, child.wait()) => if let Ok(status) = status { return status },
                _ = self.desired.wait_for(|desired| *desired == DesiredState::Kill) => {}
            }
        }
        child.start_kill()?;
        child.wait().await
    }

    async fn events(self, plan: DevNode, out: impl AsyncRead + Unpin) {
        let mut out = BufReader::new(out);
        let mut line = Vec::new();
        while next_line(&mut out, &mut line).await {
            if let Ok(event) = String::from_utf8_lossy(&line).trim_end().parse() {
                self.notify(&plan, Notice::Event(event)).await;
            }
        }
    }

    /// Copies stderr to the log file, and returns the last line.
    async fn lines(self, plan: DevNode, err: impl AsyncRead + Unpin, mut log: Log) -> String {
        let mut err = BufReader::new(err);
        let (mut line, mut last, mut failed) = (Vec::new(), String::new(), false);
        while next_line(&mut err, &mut line).await {
            if let Err(error) = log.line(&line)
                && !std::mem::replace(&mut failed, true)
            {
                let what = format!("its log in {} can't be written: {error}", plan.dir.display());
                self.notify(&plan, Notice::Line(what)).await;
            }
            let text = String::from_utf8_lossy(&line);
            let text = text.trim_end();
            if self.verbose {
                self.notify(&plan, Notice::Line(text.to_owned())).await;
            }
            if !text.is_empty() {
                text.trim_start_matches("error: ").clone_into(&mut last);
            }
        }
        last
    }

    async fn notify(&self, plan: &DevNode, notice: Notice) {
        // The receiver is dropped only at shutdown.
        let _over = self.notices.send((plan.number, notice)).await;
    }
}

/// Reads the next line with its newline, up to [`MAX_LINE`] bytes. Returns `false` at the end of the input.
async fn next_line(input: &mut (impl AsyncBufRead + Unpin), line: &mut Vec<u8>) -> bool {
    line.clear();
    matches!(input.take(MAX_LINE).read_until(b'\n', line).await, Ok(1..))
}

impl Exited {
    /// Returns whether the process exited successfully.
    pub(crate) fn success(&self) -> bool {
        self.status.success()
    }

    /// Returns the last line that the process logged.
    pub(crate) fn last_line(&self) -> &str {
        &self.last_line
    }
}

impl fmt::Display for Exited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.status.signal(), self.status.code()) {
            (Some(signal), _) => {
                let name = match signal {
                    1 => "SIGHUP",
                    2 => "SIGINT",
                    3 => "SIGQUIT",
                    6 => "SIGABRT",
                    9 => "SIGKILL",
                    11 => "SIGSEGV",
                    15 => "SIGTERM",
                    _ => return write!(f, "was killed by signal {signal}"),
                };
                write!(f, "was killed by {name} (signal {signal})")
            }
            (None, Some(0)) => f.write_str("stopped (code 0)"),
            (None, Some(code)) => write!(f, "failed (code {code}): {}", self.last_line),
            (None, None) => f.write_str("exited"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exits_are_shown_with_their_code_or_signal() {
        let ended =
            |raw| Exited { status: ExitStatus::from_raw(raw), last_line: "no space".into() }.to_string();
        assert_eq!(ended(9), "was killed by SIGKILL (signal 9)");
        assert_eq!(ended(10), "was killed by signal 10");
        assert_eq!(ended(0), "stopped (code 0)");
        assert_eq!(ended(1 << 8), "failed (code 1): no space");
    }

    #[tokio::test]
    async fn long_lines_are_split() {
        let long = [vec![b'x'; 65_537], b"\nlast".to_vec()].concat();
        let mut input = BufReader::new(&long[..]);
        let mut line = Vec::new();
        let mut lengths = Vec::new();
        while next_line(&mut input, &mut line).await {
            lengths.push(line.len());
        }
        assert_eq!(lengths, [65_536, 2, 4]);
    }
}
