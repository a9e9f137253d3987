//! A root password, tokens, and what needs no login.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    path::Path,
    process::Output,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::Value;

use crate::{
    common::{Process, quorate, quorate_with, until},
    etcd_flags::certificates,
    one_command::{node, ports},
    program::{assert_exit, ok},
    server::{LIMIT, command, get, request, secret, until_ok},
};

fn start(dir: &Path, data: &str, port: u16, variables: &str, flags: &str) -> Process {
    Process::start(
        dir,
        data,
        &format!("{variables} serve --data {data} --listen-client 127.0.0.1:{port} {flags}"),
    )
}

fn run(dir: &Path, port: u16, line: &str) -> Output {
    command(quorate(), dir, &format!("{line} --timeout 60 --endpoints 127.0.0.1:{port}")).output().unwrap()
}

fn post(port: u16, path: &str, header: &str, body: &str) -> String {
    request(port, &format!("POST {path}"), &format!("Host: localhost\r\n{header}"), body)
}

/// Returns root's token.
fn log_in(port: u16, password: &str, header: &str) -> String {
    let login = format!(r#"{{"name":"root","password":"{password}"}}"#);
    let response = post(port, "/v3/auth/authenticate", header, &login);
    let body: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    body["token"].as_str().unwrap_or_else(|| panic!("{response}")).to_owned()
}

fn accepts(port: u16, token: &str) -> bool {
    let response = post(port, "/v3/kv/range", &format!("Authorization: {token}"), r#"{"key":"YQ=="}"#);
    assert!(matches!(&response[9..12], "200" | "401"), "{response}");
    &response[9..12] == "200"
}

/// Starts a watch, and returns its further responses.
fn watch(port: u16, token: &str) -> impl Iterator<Item = String> + use<> {
    let body = r#"{"create_request":{"key":"YQ=="}}"#;
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let head = format!("POST /v3/watch HTTP/1.0\r\nAuthorization: {token}\r\nContent-Length: {}", body.len());
    write!(stream, "{head}\r\n\r\n{body}").unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap).filter(|line| line.starts_with('{'));
    assert!(!lines.next().unwrap().contains("canceled"));
    lines
}

#[tokio::test]
async fn a_node_with_a_root_password_reports_its_status_without_a_quorum() {
    let (temp, all) = (tempfile::tempdir().unwrap(), ports::<2>());
    let variables = format!("QUORATE_SECRET={} QUORATE_ROOT_PASSWORD=p", secret());
    let mut nodes = all.map(|port| node(temp.path(), port, &all, &variables, ""));
    for port in all {
        ok(run(temp.path(), port, "put a b --user root:p"));
    }
    for node in &mut nodes {
        node.stop().await;
    }

    nodes[0].restart();
    until_ok(all[0], "/livez").await;
    assert!(post(all[0], "/v3/maintenance/status", "Accept: */*", "{}").contains("no leader"));
    let read = post(all[0], "/v3/kv/range", "Accept: */*", r#"{"key":"YQ==","serializable":true}"#);
    assert!(!read.starts_with("HTTP/1.1 200 "), "{read}");
}

#[tokio::test]
async fn a_root_password_enables_authentication_before_the_first_client() {
    let (temp, all) = (tempfile::tempdir().unwrap(), ports::<3>());
    let (dir, secret) = (temp.path(), secret());
    let start = |password: &str| {
        let variables = format!("QUORATE_SECRET={secret} QUORATE_ROOT_PASSWORD={password}");
        all.map(|port| node(dir, port, &all, &variables, ""))
    };
    let mut nodes = start("first");
    for port in all {
        // The client tries again until the port opens.
        assert_exit(&run(dir, port, "put a b"), 1, "user name is empty");
        ok(run(dir, port, "put a b --user root:first"));
    }

    for node in &mut nodes {
        node.stop().await;
        assert!(!node.log().contains("first"), "{}", node.log());
    }
    let mut nodes = start("second");
    nodes[0].logged("root has another password").await;
    assert_exit(&run(dir, all[0], "get a --user root:second"), 1, "authentication failed");

    // The next start enables it again, with the password of the setting.
    ok(run(dir, all[0], "auth disable --user root:first"));
    for node in &mut nodes {
        node.stop().await;
    }
    let _nodes = start("third");
    until("it is enabled", LIMIT, async || !run(dir, all[0], "get a").status.success()).await;
    assert_eq!(ok(run(dir, all[0], "get a --user root:third")), "a\nb\n");
}

#[tokio::test]
async fn a_password_file_is_read_as_editors_save_it_or_refused() {
    let (temp, [port]) = (tempfile::tempdir().unwrap(), ports());
    let dir = temp.path();
    let utf16 = "\u{feff}sésame\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (data, bytes) in [("bom", "\u{feff}sésame \r\n\t\r\n".into()), ("utf16", utf16)] {
        fs::write::<_, Vec<u8>>(dir.join("password"), bytes).unwrap();
        let mut node = start(dir, data, port, "", "--root-password-file password");
        ok(run(dir, port, "user get root --user root:sésame"));
        node.stop().await;
    }

    for (text, variables, flags, expected) in [
        ("\n", "", "", "it is empty"),
        ("hush\nhush", "", "", "several lines"),
        (&"hush".repeat(19), "", "", "72 bytes at most"),
        ("hush", "QUORATE_ROOT_PASSWORD=hush", "", "give only one"),
        ("hush", "", "--allow-anonymous", "give only one"),
    ] {
        fs::write(dir.join("password"), text).unwrap();
        let mut node =
            start(dir, "refused", port, variables, &format!("--root-password-file password {flags}"));
        assert_ne!(node.exit_code().await, Some(0));
        assert!(node.log().contains(expected) && !node.log().contains("hush"), "{}", node.log());
        assert!(!dir.join("refused").exists());
    }
}

#[tokio::test]
async fn the_token_of_a_copy_is_invalid_in_the_original() {
    let (temp, [original, copy]) = (tempfile::tempdir().unwrap(), ports());
    let dir = temp.path();
    let mut node = start(dir, "original", original, "QUORATE_ROOT_PASSWORD=real", "");
    ok(run(dir, original, "backup backup --user root:real"));
    ok(command(quorate(), dir, "restore backup --data restored").output().unwrap());
    node.stop().await;
    assert!(command(std::process::Command::new("cp"), dir, "-r original image").status().unwrap().success());
    node.restart();
    // The original's auth revision keeps up with that of the copies.
    ok(run(dir, original, "role add later --user root:real"));

    for data in ["restored", "image"] {
        let mut node = start(dir, data, copy, "", "");
        until_ok(copy, "/readyz").await;
        if data == "restored" {
            assert!(!accepts(original, &log_in(copy, "real", "Accept: */*")));
        }

        let root = format!("Authorization: {}", log_in(copy, "real", "Accept: */*"));
        post(copy, "/v3/auth/user/changepw", &root, r#"{"name":"root","password":"test"}"#);
        let token = log_in(copy, "test", "Accept: */*");
        assert_eq!([copy, original].map(|port| accepts(port, &token)), [true, false], "{data}");
        node.stop().await;
    }
}

#[tokio::test]
async fn a_logout_ends_only_the_tokens_of_the_console_and_outlasts_a_restart() {
    let (temp, [port]) = (tempfile::tempdir().unwrap(), ports());
    let mut node = start(temp.path(), "d", port, "QUORATE_ROOT_PASSWORD=p", "--snapshot-entries 1");
    // Queues wait for the cluster version, which a logout needs too.
    ok(run(temp.path(), port, "queue list --user root:p"));
    let console = "Grpc-Metadata-Quorate-Console: true";
    let (ended, program) = (log_in(port, "p", console), log_in(port, "p", "Accept: */*"));

    assert!(post(port, "/ui/api/logout", "Accept: */*", "").starts_with("HTTP/1.1 400 "));
    let watches = [&ended, &program].map(|token| watch(port, token));
    assert!(
        post(port, "/ui/api/logout", &format!("Authorization: {ended}"), "").starts_with("HTTP/1.1 200 ")
    );
    ok(run(temp.path(), port, "put a b --user root:p"));
    assert_eq!(watches.map(|mut lines| lines.next().unwrap().contains("events")), [false, true]);

    let next = log_in(port, "p", console);
    for _start in 0..2 {
        assert_eq!([&ended, &program, &next].map(|token| accepts(port, token)), [false, true, true]);
        node.stop().await;
        node.restart();
        until_ok(port, "/readyz").await;
    }
}

#[tokio::test]
async fn metrics_name_only_the_queues_and_streams_that_the_caller_may_read() {
    let (temp, [port]) = (tempfile::tempdir().unwrap(), ports());
    let (dir, monitor) = (temp.path(), port + 2);
    let flags = format!("--listen-metrics-urls http://127.0.0.1:{monitor}");
    let _node = start(dir, "d", port, "QUORATE_ROOT_PASSWORD=p", &flags);
    for line in [
        "queue create acme-queue",
        "stream add acme-stream a b",
        "role add ann",
        "role grant-permission ann read quorate/streams/ --prefix",
    ] {
        ok(run(dir, port, &format!("{line} --user root:p")));
    }
    let endpoint = format!("--endpoints=127.0.0.1:{port}");
    ok(quorate_with("p\n", &["user", "add", "ann", "--user=root:p", &endpoint]));
    ok(run(dir, port, "user grant-role ann ann --user root:p"));
    let names = |page: &str| ["acme-queue", "acme-stream"].map(|name| page.contains(name));
    until("they are sampled", LIMIT, async || names(&get(monitor, "/metrics")) == [true; 2]).await;

    let page = |login: &str| {
        let headers = format!("Host: localhost\r\nAuthorization: Basic {}", BASE64_STANDARD.encode(login));
        request(port, "GET /metrics", &headers, "")
    };
    let anonymous = get(port, "/metrics");
    assert!(anonymous.contains("quorate_message_bytes") && !anonymous.contains("acme"), "{anonymous}");
    assert_eq!([names(&page("root:p")), names(&page("ann:p"))], [[true, true], [false, true]]);
    assert!(page("root:wrong").starts_with("HTTP/1.1 401 "));

    // With authentication, a foreign name reaches only what needs a login.
    let status = |path| request(port, &format!("GET {path}"), "Host: other.example", "")[9..12].to_owned();
    assert_eq!(["/metrics", "/health", "/version", "/ui"].map(status), ["403", "403", "200", "200"]);
}

#[tokio::test]
async fn a_client_that_asks_for_tls_sends_nothing_without_it() {
    let temp = tempfile::tempdir().unwrap();
    certificates(temp.path());
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let plain = format!("http://{}", listener.local_addr().unwrap());
    for flags in [
        format!("--endpoints {plain} --cacert ca.crt"),
        format!("--endpoints {plain} --cert client.crt --key client.key"),
        format!("--endpoints {plain},https://127.0.0.1:1"),
    ] {
        let output =
            command(quorate(), temp.path(), &format!("get a --user root:p {flags}")).output().unwrap();
        assert_exit(&output, 1, "has no TLS");
    }
    assert!(listener.accept().is_err());
}

#[tokio::test]
async fn an_empty_key_neither_deletes_nor_grants_everything() {
    let (temp, [port]) = (tempfile::tempdir().unwrap(), ports());
    let (dir, endpoint) = (temp.path(), format!("--endpoints=127.0.0.1:{port}"));
    let _node = start(dir, "d", port, "", "");
    ok(run(dir, port, "put a b"));
    ok(run(dir, port, "role add r"));

    for range in ["--prefix", "--from-key", "z"] {
        for words in [&["del"][..], &["role", "grant-permission", "r", "read"]] {
            assert_exit(
                &quorate().args(words).args(["", range, &endpoint]).output().unwrap(),
                2,
                "use --all",
            );
        }
    }
    assert_exit(&quorate_with("\ndel '' --prefix\n", &["txn", &endpoint]), 1, "use --all");
    let client = quorate_coord::client::Client::connect([format!("127.0.0.1:{port}")]).await.unwrap();
    assert!(client.run(quorate_coord::client::Delete::prefix("")).await.is_err());

    ok(run(dir, port, "role grant-permission r read --all"));
    assert_eq!(ok(run(dir, port, "role get r")), "read --all\n");
    assert_eq!(ok(run(dir, port, "del --all")), "1\n");
}
