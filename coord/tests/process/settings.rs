//! A setting is read as it was meant or refused, and no error repeats a secret.

use std::{fs, path::Path};

use quorate_coord_server::node::settings::Sources;

use crate::{
    common::{Process, SECRET, free_ports, quorate, status},
    etcd_flags::certificates,
    program::output_of,
    server::{command, until_ok},
};

/// Starts a node with one listener, and waits until it serves.
async fn start(dir: &Path, port: u16, line: &str) -> Process {
    let node = Process::start(dir, "node", &format!("{line} --listen-client-urls http://localhost:{port}"));
    node.logged("serving clients").await;
    until_ok(port, "/readyz").await;
    node
}

/// Returns the error of a node that must not start.
async fn refusal(dir: &Path, line: &str) -> String {
    let mut node = Process::start(dir, "refused", &format!("{line} --listen-client-urls unix://socket"));
    assert!(matches!(node.exit_code().await, Some(1 | 2)), "{line}");
    node.log()
}

fn client(dir: &Path, port: u16, line: &str) -> String {
    output_of(command(quorate(), dir, &format!("QUORATE_ENDPOINTS='localhost:{port}' {line} --timeout 1m")))
}

/// Returns all settings after one flag, in a form that can be compared.
fn parsed(field: &'static str, value: &str) -> Result<String, String> {
    let mut sources = Sources::default();
    sources.add_flag("data", "d");
    sources.add_flag(field, value);
    sources.settings().map(|settings| format!("{settings:?}")).map_err(|error| error.message)
}

#[test]
fn common_spellings_are_equivalent() {
    for (field, written, plain) in [
        ("listen_client", "LocalHost:7", "127.0.0.1:7"),
        ("listen_client", ":7", "0.0.0.0:7"),
        ("listen_client_urls", "'http://:7'", "http://0.0.0.0:7"),
        ("quota_backend_bytes", "8GiB", "8589934592"),
        ("quota_backend_bytes", "8Gi", "8589934592"),
        ("snapshot_bytes", "\"1.5 MB\"", "1500000"),
        ("auth_token_ttl", "1H", "3600"),
        ("election_timeout", "500MS", "500"),
        ("log_format", "JSON", "json"),
        ("name", "\"a\"", "a"),
        ("data", " '/mnt/c$/a b'\r", "/mnt/c$/a b"),
    ] {
        assert_eq!(parsed(field, written).unwrap(), parsed(field, plain).unwrap(), "{written}");
    }
}

#[test]
fn unclear_values_are_refused() {
    for (field, written, expected) in [
        ("watch_progress_notify_interval", "1h5M", "M is ambiguous"),
        ("auth_token_ttl", "500ms", "whole number of seconds"),
        ("snapshot_bytes", "1.000", "whole number of bytes"),
        ("snapshot_bytes", "1,5GB", "whole number of bytes"),
        ("snapshot_bytes", "99EiB", "out of range"),
        ("dns_max_udp_bytes", "64KiB", "out of range"),
        ("data", "\"/a", "stray quote"),
        ("data", "“/a”", "stray quote"),
        ("data", "''", "is empty"),
        ("data", "/a # the store", "comment"),
        ("backup_dir", "s3://bucket/a", "not a URL"),
        ("data", "~etcd/a", "~USER"),
        ("data", "/a/$(POD)", "only $NAME"),
        ("data", "${A:-b}", "only $NAME"),
    ] {
        let error = parsed(field, written).unwrap_err();
        assert!(error.contains(expected), "{written}: {error}");
    }
}

#[tokio::test]
async fn every_command_refuses_unclear_values() {
    let dir = tempfile::tempdir().unwrap();
    for (line, expected) in [
        ("serve --data d --backup-dir b --backup-interval 5M", "M is ambiguous"),
        ("etcd --auto-compaction-retention 5M", "M is ambiguous"),
        ("queue send q m --delay 5M --json", "M is ambiguous"),
        ("VOLUME= serve --data ${VOLUME}d", "VOLUME is not set"),
        ("etcd --data-dir $NO_SUCH_VOLUME/d", "NO_SUCH_VOLUME is not set"),
    ] {
        let error = refusal(dir.path(), line).await;
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[tokio::test]
async fn stray_comments_and_pasted_spaces_are_named() {
    let dir = tempfile::tempdir().unwrap();
    for (variable, line) in [("QUORATE_NAME", "serve --data d"), ("ETCD_NAME", "etcd")] {
        let mut program =
            command(quorate(), dir.path(), &format!("{line} --listen-client-urls unix://socket"));
        program.env(variable, "a  # the first node");
        let mut node = Process::spawn(program, dir.path(), variable);
        assert_ne!(node.exit_code().await, Some(0));
        assert!(node.log().contains(&format!("{variable}: it ends in a comment")));
    }

    fs::write(dir.path().join("file"), "name:\u{a0}a").unwrap();
    assert!(refusal(dir.path(), "etcd --config-file file").await.contains("U+00A0"));
}

#[tokio::test]
async fn paths_are_expanded_in_every_source() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let port = free_ports(1);
    let home = format!("HOME={}/home", dir.display());
    fs::create_dir(dir.join("home")).unwrap();
    fs::write(dir.join("home/node.toml"), "data = '${HOME}/toml'").unwrap();
    let yaml = format!("data-dir: ~/yaml\nlisten-client-urls: http://localhost:{port}");
    fs::write(dir.join("home/etcd.yml"), yaml).unwrap();
    // An empty directory under the literal name holds no store.
    fs::create_dir_all(dir.join("~/flag")).unwrap();

    for (line, store) in [
        ("serve --data ~/flag", "flag"),
        ("QUORATE_DATA=\"$HOME/variable\" serve", "variable"),
        ("QUORATE_CONFIG='~/node.toml' serve", "toml"),
        ("ETCD_CONFIG_FILE='~/etcd.yml' etcd", "yaml"),
    ] {
        let _node = start(dir, port, &format!("{home} {line}")).await;
        assert!(dir.join("home").join(store).join("quorate.store").exists(), "{line}");

        client(dir, port, &format!("{home} backup ~/{store}.backup"));
        assert!(dir.join(format!("home/{store}.backup")).exists());
    }
}

#[tokio::test]
async fn a_store_with_a_literal_name_still_opens() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let port = free_ports(1);
    fs::create_dir(dir.join("etc")).unwrap();
    fs::write(dir.join("etc/node.toml"), "data = '~/q'").unwrap();

    let mut node = start(dir, port, "serve --data plain").await;
    client(dir, port, "put k v");
    node.stop().await;

    let mut store = dir.join("plain");
    for (literal, line) in [
        ("etc/~/q", "HOME=home serve --config etc/node.toml"),
        ("\"q\"", "QUORATE_DATA=\"q\" serve"),
        ("${NO_SUCH_VOLUME}/q", "serve --data ${NO_SUCH_VOLUME}/q"),
        ("'q'", "ETCD_DATA_DIR='q' etcd"),
        ("''", "ETCD_DATA_DIR='' etcd"),
        ("'a'.etcd", "ETCD_NAME='a' etcd"),
    ] {
        let moved = dir.join(literal);
        fs::create_dir_all(moved.parent().unwrap()).unwrap();
        fs::rename(&store, &moved).unwrap();
        store = moved;

        let node = start(dir, port, line).await;
        assert_eq!(client(dir, port, "get k"), "k\nv\n", "{line}");
        assert!(node.log().contains("literal name"), "{line}");
    }
}

#[tokio::test]
async fn etcd_variables_may_have_quotes_and_units() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_ports(1);
    let line = format!(
        "QUORATE_SECRET='{SECRET}' ETCD_LISTEN_PEER_URLS='http://localhost:{}' ETCD_CERT_FILE='' \
         ETCD_QUOTA_BACKEND_BYTES='8GiB' ETCD_ELECTION_TIMEOUT=0.5s ETCD_LOG_FORMAT=JSON etcd",
        port + 1
    );

    let node = start(dir.path(), port, &line).await;
    assert!(node.log().starts_with('{'));
    assert_eq!(status(port).await.unwrap().db_size_quota, 8 << 30);
}

#[tokio::test]
async fn a_misspelled_security_variable_stops_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let serve = "serve --data d";
    let with_tls = "serve --data d --client-tls-cert c --client-tls-key k --listen-client-urls unixs://tls";
    for (variable, line) in [
        ("QUORATE_CLIENT_TLS_CERT_FILE", serve),
        ("QUORATE_CLIENT_TSL_KEY", serve),
        ("QUORTE_CLIENT_TLS_CERT", serve),
        ("QUORATE_KEY_FILE", serve),
        ("QUORATE_SSL", serve),
        ("QUORATE_CONFIG_FILE", serve),
        ("QUORATE_TRUSTED_CA_FILE", with_tls),
        ("QUORATE_CLIENT_CERT_AUTH", with_tls),
        ("QUORATE_CLIENT_TLS_CERT", "etcd"),
        ("ETCD_CA_FILE", "etcd"),
        ("ETCD_CLIENT_CERT_AUTH", serve),
        ("QUORATE_ROOT_PASWORD", serve),
        ("QUORATE_ROOT_PASS", serve),
        ("ETCD_ROOT_PASSWORD", "etcd"),
        ("ETCD_TLS_MIN_VERSON", "etcd"),
        ("QUORATE_ROOT_PWD", "etcd"),
        ("QUORATE_ALLOW_ANONYMUS", "etcd"),
        ("ETCD_ALLOW_ANONYMOUS", "etcd"),
    ] {
        let value = !variable.contains("ANONYM");
        let error = refusal(dir.path(), &format!("{variable}={value} {line}")).await;
        assert!(error.contains(&format!("{variable} looks like a security setting")), "{error}");
    }
    for line in ["QUORATE_CLIENT_TLS_CA=ca dev", "QUORATE_CA_CERT=ca get a --endpoints 127.0.0.1:1"] {
        let mut process = Process::start(dir.path(), "refused", line);
        assert_eq!(process.exit_code().await, Some(2));
        assert!(process.log().contains("looks like a security setting"), "{line}");
    }
}

#[tokio::test]
async fn unrelated_variables_do_not_stop_the_start() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let port = free_ports(1);
    let unrelated = "QUORATE_TLS_SERVICE_HOST=a QUORATE_SERVICE_PORT_HTTPS=1 ETCD_TLS_PORT_1_TCP=a QUORATE_CACERT=a \
                     QUORATE_CERT=a QUORATE_KEY=a QUORATE_USER=a QUORATE_FENCING_KEY=a QUORATE_API_KEY=a \
                     QUORATE_AUTH_PASSWORD=a QUORATE_VERSION=1 QUORATE_TLS=off ETCDCTL_CERT=a SSL_CERT_FILE=a";
    for line in ["serve --data d", "etcd"] {
        let mut node = start(dir, port, &format!("{unrelated} {line}")).await;
        assert!(node.log().contains("ignored: QUORATE_API_KEY, QUORATE_AUTH_PASSWORD"), "{line}");
        node.stop().await;
    }

    // A script's own variable is harmless once the node has TLS.
    certificates(dir);
    let line = "QUORATE_CERT_DIR=. serve --data d --client-tls-cert server.crt --client-tls-key server.key \
                --listen-client-urls unixs://tls";
    assert!(start(dir, port, line).await.log().contains("ignored: QUORATE_CERT_DIR"));
}

#[tokio::test]
async fn errors_do_not_repeat_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let toml = "serve --config file";
    let yaml = "etcd --config-file file";
    for (line, file) in [
        (toml, "secret = %"),
        (toml, "secret: \"%"),
        (toml, "% = 1"),
        (toml, "cluster = '%'"),
        (toml, "password = hush"),
        (toml, "threads = 0 # hush"),
        (toml, "data = 'd'\nadvertise = '127.0.0.1:1'\nsecret-file = '%'"),
        ("restore backup --config file", "format = '%'"),
        (yaml, "snapshot-count: 1\n  %"),
        (yaml, "client-transport-security:\n  cert-file: c\n  key-file: |\n    -----BEGIN hush"),
        ("serve %", ""),
        ("etcd %", ""),
        ("etcd --secret-file %", ""),
        ("etcd --advertise-client-urls http://root:hush@127.0.0.1:1", ""),
        ("get k --key=-----BEGINhush", ""),
    ] {
        fs::write(dir.path().join("file"), file.replace('%', SECRET)).unwrap();
        let error = refusal(dir.path(), &line.replace('%', SECRET)).await;
        assert!(!error.contains(&SECRET[..8]) && !error.contains("hush"), "{error}");
    }
}
