//! Starts servers from command lines, and waits for them.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    os::unix::net::UnixDatagram,
    path::Path,
    process::Command,
    time::Duration,
};

use quorate_coord::pb::etcdserverpb::{Member, MemberListRequest, cluster_client::ClusterClient};

use crate::{
    common::{Process, channel, quorate, until, until_some},
    program::output_of,
};

pub(crate) const LIMIT: Duration = Duration::from_secs(90);

/// Returns a command that runs in `dir`. Leading words of the form `NAME=VALUE` are variables.
pub(crate) fn command(mut program: Command, dir: &Path, line: &str) -> Command {
    let mut words = line.split_whitespace().peekable();
    while let Some(variable) = words.next_if(|word| word.starts_with(char::is_uppercase)) {
        program.envs(variable.split_once('='));
    }
    program.current_dir(dir).args(words);
    program
}

pub(crate) fn secret() -> String {
    output_of(command(quorate(), Path::new("."), "secret")).trim_end().to_owned()
}

impl Process {
    /// Starts `quorate` in `dir`, with an empty log in `NAME.log`.
    pub(crate) fn start(dir: &Path, name: &str, line: &str) -> Self {
        Self::start_as(quorate(), dir, name, line)
    }

    pub(crate) fn start_as(program: Command, dir: &Path, name: &str, line: &str) -> Self {
        std::fs::write(dir.join(format!("{name}.log")), "").unwrap();
        Self::spawn(command(program, dir, line), dir, name)
    }
}

/// Receives what a node with `NOTIFY_SOCKET=notify` tells its service manager.
pub(crate) struct Manager(UnixDatagram);

impl Manager {
    pub(crate) fn new(dir: &Path) -> Self {
        let socket = UnixDatagram::bind(dir.join("notify")).unwrap();
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        Self(socket)
    }

    pub(crate) fn next(&self) -> String {
        let mut text = [0; 64];
        let length = self.0.recv(&mut text).unwrap();
        String::from_utf8_lossy(&text[..length]).into_owned()
    }

    /// Skips extensions of the timeout.
    pub(crate) fn next_state(&self) -> String {
        std::iter::repeat_with(|| self.next()).find(|text| !text.starts_with("EXTEND_TIMEOUT")).unwrap()
    }
}

/// Requests a page. Returns the whole response, or nothing if the port is closed.
pub(crate) fn get(port: u16, path: &str) -> String {
    request(port, &format!("GET {path}"), "Host: localhost", "")
}

/// Like [`get`], for any request.
pub(crate) fn request(port: u16, line: &str, headers: &str, body: &str) -> String {
    let (mut response, length) = (String::new(), body.len());
    let request = format!(
        "{line} HTTP/1.1\r\n{headers}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    );
    let _closed = TcpStream::connect(("127.0.0.1", port)).and_then(|mut stream| {
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut response)
    });
    response
}

pub(crate) async fn until_ok(port: u16, path: &str) {
    until(path, LIMIT, async || get(port, path).starts_with("HTTP/1.1 200 ")).await;
}

/// The members that the node at `port` lists; none if it does not answer.
pub(crate) async fn members(port: u16) -> Vec<Member> {
    let list = ClusterClient::new(channel(port)).member_list(MemberListRequest { linearizable: true }).await;
    list.map_or_else(|_| Vec::new(), |list| list.into_inner().members)
}

/// Waits until the node at `port` lists exactly `count` members, all of them started voters.
pub(crate) async fn voters(port: u16, count: usize) -> Vec<Member> {
    let is_started = |member: &Member| !member.is_learner && !member.client_ur_ls.is_empty();
    until_some(&format!("{count} voters"), LIMIT, async || {
        Some(members(port).await).filter(|all| all.len() == count && all.iter().all(is_started))
    })
    .await
}
