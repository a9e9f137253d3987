//! A child process that is killed when the test ends.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command},
    time::Duration,
};

use super::{signal, until};

const LIMIT: Duration = Duration::from_secs(90);

/// A command that can be started repeatedly. Its output goes to files.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) command: Command,
    /// The file of its stderr. That of its stdout has the extension `out`.
    log: PathBuf,
    child: Option<Child>,
}

impl Process {
    /// Starts the command, and appends its stderr to `NAME.log` in `dir`.
    pub(crate) fn spawn(command: Command, dir: &Path, name: &str) -> Self {
        let mut process = Self { command, log: dir.join(format!("{name}.log")), child: None };
        process.run();
        process
    }

    /// Starts it again, with an empty log.
    pub(crate) fn restart(&mut self) {
        fs::write(&self.log, "").unwrap();
        self.run();
    }

    fn run(&mut self) {
        assert!(self.child.is_none(), "it is running");
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        let output = File::create(self.log.with_extension("out")).unwrap();
        self.child = Some(self.command.stdout(output).stderr(log).spawn().unwrap());
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    pub(crate) fn runs(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().unwrap().is_none())
    }

    /// Sends a signal, named as in `kill -KILL`.
    pub(crate) fn signal(&self, name: &str) {
        signal(self.pid(), name);
    }

    /// Blocks until it exits. Returns the exit code, or `None` if a signal ended it.
    pub(crate) fn wait(&mut self) -> Option<i32> {
        // `Child::wait` would close the stdin of a supervised node, and so stop it.
        let mut child = self.child.take().unwrap();
        let _stdin = child.stdin.take();
        child.wait().unwrap().code()
    }

    pub(crate) async fn exit_code(&mut self) -> Option<i32> {
        until("the process exits", LIMIT, async || !self.runs()).await;
        self.wait()
    }

    pub(crate) fn kill(&mut self) {
        assert!(self.runs(), "it had exited by itself");
        self.signal("KILL");
        assert_eq!(self.wait(), None, "it had exited by itself");
    }

    pub(crate) async fn stop(&mut self) {
        self.signal("TERM");
        assert_eq!(self.exit_code().await, Some(0));
    }

    pub(crate) fn output(&self) -> String {
        fs::read_to_string(self.log.with_extension("out")).unwrap()
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    pub(crate) async fn logged(&self, text: &str) {
        until(text, LIMIT, async || {
            let log = self.log();
            assert!(log.contains(text) || !log.lines().any(|line| line.starts_with("error: ")), "it exited");
            log.contains(text)
        })
        .await;
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _exited = child.kill();
            let _status = child.wait();
        }
        if std::thread::panicking() {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            let end: Vec<&str> = log.lines().skip(log.lines().count().saturating_sub(25)).collect();
            eprintln!("--- the end of {}:\n{}", self.log.display(), end.join("\n"));
        }
    }
}
