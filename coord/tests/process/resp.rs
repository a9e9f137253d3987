//! The Redis listener: invalid input, batching, blocking, logins and TLS. `.ci/resp` runs real clients.

use std::{
    io::{BufRead as _, BufReader, Read, Write},
    net::{Shutdown, TcpStream},
    time::Duration,
};

use crate::{
    common::{Cluster, Node, quorate, until, until_some},
    program::{ENABLE_AUTH, admin},
    tls::{authority, connect_as, issue, require_tls},
};

const LIMIT: Duration = Duration::from_secs(120);

/// A connection that sends inline commands, and shows replies on one line.
pub(crate) struct Client<S = TcpStream>(BufReader<S>);

impl Client {
    fn new(node: &Node) -> Self {
        Self(BufReader::new(connect(node)))
    }

    pub(crate) fn at(port: u16) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        Self(BufReader::new(stream))
    }
}

impl<S: Read + Write> Client<S> {
    fn send(&mut self, input: impl AsRef<[u8]>) {
        self.0.get_mut().write_all(input.as_ref()).unwrap();
    }

    pub(crate) fn ask(&mut self, command: &str) -> String {
        self.send(format!("{command}\r\n"));
        self.reply()
    }

    pub(crate) fn expect(&mut self, command: &str, prefix: &str) {
        let reply = self.ask(command);
        assert!(reply.starts_with(prefix), "{command}: {reply}");
    }

    /// Returns "closed" at the end of the input.
    fn reply(&mut self) -> String {
        let mut line = String::new();
        if self.0.read_line(&mut line).unwrap() == 0 {
            return "closed".into();
        }
        match (&line[..1], line[1..].trim_end().parse::<usize>()) {
            ("$", Ok(length)) => {
                let mut text = vec![0; length + 2];
                self.0.read_exact(&mut text).unwrap();
                String::from_utf8_lossy(&text[..length]).into_owned()
            }
            (kind @ ("*" | "%"), Ok(count)) => {
                let count = if kind == "%" { 2 * count } else { count };
                format!("[{}]", (0..count).map(|_| self.reply()).collect::<Vec<_>>().join(" "))
            }
            _ => line.trim_end().into(),
        }
    }
}

/// The port for metrics is reserved for the node, and unused.
fn address(node: &Node) -> String {
    format!("127.0.0.1:{}", node.port + 2)
}

fn connect(node: &Node) -> TcpStream {
    let stream = TcpStream::connect(address(node)).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream.set_write_timeout(Some(LIMIT)).unwrap();
    stream
}

/// Starts a single node, with `config` appended to its configuration.
async fn start(config: &str) -> Cluster {
    let mut cluster = Cluster::make(1);
    let node = &mut cluster.nodes[0];
    let (keys, tables) = config.split_at(config.find('[').unwrap_or(config.len()));
    node.configure(keys, tables);
    node.start_with(&["--listen-resp", &address(node)]);
    cluster.wait_for_leader().await;
    let mut client = Client::new(&cluster.nodes[0]);
    until("streams are available", LIMIT, async || client.ask("XLEN s") == ":0").await;
    cluster
}

async fn log_index(node: &Node) -> u64 {
    until_some("the node reports its status", LIMIT, async || node.status().await).await.raft_index
}

fn array(arguments: &[&str]) -> String {
    let strings = arguments.iter().map(|text| format!("${}\r\n{text}\r\n", text.len()));
    format!("*{}\r\n{}", arguments.len(), strings.collect::<String>())
}

#[tokio::test]
async fn a_higher_request_limit_does_not_admit_larger_entries() {
    let cluster = start("[limits]\nrequest-bytes = '10MiB'").await;
    let mut client = Client::new(&cluster.nodes[0]);

    client.send(array(&["XADD", "s", "*", "f", &"x".repeat(3 << 20)]));
    let reply = client.reply();
    assert!(reply.contains("too large"), "{reply}");
    client.expect("XLEN s", ":0");
}

#[tokio::test]
async fn invalid_input_gets_a_protocol_error_and_runs_nothing() {
    let cluster = start("").await;
    for (input, why) in [
        ("*1\r\n".repeat(100_000), "expected '$'"),
        ("*x\r\n".into(), "invalid multibulk length"),
        (format!("*{}", "1".repeat(100)), "invalid multibulk length"),
        ("*2147483647\r\n".into(), "65536 arguments"),
        ("*1\r\n$-1\r\n".into(), "invalid bulk length"),
        ("*1\r\n$9223372036854775807\r\n".into(), "request-bytes"),
        (array(&["XADD", "s", "*", "f", &"x".repeat(3 << 20)]), "request-bytes"),
        ("*1\r\n$1\r\nab\r\n".into(), "longer than announced"),
        ("x".repeat(70_000), "too big inline request"),
        ("ECHO \"a\r\n".into(), "unbalanced quotes"),
        ("POST / HTTP/1.1\r\nHost: a\r\n\r\n".into(), "not HTTP"),
        ("PURGE /a HTTP/1.0\r\n".into(), "not HTTP"),
        ("GET /\r\n".into(), "not HTTP"),
        ("\x16\x03\x01".into(), "does not use TLS"),
    ] {
        let mut client = Client::new(&cluster.nodes[0]);
        // The server may close before it has read everything.
        let _sent = client.0.get_mut().write_all(format!("PING\r\n{input}XADD s * f v\r\n").as_bytes());
        assert_eq!(client.reply(), "+PONG");
        let error = client.reply();
        assert!(error.starts_with("-ERR Protocol error: ") && error.contains(why), "{why}: {error}");
    }
    let mut client = Client::new(&cluster.nodes[0]);
    client.send(array(&["XADD", "s", "*", "f", &"x".repeat(1600 << 10)]));
    assert_eq!(client.reply(), "-ERR request is too large");
    let unknown = "-ERR unknown command 'a  +OK': quorate serves only streams on this port";
    assert_eq!(client.ask(r#""a\r\n+OK""#), unknown);
    assert_eq!(client.ask("XLEN s"), ":0");
}

#[tokio::test]
async fn a_stalled_large_request_is_dropped_and_an_idle_client_is_not() {
    let cluster = start("[limits]\nrequest-seconds = 1\n").await;
    let [mut idle, mut stalled] = [(); 2].map(|()| Client::new(&cluster.nodes[0]));
    stalled.send(format!("*1\r\n$100000\r\n{}", "x".repeat(50_000)));
    assert_eq!(stalled.reply(), "closed");
    assert_eq!(idle.ask("PING"), "+PONG");
}

#[tokio::test]
async fn a_pipeline_shares_commits_and_multi_defers_commands_until_exec() {
    let cluster = start("").await;
    let (node, mut client) = (&cluster.nodes[0], Client::new(&cluster.nodes[0]));
    let before = log_index(node).await;
    client.send("XADD s 1-* f v\r\n".repeat(5000));
    for sequence in 0..5000 {
        assert_eq!(client.reply(), format!("1-{sequence}"));
    }
    let after = log_index(node).await;
    assert!(after - before < 100, "{} log entries", after - before);

    client.expect("MULTI", "+OK");
    for command in ["XADD t 1 f v", "XADD t 1 f v", "PING", "XADD t 2 f v", "XLEN t"] {
        client.expect(command, "+QUEUED");
    }
    assert_eq!(Client::new(node).ask("XLEN t"), ":0");
    let reply = client.ask("EXEC");
    assert!(reply.starts_with("[1-0 -ERR The ID") && reply.ends_with(" +PONG 2-0 :2]"), "{reply}");

    client.send(format!("MULTI\r\n{}EXEC\r\n", "XADD u * f v\r\n".repeat(4097)));
    let replies: Vec<_> = (0..4099).map(|_| client.reply()).collect();
    assert!(replies[4097].starts_with("-ERR the transaction is too large"), "{}", replies[4097]);
    assert!(replies[4098].starts_with("-EXECABORT"), "{}", replies[4098]);
    assert_eq!(client.ask("EXISTS u"), ":0");
}

#[tokio::test]
async fn a_large_range_is_sent_whole_before_the_next_command() {
    let cluster = start("").await;
    let (mut client, value) = (Client::new(&cluster.nodes[0]), "x".repeat(1 << 20));
    add_large(&mut client, 10);
    client.send("MULTI\r\nXRANGE s - +\r\nEXEC\r\nXRANGE s - +\r\nXREVRANGE s + - COUNT 9\r\nDEL s\r\n");
    assert_eq!([client.reply(), client.reply()], ["+OK", "+QUEUED"]);
    assert!(client.reply().starts_with("[-ERR the reply is too large"));
    for ids in [Vec::from_iter(1..=10), Vec::from_iter((2..=10).rev())] {
        let entries: Vec<_> = ids.iter().map(|id| format!("[{id}-0 [f {value}]]")).collect();
        assert!(client.reply() == format!("[{}]", entries.join(" ")), "{ids:?}");
    }
    assert_eq!(client.reply(), ":1");
}

#[tokio::test]
async fn a_client_may_send_a_whole_pipeline_before_it_reads() {
    let cluster = start("").await;
    let (mut client, value) = (Client::new(&cluster.nodes[0]), "x".repeat(1 << 20));
    client.send(array(&["ECHO", &value]).repeat(40));
    assert!((0..40).all(|_| client.reply() == value));
}

#[tokio::test]
async fn a_blocked_reader_is_woken_unless_it_has_left() {
    let cluster = start("").await;
    let [mut client, mut left, mut waiting] = [(); 3].map(|()| Client::new(&cluster.nodes[0]));
    client.expect("XGROUP CREATE s g $ MKSTREAM", "+OK");
    left.send("XREADGROUP GROUP g left BLOCK 0 STREAMS s >\r\n");
    until("the consumer exists", LIMIT, async || client.ask("XINFO CONSUMERS s g").contains("left")).await;
    left.0.get_ref().shutdown(Shutdown::Write).unwrap();
    assert_eq!(left.reply(), "closed");
    client.expect("XADD s 1 f v", "1-0");
    client.expect("XPENDING s g", "[:0 ");

    // The reply to an earlier command does not wait for the read.
    waiting.expect("PING\r\nXREAD BLOCK 0 STREAMS other s 0 1\r\nPING", "+PONG");
    assert_eq!(client.ask("XREAD BLOCK 1 STREAMS s $"), "*-1");
    client.expect("XADD s 2 f v", "2-0");
    assert_eq!([waiting.reply(), waiting.reply()], ["[[s [[2-0 [f v]]]]]", "+PONG"]);

    waiting.expect("XREADGROUP GROUP g c NOACK STREAMS s >", "[[s [[1-0");
    waiting.send("XREADGROUP GROUP g d BLOCK 0 STREAMS s >\r\n");
    until("the consumer exists", LIMIT, async || client.ask("XINFO CONSUMERS s g").contains("name d")).await;
    client.expect("DEL s", ":1");
    assert!(waiting.reply().starts_with("-NOGROUP No such key 's'"));
}

/// Adds this many entries of 1 MiB to the stream `s`.
fn add_large(client: &mut Client, count: u64) {
    for id in 1..=count {
        client.send(array(&["XADD", "s", &id.to_string(), "f", &"x".repeat(1 << 20)]));
        assert_eq!(client.reply(), format!("{id}-0"));
    }
}

#[tokio::test]
async fn a_range_comes_from_one_version_of_the_stream_and_may_exceed_the_budget() {
    let cluster = start("[limits]\nanswer-bytes = 4194304\n").await;
    let [mut client, mut reader] = [(); 2].map(|()| Client::new(&cluster.nodes[0]));
    add_large(&mut client, 20);
    reader.send("XRANGE s - +\r\n");
    assert!(reader.0.fill_buf().unwrap().starts_with(b"*20\r\n"));
    client.expect("DEL s", ":1");
    assert_eq!(reader.reply().matches("-0 [f x").count(), 20);
}

#[tokio::test]
async fn a_range_that_is_read_too_slowly_is_cut_off() {
    let cluster = start("[limits]\nrequest-seconds = 1\n").await;
    let mut client = Client::new(&cluster.nodes[0]);
    add_large(&mut client, 40);
    client.send("XRANGE s - +\r\n");
    // The client never stalls for a second, but would need 16 s for the whole range.
    let (mut part, mut read) = (vec![0; 256 << 10], 0);
    while client.0.read_exact(&mut part).is_ok() {
        read += part.len();
        assert!(read < 39 << 20, "the range was sent whole");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn readers_that_stall_are_closed_and_take_no_entries_from_others() {
    let cluster = start("[limits]\nanswer-bytes = 4194304\n").await;
    let (node, mut client) = (&cluster.nodes[0], Client::new(&cluster.nodes[0]));
    add_large(&mut client, 10);
    client.expect("XGROUP CREATE s g 0", "+OK");
    let mut stalled = [(); 4].map(|()| Client::new(node));
    for reader in &mut stalled {
        reader.send("XREAD STREAMS s 0\r\n".repeat(20));
        assert!(!reader.0.fill_buf().unwrap().is_empty());
    }
    let mut delivered = 0;
    while delivered < 10 {
        let entries = client.ask("XREADGROUP GROUP g c STREAMS s >").matches("-0 [f x").count();
        assert!((1..10).contains(&entries), "a read returns less, and no error");
        delivered += entries;
    }
    client.expect("XPENDING s g", "[:10 ");
    node.logged(&["does not read"]).await;
}

#[tokio::test]
async fn a_transaction_is_refused_whole_at_the_quota_and_doctor_reports_that() {
    let cluster = start("quota-message-bytes = 100000\n").await;
    let (node, mut client) = (&cluster.nodes[0], Client::new(&cluster.nodes[0]));
    client.expect("XADD in 1 f v", "1-0");
    let value = "x".repeat(5000);
    while !client.ask(&format!("XADD filler * f {value}")).starts_with("-OOM") {}
    client.send(format!("MULTI\r\nXDEL in 1\r\nXADD out * f {value}\r\nEXEC\r\n"));
    let replies = [(); 4].map(|()| client.reply());
    assert!(replies[3].starts_with("-EXECABORT Transaction discarded because of: OOM"), "{replies:?}");
    client.expect("XLEN in", ":1");
    let doctor =
        quorate().args(["doctor", "--timeout", "120", "--endpoints", &node.endpoint()]).output().unwrap();
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("queues and streams use"), "{doctor:?}");
    assert_eq!(doctor.status.code(), Some(1));
}

#[tokio::test]
async fn the_parts_of_a_command_count_as_operations() {
    let cluster = start("").await;
    let mut client = Client::new(&cluster.nodes[0]);
    let exists = |count| array(&[&["EXISTS"], &vec!["s"; count][..]].concat());
    client.send(["XADD s 1 f v\r\n".into(), exists(4096), exists(4097)].concat());
    assert_eq!([client.reply(), client.reply()], ["1-0", ":4096"]);
    assert!(client.reply().starts_with("-ERR too many operations"));
}

#[tokio::test]
async fn an_entry_costs_one_read_however_many_workers_wait_for_it() {
    const WORKERS: u64 = 30;
    let cluster = start("").await;
    let (node, mut client) = (&cluster.nodes[0], Client::new(&cluster.nodes[0]));
    // The workers wait for the same two streams, or each has one of its own.
    for (shared, own) in [("a", 1), ("b", WORKERS)] {
        client.expect(&format!("XGROUP CREATE {shared} g $ MKSTREAM"), "+OK");
        let _workers = Vec::from_iter((0..WORKERS).map(|n| {
            let (mut worker, other) = (Client::new(node), format!("{shared}{}", n % own));
            client.ask(&format!("XGROUP CREATE {other} g $ MKSTREAM"));
            worker.send(format!("XREADGROUP GROUP g w{n} COUNT 1 BLOCK 0 STREAMS {shared} {other} > >\r\n"));
            worker
        }));
        let mut has = |text: String| client.ask(&format!("XINFO GROUPS {shared}")).contains(&text);
        until("all workers wait", LIMIT, async || has(format!("consumers :{WORKERS} "))).await;
        let before = log_index(node).await;
        for count in 1..=10 {
            Client::new(node).ask(&format!("XADD {shared} * f v"));
            until("a worker has the entry", LIMIT, async || has(format!("pending :{count} "))).await;
        }
        // On a slow machine, each worker may also record that it is alive.
        let entries = log_index(node).await - before;
        assert!(entries <= 2 * 10 + WORKERS, "{entries} log entries");
    }
}

#[tokio::test]
async fn pipelined_deletes_do_not_share_a_limit_on_their_work() {
    let cluster = start("").await;
    let mut client = Client::new(&cluster.nodes[0]);
    client.send(String::from_iter((0..1000).map(|n| format!("XGROUP CREATE s g{n} 0 MKSTREAM\r\n"))));
    assert!((0..1000).all(|_| client.reply() == "+OK"));
    // Each id is looked up in every group, so a command takes a fifth of the limit.
    client.send(format!("XDELEX s DELREF IDS 100{}\r\n", " 1".repeat(100)).repeat(6));
    for _ in 0..6 {
        assert_eq!(client.reply(), format!("[{}]", [":-1"; 100].join(" ")));
    }
}

#[tokio::test]
async fn a_stream_expires_also_after_a_restart() {
    let mut cluster = start("").await;
    let mut client = Client::new(&cluster.nodes[0]);
    for stream in ["s", "kept"] {
        client.expect(&format!("XADD {stream} 1 f v"), "1-0");
        client.expect(&format!("EXPIRE {stream} 1000"), ":1");
    }
    client.expect("PERSIST kept", ":1");
    client.expect("PEXPIRE s 1500", ":1");
    let node = &mut cluster.nodes[0];
    node.kill();
    node.start_with(&["--listen-resp", &address(node)]);
    cluster.wait_for_leader().await;
    let mut client = Client::new(&cluster.nodes[0]);
    until("the stream has expired", LIMIT, async || client.ask("TTL s") == ":-2").await;
    client.expect("TTL kept", ":-1");
}

#[tokio::test]
async fn a_node_names_itself_as_the_master_while_it_has_a_quorum() {
    let mut cluster = Cluster::make(2);
    for (node, more) in cluster.nodes.iter_mut().zip([&[][..], &["--advertise-resp", "[fd00::1]:7"]]) {
        node.start_with(&[&["--listen-resp", &address(node)], more].concat());
    }
    cluster.wait_for_leader().await;
    let ask = "SENTINEL get-master-addr-by-name quorate";
    for (node, expected) in
        cluster.nodes.iter().zip([address(&cluster.nodes[0]).replace(':', " "), "fd00::1 7".into()])
    {
        let answers = async || {
            TcpStream::connect(address(node)).is_ok() && Client::new(node).ask(ask) == format!("[{expected}]")
        };
        until("the node names itself", LIMIT, answers).await;
    }
    let mut client = Client::new(&cluster.nodes[0]);
    client.expect("SENTINEL get-master-addr-by-name mymaster", "*-1");
    client.expect("SENTINEL master mymaster", "-ERR No such master with that name: the name is quorate");
    let mut asking = Client::new(&cluster.nodes[0]);
    cluster.nodes[1].kill();
    asking.expect(ask, "-LOADING");
    // A client must look for another master.
    assert_eq!(client.0.fill_buf().unwrap(), b"");
}

#[tokio::test]
async fn users_log_in_and_roles_apply() {
    let cluster = start("").await;
    let (node, mut client) = (&cluster.nodes[0], Client::new(&cluster.nodes[0]));
    client.expect("AUTH ann secret", "-ERR authentication is not enabled");
    admin(node, &["user add ann", "role add r", "user grant-role ann r"]);
    admin(node, &["role grant-permission r readwrite quorate/streams/ann- --prefix"]);
    admin(node, &ENABLE_AUTH);

    for command in ["XADD ann-1 * f v", "XLEN ann-1", "SCAN 0", "XREAD BLOCK 0 STREAMS ann-1 0"] {
        client.expect(command, "-NOAUTH");
    }
    client.expect("HELLO 3 AUTH ann wrong", "-WRONGPASS");
    client.expect("XLEN ann-1", "-NOAUTH");
    client.expect("HELLO 3 AUTH ann secret", "[server quorate version 8.6.0 proto :3");
    client.expect("XADD ann-1 1 f v", "1-0");
    client.expect("XADD other 1 f v", "-NOPERM");
    client.expect("DEL ann-1 other", "-NOPERM");
    client.expect("XLEN ann-1", ":1");
    admin(node, &["user delete ann --user root:secret"]);
    client.expect("XLEN ann-1", "-NOAUTH");
    client.expect("XADD ann-1 * f v", "-NOAUTH");
    client.expect("AUTH root secret", "+OK");
    client.expect("XADD other 1 f v", "1-0");
}

#[tokio::test]
async fn a_client_certificate_logs_in() {
    let mut cluster = Cluster::make(1);
    let node = &mut cluster.nodes[0];
    let ca = authority("ca", 365);
    require_tls(node, &ca, 365);
    issue(&ca, &node.dir, "root", 365);
    node.start_with(&["--listen-resp", &address(node)]);
    let admin = |args: &str| {
        let mut command = quorate();
        command.current_dir(&node.dir).env("QUORATE_ENDPOINTS", node.endpoint()).args(args.split(' '));
        command.args("--cacert clients.pem --cert root.pem --key root.key --timeout 120".split(' '));
        command.output().unwrap().status.success()
    };
    until("the node serves", LIMIT, async || admin("put a b")).await;
    for args in ["user add root --no-password", "user grant-role root root", "auth enable"] {
        assert!(admin(args), "{args}");
    }

    for (name, expected) in [("root", "1-0"), ("stranger", "-NOPERM")] {
        Client(BufReader::new(connect_as(&ca, name, &[], connect(node)))).expect("XADD s 1 f v", expected);
    }
    let (mut plain, mut received) = (connect(node), Vec::new());
    plain.write_all(b"PING\r\n").unwrap();
    let _reset = plain.read_to_end(&mut received);
    assert!(!received.starts_with(b"+PONG"));
}

/// Creates a stream with `count` entries of `value`, all pending for the consumer `c` of the group `g`.
fn add_pending(client: &mut Client, stream: &str, count: u64, value: &str) {
    client.expect(&format!("XGROUP CREATE {stream} g 0 MKSTREAM"), "+OK");
    for id in 1..=count {
        client.send(array(&["XADD", stream, &id.to_string(), "f", value]));
        assert_eq!(client.reply(), format!("{id}-0"));
        client.expect(&format!("XCLAIM {stream} g c 0 {id} FORCE JUSTID"), &format!("[{id}-0]"));
    }
}

#[tokio::test]
async fn a_large_stream_leaves_room_for_the_next_one() {
    let cluster = start("").await;
    let mut client = Client::new(&cluster.nodes[0]);
    let value = "x".repeat(1_400_000);
    add_pending(&mut client, "a", 6, &value);
    add_pending(&mut client, "b", 1, &value);

    for commands in [
        &["XREADGROUP GROUP g c COUNT 10 STREAMS a b 0 0"][..],
        &["XREADGROUP GROUP g c STREAMS a 0", "XREADGROUP GROUP g c STREAMS b 0"],
        &["XREAD STREAMS a b 0 0"],
        &["XREAD STREAMS a b 0 +"],
        &["XCLAIM a g c 0 1 2 3 4 5 6", "XCLAIM b g c 0 1"],
        &["XAUTOCLAIM a g c 0 0", "XAUTOCLAIM b g c 0 0"],
    ] {
        client.expect("MULTI", "+OK");
        for command in commands {
            client.expect(command, "+QUEUED");
        }
        let reply = client.ask("EXEC").replace(&value, "v");
        assert_eq!(reply.matches("[1-0 [f v]]").count(), 2, "{commands:?}: {reply}");
    }
}

#[tokio::test]
async fn pending_entries_are_recovered_from_more_streams_than_fit_in_a_reply() {
    let cluster = start("").await;
    let mut client = Client::new(&cluster.nodes[0]);
    let value = "x".repeat(1_400_000);
    add_pending(&mut client, "a", 2, &value);
    for stream in ["b", "c", "d", "e", "f"] {
        add_pending(&mut client, stream, 1, &value);
    }
    let first_entries = |streams: [&str; 5]| streams.map(|name| format!("[{name} [[1-0 [f v]]]]")).join(" ");

    // The last stream is left out, and not shown as empty.
    for option in ["COUNT 10", "BLOCK 0"] {
        let reply = client.ask(&format!("XREADGROUP GROUP g c {option} STREAMS a b c d e f 0 0 0 0 0 0"));
        assert_eq!(reply.replace(&value, "v"), format!("[{}]", first_entries(["a", "b", "c", "d", "e"])));
    }

    // Refused attempts do not count as deliveries.
    for (stream, deliveries) in [("a", 3), ("f", 1)] {
        let pending = client.ask(&format!("XPENDING {stream} g - + 1"));
        assert!(pending.ends_with(&format!(" :{deliveries}]]")), "{stream}: {pending}");
    }

    let reply = client.ask("XREADGROUP GROUP g c STREAMS a b c d e f 2 0 0 0 0 0");
    assert_eq!(reply.replace(&value, "v"), format!("[[a []] {}]", first_entries(["b", "c", "d", "e", "f"])));
}
