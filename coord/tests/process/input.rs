//! Ordinary variants of lists, URLs and text files give the same result; other input names its fault.

use std::{
    fs::{self, File},
    io::{Seek as _, Write as _},
    path::Path,
    process::Command,
    time::Duration,
};

use quorate_coord::client::Client;
use rcgen::{CertifiedKey, generate_simple_self_signed};

use crate::{
    common::{Cluster, quorate, until},
    program::{assert_exit, output_of},
};

const LIMIT: Duration = Duration::from_secs(60);

/// The ways in which editors and shells save `text`.
fn variants(text: &str) -> [Vec<u8>; 6] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [
        text.into(),
        text.trim_end().into(),
        text.replace('\n', "\r\n").into(),
        windows.clone().into(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ]
}

fn utf16(text: &str) -> Vec<u8> {
    let [.., little_endian, _] = variants(text);
    little_endian
}

/// A client command for the cluster's first node.
pub(crate) fn client(cluster: &Cluster, args: &[&str]) -> Command {
    let mut command = quorate();
    command.env("QUORATE_ENDPOINTS", cluster.nodes[0].endpoint()).args(args);
    command
}

fn with_stdin(mut command: Command, input: &[u8]) -> Command {
    let mut file: File = tempfile::tempfile().unwrap();
    file.write_all(input).unwrap();
    file.rewind().unwrap();
    command.stdin(file);
    command
}

#[track_caller]
pub(crate) fn assert_fails(command: &mut Command, code: i32, expected: &str) {
    assert_exit(&command.output().unwrap(), code, expected);
}

#[tokio::test]
async fn lists_and_urls() {
    let cluster = Cluster::start(1).await;
    let (at, port) = (cluster.nodes[0].endpoint(), cluster.nodes[0].port);
    let status = |list: &str| {
        let text =
            output_of(client(&cluster, &["status", "--timeout", "60s"]).env("QUORATE_ENDPOINTS", list));
        text.lines().skip(1).map(|row| row.split(' ').next().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let expected = [format!("http://{at}"), format!("http://localhost:{port}")];
    for list in [
        format!("{at}, localhost:{port}"),
        format!(" {at} ,,localhost:{port},"),
        format!("\u{feff}HTTP://{at}/\r\nHttp://localhost:{port}/\r"),
    ] {
        assert_eq!(status(&list), expected, "{list:?}");
        let library = Client::connect([&list]).await.unwrap();
        assert!(library.endpoints().iter().map(ToString::to_string).eq(expected.clone()), "{list:?}");
    }
    let repeated = ["member", "list", "--endpoints", &at, "--endpoints", &at];
    until("the member is named", LIMIT, async || output_of(client(&cluster, &repeated)).contains("node-1"))
        .await;

    let peers = format!("QUIC://127.0.0.1:{0}/, quic://localhost:{0},", port + 1);
    let updated = output_of(client(&cluster, &["member", "update", "1", &peers]));
    assert!(updated.contains(&format!(" quic://127.0.0.1:{0},quic://localhost:{0} ", port + 1)), "{updated}");
    assert_fails(&mut client(&cluster, &["member", "update", "1", "localhost"]), 1, "a peer URL is quic://");

    let get = || client(&cluster, &["get", "a"]);
    assert_fails(get().args(["--endpoints", " , "]), 2, "'--endpoints <A,B,C>': the list is empty");
    for (variable, value, code, expected) in [
        ("QUORATE_ENDPOINTS", "", 2, "QUORATE_ENDPOINTS: the list is empty"),
        (
            "QUORATE_ENDPOINTS",
            "localhost",
            2,
            "ENDPOINTS: \"localhost\" is not HOST:PORT: the port is missing",
        ),
        ("QUORATE_CACERT", "", 2, "QUORATE_CACERT: it is empty"),
        ("QUORATE_CACERT", "/dev/null", 1, "--cacert: /dev/null holds no certificate"),
        ("QUORATE_USER", "", 1, "QUORATE_USER is empty"),
    ] {
        assert_fails(get().env(variable, value), code, expected);
    }
}

#[tokio::test]
async fn transactions_and_values() {
    let cluster = Cluster::start(1).await;
    let run = |args: &[&str], input: &[u8]| with_stdin(client(&cluster, args), input);
    for script in variants("version(\"none\") = 0\n\nput é \"\u{feff}a\u{1f600} \"\nget é\n\nget none\n") {
        assert_eq!(output_of(run(&["txn"], &script)), "SUCCESS\n\nOK\n\né\n\u{feff}a\u{1f600} \n");
    }
    assert_fails(&mut run(&["txn"], b"\nput a \xe9\n"), 1, "line 2 is not UTF-8");
    assert_fails(&mut run(&["txn"], &utf16("\nput a 1\n")[2..]), 1, "UTF-16 without a byte order mark");
    assert_fails(&mut run(&["txn"], &utf16("\nput a 1\n")[..9]), 1, "is not valid UTF-16");
    let warned = run(&["txn"], b"\n\nput a 1\n").output().unwrap();
    assert!(String::from_utf8_lossy(&warned.stderr).contains("never run"), "{warned:?}");

    for value in variants("a\n") {
        output_of(run(&["put", " k,\r", "-"], &value));
        let got = client(&cluster, &["get", " k,\r"]).output().unwrap().stdout;
        assert_eq!(got, [b" k,\r\n", &value[..], b"\n"].concat());
    }
}

#[tokio::test]
async fn passwords() {
    let cluster = Cluster::start(1).await;
    let run = |args: &[&str], input: &[u8]| {
        with_stdin(client(&cluster, &[args, &["--timeout", "120"]].concat()), input)
    };
    output_of(run(&["user", "add", "root"], "\u{feff} sé \r\n".as_bytes()));
    output_of(run(&["role", "add", "root"], b""));
    output_of(run(&["user", "grant-role", "root", "root"], b""));
    // A stored password that includes a byte order mark remains usable.
    let marked = quorate_coord::pb::etcdserverpb::AuthUserAddRequest {
        name: "old".into(),
        password: "\u{feff}x".into(),
        ..Default::default()
    };
    Client::connect([cluster.nodes[0].endpoint()]).await.unwrap().run(marked).await.unwrap();
    output_of(run(&["auth", "enable"], b""));

    output_of(run(&["user", "get", "old", "--user", "old"], "\u{feff}x\n".as_bytes()));
    output_of(run(&["get", "a", "--user", "root"], "\u{feff} sé ".as_bytes()));
    output_of(run(&["get", "a"], b"").env("QUORATE_USER", "root: sé \r"));
    assert_fails(&mut run(&["get", "a", "--user", "root"], "sé\n".as_bytes()), 1, "authentication failed");
    assert_fails(&mut run(&["get", "a", "--user", "root"], b"s\xe9\n"), 1, "stdin: it is not UTF-8");
    output_of(run(&["user", "passwd", "root", "--user", "root"], &utf16(" sé \nnew\n")));
    output_of(run(&["get", "a", "--user", "root:new"], b""));
}

/// Runs `ca issue --like`, which reads a configuration and writes it back normalized.
fn issue_like(cluster: &Cluster, config: &[u8]) -> Command {
    let (like, out) = (cluster.nodes[0].config(), cluster.dir.path().join("out"));
    fs::write(&like, config).unwrap();
    let _absent = fs::remove_file(out.join("node.toml"));
    let mut command = quorate();
    command.args(["ca", "issue", "--id", "2", "--peer", "127.0.0.1:2", "--like"]);
    command.arg(like).arg(cluster.dir.path().join("ca")).arg(out);
    command
}

#[test]
fn node_configurations() {
    let cluster = Cluster::manual(1);
    let good = fs::read_to_string(cluster.nodes[0].config()).unwrap();
    let normalized = |config: &[u8]| {
        output_of(issue_like(&cluster, config));
        fs::read_to_string(cluster.dir.path().join("out/node.toml")).unwrap()
    };
    let expected = normalized(good.as_bytes());
    let port = cluster.nodes[0].port;
    let typed = good
        .replace("\npeer = \"", "\npeer = \" quic://")
        .replace(&format!("http://127.0.0.1:{port}"), &format!("HTTP://127.0.0.1:{port}/ "))
        .replace("listen-client = \"", "listen-client = \" ")
        .replace("7e57", " 7E57");
    for config in variants(&typed) {
        assert_eq!(normalized(&config), expected);
    }

    for (n, line) in good.lines().enumerate() {
        let Some((name, _)) = line.split_once(" = ").filter(|(name, _)| *name != "client") else { continue };
        for empty in ["", " \"\"", " ' ' # later"] {
            let mut lines: Vec<String> = good.lines().map(str::to_owned).collect();
            lines[n] = format!("{name} ={empty}");
            let message = format!("node.toml, line {}: `{name}` is empty", n + 1);
            assert_fails(&mut issue_like(&cluster, lines.join("\n").as_bytes()), 1, &message);
        }
    }
    let latin = [good.as_bytes(), b"# caf\xe9\n"].concat();
    let message = format!("node.toml: line {} is not UTF-8", good.lines().count() + 1);
    assert_fails(&mut issue_like(&cluster, &latin), 1, &message);
    for (from, to, expected) in [
        ("listen-client = \"", "listen-client = \"https://", "without a scheme"),
        ("format = ", "format =\u{a0}", "U+00A0 is not a plain space or quote"),
        ("\"store\"", "“store”", "U+201C is not a plain space or quote"),
    ] {
        assert_fails(&mut issue_like(&cluster, good.replace(from, to).as_bytes()), 1, expected);
    }
}

#[tokio::test]
async fn a_configuration_with_empty_data_still_opens_its_store() {
    let mut cluster = Cluster::manual(1);
    let config = cluster.nodes[0].config();
    let good = fs::read_to_string(&config).unwrap();
    fs::write(&config, good.replace("\"store\"", "\".\"")).unwrap();
    cluster.nodes[0].start();
    cluster.wait_for_leader().await;
    output_of(client(&cluster, &["put", "a", "1"]));
    cluster.nodes[0].kill();
    fs::write(&config, good.replace("\"store\"", "\"\"").replace("http://", "unix://")).unwrap();
    cluster.nodes[0].start();
    cluster.wait_for_leader().await;
    assert_eq!(output_of(client(&cluster, &["get", "a"])), "a\n1\n");
    assert!(cluster.nodes[0].log_text().contains("clients can't use the `client` URL"));
}

fn save_as_utf16(file: &Path) {
    fs::write(file, utf16(&fs::read_to_string(file).unwrap())).unwrap();
}

#[tokio::test]
async fn pem_files() {
    let mut cluster = Cluster::manual(1);
    let (dir, authority) = (cluster.nodes[0].dir.clone(), cluster.dir.path().join("ca"));
    let CertifiedKey { cert, signing_key } = generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(dir.join("server.pem"), cert.pem()).unwrap();
    fs::write(dir.join("server.key"), signing_key.serialize_pem()).unwrap();
    let bundle = cert.pem() + &fs::read_to_string(dir.join("ca.pem")).unwrap();
    fs::write(dir.join("ca.pem"), &bundle).unwrap();
    for file in [dir.join("ca.pem"), authority.join("ca.pem"), authority.join("ca.key")] {
        save_as_utf16(&file);
    }
    // Renewing a certificate keeps a bundle that already has the authority.
    let renew = ["ca", "issue", "--id", "1", "--cluster", "7e57000000000001"];
    output_of(quorate().args(renew).arg(&authority).arg(&dir));
    assert_eq!(fs::read(dir.join("ca.pem")).unwrap(), utf16(&bundle));

    for name in ["node.pem", "node.key", "server.pem", "server.key"] {
        save_as_utf16(&dir.join(name));
    }
    let tls = "[client-tls]\ncert = \"server.pem\"\nkey = \"server.key\"\nca = \"ca.pem\"\n";
    cluster.nodes[0].configure("", tls);
    cluster.nodes[0].start();
    cluster.nodes[0].logged(&["serving clients"]).await;
    for trusted in variants(&cert.pem()) {
        fs::write(dir.join("trusted.pem"), trusted).unwrap();
        let mut get = client(&cluster, &["get", "a", "--cert", "node.pem", "--key", "node.key"]);
        assert_eq!(output_of(get.current_dir(&dir).env("QUORATE_CACERT", "trusted.pem\r")), "");
    }
}
