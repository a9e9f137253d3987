//! An example that runs as a real process, and is driven through its standard input and output.

use std::{env, fs, path::PathBuf, process::Stdio};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
};

use crate::support::{Site, until, within};

pub(crate) fn example(name: &str) -> PathBuf {
    env::current_exe().unwrap().parent().unwrap().with_file_name("examples").join(name)
}

pub(crate) struct Process {
    pub(crate) child: Child,
    output: Lines<BufReader<ChildStdout>>,
    log: PathBuf,
}

impl Process {
    /// Returns the command for node `node`, which lists the first three addresses as its peers.
    pub(crate) fn command(name: &str, site: &Site, node: usize, secret: &str) -> Command {
        let mut command = Command::new(example(name));
        command
            .env("DATA", site.dir(node))
            .env("ADDRESS", &site.addresses[node])
            .env("PEERS", site.addresses[..3].join(","))
            .env("QUORATE_SECRET", secret);
        command
    }

    pub(crate) fn spawn(mut command: Command, site: &Site, node: usize) -> Self {
        let log = site.dir(node).with_extension("log");
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(fs::File::create(&log).unwrap())
            .kill_on_drop(true)
            .spawn()
            .expect("the example is missing: run `cargo build --examples`");
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, output, log }
    }

    pub(crate) async fn send(&mut self, line: &str) {
        self.child.stdin.as_mut().unwrap().write_all(format!("{line}\n").as_bytes()).await.unwrap();
    }

    pub(crate) async fn receive(&mut self) -> String {
        within(self.output.next_line()).await.unwrap().unwrap_or_else(|| panic!("exited: {}", self.log()))
    }

    pub(crate) async fn ask(&mut self, line: &str) -> String {
        self.send(line).await;
        self.receive().await
    }

    pub(crate) async fn kill(&mut self) {
        self.child.kill().await.unwrap();
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    pub(crate) async fn until_logged(&self, text: &str) {
        until(async || self.log().contains(text)).await;
    }
}
