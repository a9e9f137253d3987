//! A watchdog process that stops the child of a command such as `lock` if that command is killed by SIGKILL.
//! It reads a pipe from its parent, which the kernel closes however the parent exits.

use std::{
    io::{self, Read as _, Write as _},
    process::{Child, Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use clap::Parser as _;
use rustix::process::Signal;

use super::child::Target;

/// One-byte messages from the parent. End of file without `DONE` means that the parent was killed.
const STOPPING: u8 = b's';
const DONE: u8 = b'd';

/// Poll interval for the command's exit. The watchdog is not its parent and so can't wait for it.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The watchdog's first argument. It is internal, so it is not part of the main command line.
const GUARD: &str = "guard-of-a-command";

/// The watchdog's arguments.
#[derive(Debug, clap::Parser)]
pub(crate) struct GuardCommand {
    pid: u32,
    /// The command has its own process group, which is stopped with it.
    #[arg(long)]
    group: bool,
    #[arg(long)]
    grace_ms: u64,
}

impl GuardCommand {
    /// Parses the arguments if this process was started as the watchdog.
    pub(crate) fn if_invoked() -> Option<Self> {
        let mut args = std::env::args_os().skip(1).peekable();
        args.peek().is_some_and(|first| first == GUARD).then(|| Self::parse_from(args))
    }

    /// Waits for the parent to exit, and stops the command if the parent was killed.
    pub(crate) fn run(self) {
        let Some(target) = Target::new(self.pid, self.group) else { return };
        let mut stopping = false;
        for said in io::stdin().lock().bytes() {
            match said {
                Ok(DONE) => return,
                Ok(STOPPING) => stopping = true,
                Ok(_) => {}
                Err(_) => break,
            }
        }
        eprintln!("quorate was killed: stopping the command that it ran");
        if !stopping {
            // The lease outlasts the grace period: had it not been renewed recently, the parent would have
            // sent `STOPPING`.
            let until = Instant::now() + Duration::from_millis(self.grace_ms);
            target.send(Signal::TERM);
            while target.is_there() && Instant::now() < until {
                sleep(POLL_INTERVAL);
            }
        }
        target.send(Signal::KILL);
    }
}

/// The parent's end of the pipe. Dropping it dismisses the watchdog.
pub(super) struct Guard(Child);

impl Guard {
    /// Starts a watchdog that stops `target` if this process is killed. Warns if that fails.
    pub(super) fn over(target: Option<Target>, grace: Duration) -> Option<Self> {
        let warn = |error| eprintln!("warning: the command will keep running if quorate is killed: {error}");
        Self::spawn(target?, grace).map_err(warn).ok()
    }

    fn spawn(target: Target, grace: Duration) -> io::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(GUARD).arg(target.pid().to_string()).arg("--grace-ms").arg(grace.as_millis().to_string());
        if target.group() {
            command.arg("--group");
        }
        // Its own process group shields it from terminal and group signals. Running in `/` keeps no mount
        // busy.
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        command.current_dir("/").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().map(Self)
    }

    /// Tells the watchdog that the command's grace period has started.
    pub(super) fn stopping(&mut self) {
        self.send(STOPPING);
    }

    fn send(&mut self, what: u8) {
        // The watchdog may have been killed.
        let _gone = self.0.stdin.as_mut().map(|pipe| pipe.write_all(&[what]));
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.send(DONE);
        let _gone = self.0.wait();
    }
}
