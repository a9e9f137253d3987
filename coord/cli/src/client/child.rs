//! Exit codes and signal handling for child commands.

use std::{ffi::OsStr, io, os::unix::process::ExitStatusExt as _, process::ExitStatus, time::Duration};

use rustix::process::{
    Pid, Signal, kill_process, kill_process_group, test_kill_process, test_kill_process_group,
};
use tokio::{
    process::{Child, Command},
    signal::unix::{self, SignalKind},
};

use super::guard::Guard;
use crate::{Failure, Result, failure::Context as _};

/// Passes on the child's exit code, or 128 plus the signal number, as shells do.
pub(super) fn ended(status: ExitStatus) -> Result {
    let code = status.code().or_else(|| Some(128 + status.signal()?)).unwrap_or(1);
    if code == 0 { Ok(()) } else { Err(Failure::silent(u8::try_from(code).unwrap_or(1))) }
}

/// The failure for a command that can't be started, with the shell's exit code (126 or 127).
pub(super) fn not_run(program: &OsStr, error: &io::Error) -> Failure {
    let code = if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 };
    Failure::new(format!("can't run {}: {error}", program.display())).with_code(code)
}

/// The recipient of signals: a process group, or a single process if it shares the terminal.
#[derive(Debug, Clone, Copy)]
pub(super) struct Target {
    pid: Pid,
    group: bool,
}

impl Target {
    /// Targets `pid`, or its process group if `group` is set. Returns `None` for an invalid pid.
    pub(super) fn new(pid: u32, group: bool) -> Option<Self> {
        Some(Self { pid: Pid::from_raw(i32::try_from(pid).ok()?)?, group })
    }

    /// Returns the process id.
    pub(super) fn pid(self) -> i32 {
        self.pid.as_raw_pid()
    }

    /// Returns whether the target is a process group.
    pub(super) const fn group(self) -> bool {
        self.group
    }

    /// Returns whether any process of the target is still running.
    pub(super) fn is_there(self) -> bool {
        if self.group { test_kill_process_group(self.pid) } else { test_kill_process(self.pid) }.is_ok()
    }

    /// Sends a signal. The target may already have exited.
    pub(super) fn send(self, signal: Signal) {
        let _ended =
            if self.group { kill_process_group(self.pid, signal) } else { kill_process(self.pid, signal) };
    }
}

/// A running command that does not outlive this process.
pub(super) struct Supervised {
    pub(super) process: Child,
    target: Option<Target>,
    guard: Option<Guard>,
}

impl Supervised {
    /// Starts the command. With `group`, it gets its own process group, and signals go to all of it.
    pub(super) fn spawn(command: &mut Command, group: bool, grace: Duration) -> Result<Self> {
        if group {
            command.process_group(0);
        }
        let process = command.kill_on_drop(true).spawn();
        let process = process.map_err(|error| not_run(command.as_std().get_program(), &error))?;
        let target = process.id().and_then(|pid| Target::new(pid, group));
        Ok(Self { process, target, guard: Guard::over(target, grace) })
    }

    pub(super) fn send(&self, signal: Signal) {
        self.target.inspect(|target| target.send(signal));
    }

    /// Sends SIGTERM, and tells the guard that the grace period has begun.
    pub(super) fn terminate(&mut self) {
        self.guard.iter_mut().for_each(Guard::stopping);
        self.send(Signal::TERM);
    }

    pub(super) async fn wait(&mut self) -> Result<ExitStatus> {
        self.process.wait().await.context("can't wait for the command")
    }
}

/// The termination signals: SIGINT, SIGTERM and, unless `nohup` has turned it off, SIGHUP.
pub(super) struct Signals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
    hangup: Option<unix::Signal>,
}

impl Signals {
    /// Installs the handlers. From now on these signals do not end this process.
    pub(super) fn take() -> Result<Self> {
        let take = |kind| unix::signal(kind).context("can't handle signals");
        Ok(Self {
            hangup: (!is_hangup_ignored()).then(|| take(SignalKind::hangup())).transpose()?,
            interrupt: take(SignalKind::interrupt())?,
            terminate: take(SignalKind::terminate())?,
        })
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
            Some(()) = async { self.hangup.as_mut()?.recv().await } => Signal::HUP,
        }
    }
}

/// Asking the kernel needs `unsafe`. A child inherits an ignored signal, so it survives one that it sends itself.
fn is_hangup_ignored() -> bool {
    let mut shell = std::process::Command::new("/bin/sh");
    shell.args(["-c", "kill -HUP $$"]).env_clear().output().is_ok_and(|output| output.status.success())
}

/// The failure for termination by `signal`, with the shell's exit code.
pub(super) fn by(signal: Signal) -> Failure {
    Failure::silent(u8::try_from(128 + signal.as_raw()).unwrap_or(1))
}
