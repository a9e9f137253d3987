//! Without authentication, a node serves only clients on its own machine, in every protocol.

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    path::Path,
    process::Command,
};

use quorate_coord::client::{Client, Options, Tls, Watch};

use crate::{
    common::{Process, quorate, quorate_with, skipped, until},
    etcd_flags::certificates,
    program::{ENABLE_AUTH, ok, output_of},
    server::{LIMIT, command, until_ok},
};

const LOCAL: &str = "127.0.0.1";

/// An address of the test's own network namespace that is not loopback.
const REMOTE: &str = "192.0.2.1";

/// Set in the process that runs in that namespace.
const INSIDE: &str = "PROTECTED_MODE_TEST";

const SERVE: &str = "serve --data d --listen-client :2379 --listen-sqs :9324 --listen-resp :6379 \
    --listen-metrics-urls http://:2381";

const REFUSAL: &str = "serves only clients on its own machine";

/// Returns whether this process is in a network namespace of its own. If not, runs the current test again in one.
fn is_isolated() -> bool {
    if env::var_os(INSIDE).is_some() {
        return true;
    }
    let unshare = || {
        let mut unshare = Command::new("unshare");
        let setup = format!("ip link set lo up && ip address add {REMOTE} dev lo && exec \"$@\"");
        unshare.args(["--map-root-user", "--net", "sh", "-c", &setup, "sh"]);
        unshare
    };
    if !unshare().arg("true").output().is_ok_and(|output| output.status.success()) {
        skipped("it needs network namespaces, `unshare` and `ip`");
        return false;
    }

    let test = std::thread::current();
    let arguments = ["--exact", test.name().unwrap()];
    let output = output_of(unshare().arg(env::current_exe().unwrap()).args(arguments).env(INSIDE, "1"));
    assert!(output.contains("1 passed"), "{output}");
    false
}

fn http(host: &str, port: u16, line: &str, header: &str, body: &str) -> String {
    let mut stream = TcpStream::connect((host, port)).unwrap();
    let head = format!("{line} HTTP/1.1\r\nHost: {host}\r\n{header}Connection: close");
    write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Returns all that a command prints.
fn cli(host: &str, line: &str) -> String {
    let output =
        command(quorate(), Path::new("."), &format!("{line} --endpoints {host}:2379")).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn redis(host: &str, line: &str) -> String {
    let mut stream = TcpStream::connect((host, 6379)).unwrap();
    write!(stream, "{line}\r\n").unwrap();
    BufReader::new(stream).lines().next().unwrap().unwrap()
}

/// Checks that a read and a write of each protocol are all served, or all refused.
fn check_protocols(host: &str, is_served: bool) {
    let sqs = |action: &str, body| {
        http(host, 9324, "POST /", &format!("X-Amz-Target: AmazonSQS.{action}\r\n"), body)
    };
    for (answer, success) in [
        (cli(host, "put a b"), "OK"),
        (cli(host, "get a"), "a\nb"),
        (cli(host, "queue create jobs"), "OK"),
        (sqs("SendMessage", r#"{"QueueUrl":"jobs","MessageBody":"x"}"#), " 200 "),
        (sqs("ListQueues", "{}"), "jobs"),
        (redis(host, "XADD events * a b"), "$"),
        (redis(host, "XLEN events"), ":"),
        (http(host, 2379, "GET /ui/api/status", "", ""), " 200 "),
        (http(host, 2379, "GET /discovery/prometheus", "", ""), " 200 "),
    ] {
        assert!(answer.contains(if is_served { success } else { REFUSAL }), "{host}: {answer}");
    }
    for port in [2379, 2381] {
        assert!(http(host, port, "GET /readyz", "", "").starts_with("HTTP/1.1 200 "));
        assert!(http(host, port, "GET /metrics", "", "").contains("quorate_build_info"));
    }
}

/// Checks that a remote client can use no method of the API.
fn check_every_method() {
    let routes =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/server/src/http/gateway/routes.rs"))
            .unwrap();
    let paths =
        Vec::from_iter(routes.lines().filter_map(|line| line.strip_prefix("    (\"")?.split('"').next()));
    assert!(paths.len() > 50, "{paths:?}");

    // The gateway ignores the fields that a method lacks.
    let body = r#"{"key":"YQ==","name":"YQ==","ID":1,"TTL":9,"revision":1,"peerURLs":["quic://a:1"],
        "leader":{"name":"YQ==","key":"YQ==","rev":1},"create_request":{"key":"YQ=="}}"#;
    for path in paths {
        let mut stream = TcpStream::connect((REMOTE, 2379)).unwrap();
        write!(stream, "POST /v3{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        // A watch stays open after its first line.
        let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
        let answer = lines.find(|line| line.starts_with('{')).unwrap();
        let expected = if path == "/auth/authenticate" { "authentication is not enabled" } else { REFUSAL };
        assert!(answer.contains(expected), "{path}: {answer}");
    }
}

fn shows_names(host: &str) -> [bool; 2] {
    [2379, 2381].map(|port| http(host, port, "GET /metrics", "", "").contains("jobs"))
}

#[tokio::test]
async fn other_machines_need_a_login_or_an_explicit_setting() {
    if !is_isolated() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut node = Process::start(dir.path(), "node", SERVE);
    until_ok(2379, "/readyz").await;
    check_protocols(LOCAL, true);
    check_protocols(REMOTE, false);
    check_every_method();
    until("the queue is sampled", LIMIT, async || shows_names(LOCAL) == [true; 2]).await;
    assert_eq!(shows_names(REMOTE), [false; 2]);

    for line in ENABLE_AUTH {
        ok(quorate_with("p\n", &Vec::from_iter(line.split(' ').chain(["--endpoints=127.0.0.1:2379"]))));
    }
    assert!(cli(REMOTE, "get a").contains("user name is empty"));
    assert_eq!(shows_names(REMOTE), [false; 2]);
    let root = Options::new().user("root", "p").connect([format!("{REMOTE}:2379")]).await.unwrap();
    root.put("a", "b").await.unwrap();

    // A token from before is no substitute for the check that is now off.
    let mut watch = root.watch(Watch::key("a")).await.unwrap();
    assert_eq!(cli(REMOTE, "auth disable --user root:p"), "OK\n");
    assert_eq!(cli(LOCAL, "put a hidden"), "OK\n");
    assert!(watch.next().await.unwrap().unwrap_err().to_string().contains(REFUSAL));
    assert!(redis(REMOTE, "AUTH root p").contains(REFUSAL));
    assert!(root.put("a", "c").await.unwrap_err().to_string().contains(REFUSAL));
    check_protocols(REMOTE, false);

    node.stop().await;
    let _node = Process::start(dir.path(), "node", &format!("QUORATE_ALLOW_ANONYMOUS=true {SERVE}"));
    until_ok(2379, "/readyz").await;
    check_protocols(REMOTE, true);
}

#[tokio::test]
async fn a_client_certificate_admits_other_machines_and_tls_alone_does_not() {
    if !is_isolated() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    certificates(dir.path());
    let read = |name| fs::read(dir.path().join(name)).unwrap();
    let tls = Tls::new()
        .ca(read("ca.crt"))
        .identity(read("client.crt"), read("client.key"))
        .server_name("localhost");
    let client = || -> Client {
        Options::new().tls(tls.clone()).timeout(LIMIT).connect_lazy([format!("{REMOTE}:2379")]).unwrap()
    };

    let serve =
        "serve --data d --listen-client :2379 --client-tls-cert server.crt --client-tls-key server.key";
    let mut node = Process::start(dir.path(), "node", serve);
    assert!(client().put("a", "b").await.unwrap_err().to_string().contains(REFUSAL));
    node.stop().await;

    let _node = Process::start(dir.path(), "node", &format!("{serve} --client-tls-ca ca.crt"));
    client().put("a", "b").await.unwrap();
}

#[tokio::test]
async fn the_flags_of_etcd_keep_their_meaning() {
    if !is_isolated() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let _node = Process::start(dir.path(), "node", "etcd --listen-client-urls http://0.0.0.0:2379");
    ok(command(quorate(), dir.path(), &format!("put a b --timeout 60 --endpoints {REMOTE}:2379"))
        .output()
        .unwrap());
}
