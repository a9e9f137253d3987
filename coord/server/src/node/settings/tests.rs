use std::{fmt::Write as _, fs, num::NonZeroU64, path::Path};

use quorate_runtime_tokio::{SnapshotLimits, SnapshotPolicy};

use quorate::settings::Trust;

use super::*;
use crate::{
    Limits, MESSAGE_QUOTA_BYTES, QUOTA_BYTES, SERVICE_PREFIX, TOKEN_LIFETIME, WATCH_PROGRESS,
    node::Result,
    upkeep::{AutoCompaction, MAX_LEARNERS},
};

const GOOD: &str = r#"format = 1
id = 2
cluster = "00c0ffee00c0ffee"
data = "store"
listen-client = "127.0.0.1:2389"
metrics = "127.0.0.1:2391"
threads = 3

[tls]
ca = "../ca.pem"
cert = "cert.pem"
key = "key.pem"

[client-tls]
cert = "client/cert.pem"
key = "client/key.pem"
ca = "/etc/clients.pem"

[[members]]
id = 1
peer = "127.0.0.1:2380"

[[members]]
id = 2
peer = "localhost:2390"
client = "http://127.0.0.1:2389"
"#;

const MANUAL: &str = "--data d --id 1 --cluster 00c0ffee00c0ffee";

/// Combines a file, unless it is empty, with a line of `VARIABLE=VALUE` and `--flag VALUE`.
fn read(file: &str, line: &str) -> Result<Settings> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    fs::write(&path, file).unwrap();
    let mut sources = if file.is_empty() { Sources::default() } else { Sources::from_file(&path)? };
    let words: Vec<&str> = line.split_whitespace().collect();
    sources.add_variables(|name| {
        words.iter().find_map(|word| Some(word.strip_prefix(name)?.strip_prefix('=')?.into()))
    });
    for pair in words.windows(2).filter(|pair| pair[0].starts_with("--")) {
        sources.add_flag(Setting::of(&pair[0][2..].replace('-', "_")).field, pair[1]);
    }
    let settings = sources.settings()?;
    sources.extras()?;
    settings.validate()?;
    Ok(settings)
}

fn flags(line: &str) -> Settings {
    read("", line).unwrap()
}

#[test]
fn the_defaults_are_the_librarys() {
    let defaults = Settings::default();
    assert_eq!(defaults.limits(), Limits::default());
    assert_eq!((defaults.quota(), defaults.quota_message_bytes), (QUOTA_BYTES, MESSAGE_QUOTA_BYTES));
    assert_eq!(
        (defaults.auth_token_ttl, defaults.watch_progress_notify_interval),
        (TOKEN_LIFETIME.as_secs(), WATCH_PROGRESS)
    );
    assert_eq!((defaults.max_learners, &*defaults.service_prefix), (MAX_LEARNERS, SERVICE_PREFIX));
    assert_eq!(
        defaults.election_timeout,
        quorate_core::Config::new(quorate_core::NodeId(1)).election_timeout
    );
    assert_eq!(
        (defaults.snapshot_policy(), defaults.snapshot_limits()),
        (SnapshotPolicy::default(), SnapshotLimits::default())
    );
    assert!(defaults.listen_client.ip().is_loopback() && DEFAULT_PEER.ip().is_loopback());
}

#[test]
fn refuses_settings_of_standbys_that_cannot_work() {
    let node = "--data d --advertise a:1 --secret-file /s";
    read("", &format!("{node} --voters all --forget-after never")).unwrap();
    for (line, expected) in [
        (format!("{node} --voters 2"), "use 3 or more"),
        (format!("{node} --forget-after 0"), "use `never`"),
        (format!("{MANUAL} --voters 3"), "--voters needs --advertise"),
    ] {
        let error = read("", &line).unwrap_err().to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn every_setting_is_a_flag_a_variable_and_a_key() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    let effect = |sources: &Sources| {
        Some(format!("{:?} {:?}", Settings::parse(sources).ok()?, sources.extras().ok()?))
    };
    for setting in Setting::ALL {
        let as_flag = |value| {
            let mut sources = Sources::default();
            sources.add_flag(setting.field, value);
            effect(&sources).filter(|found| Some(found) != effect(&Sources::default()).as_ref())
        };
        let values = [
            "/a",
            "77",
            "77s",
            "77777",
            "true",
            "json",
            "127.0.0.1:7",
            "http://127.0.0.1:7",
            "7=a:7",
            "00c0ffee00c0ffee",
        ];
        let (value, expected) = values.into_iter().find_map(|value| Some((value, as_flag(value)?))).unwrap();

        let mut sources = Sources::default();
        sources.add_variables(|name| (name == setting.variable()).then(|| format!(" {value}\r").into()));
        assert_eq!(effect(&sources).as_ref(), Some(&expected), "{}", setting.variable());
        if !setting.key().starts_with("members.") {
            let value = if setting.kind == Kind::Switch { value.to_owned() } else { format!("{value:?}") };
            fs::write(&path, format!("{} = {value}", setting.key())).unwrap();
            assert_eq!(effect(&Sources::from_file(&path).unwrap()), Some(expected), "{}", setting.key());
        }
        setting
            .needs
            .iter()
            .chain(setting.excludes)
            .for_each(|field| assert_ne!(Setting::of(field).field, setting.field));
    }
}

#[test]
fn a_flag_overrides_a_variable_which_overrides_the_file() {
    let file =
        "data = \"d\"\nlisten-client-urls = [\"unix://s\"]\n[limits]\nwatches = 1\nleases = 1\nstreams = 1";
    let line =
        "QUORATE_LIMIT_WATCHES=2 QUORATE_LIMIT_LEASES=2 --limit-watches 3 QUORATE_LISTEN_CLIENT=127.0.0.1:7";
    for identity in ["", "--advertise a:1 --secret-file s", MANUAL] {
        let settings = read(file, &format!("{line} {identity}")).unwrap();
        let Limits { watches, leases, streams, .. } = settings.limits();
        assert_eq!((watches, leases, streams), (3, 2, 1));
        assert_eq!(settings.client_urls(), ["http://127.0.0.1:7"]);
    }
    let file = "data = \"d\"\n[auto-compaction]\nmode = \"revision\"\nretention = 1000";
    let compaction = |line| read(file, line).unwrap().auto_compaction().unwrap();
    assert_eq!(compaction(""), AutoCompaction::parse("revision", "1000").unwrap());
    assert_eq!(
        compaction("--auto-compaction-retention 5000"),
        AutoCompaction::parse("revision", "5000").unwrap()
    );
    let periodic = compaction("--auto-compaction-mode periodic --auto-compaction-retention 1h");
    assert_eq!(periodic, Some(AutoCompaction::Periodic(Duration::from_secs(3600))));
}

#[test]
fn only_a_node_without_an_id_compacts_and_records_metrics_by_default() {
    let defaults = |line| (flags(line).auto_compaction().unwrap(), flags(line).has_metrics());
    assert_eq!(defaults("--data d"), (Some(AutoCompaction::Periodic(Duration::from_secs(3600))), true));
    assert_eq!(defaults("--data d --auto-compaction-retention 0"), (None, true));
    assert_eq!(defaults(MANUAL), (None, false));
}

#[test]
fn peers_and_timers_are_read() {
    let settings =
        flags("--data d --advertise a:1 --secret-file s --election-timeout 2s --heartbeat-interval 50");
    assert_eq!(settings.trust(), Some(Trust::SecretFile("s".into())));
    let launch = Launch { has_secret_variable: true, ..Launch::default() };
    assert_eq!(
        Settings { launch, secret_file: None, ..settings.clone() }.trust(),
        Some(Trust::SecretVariable)
    );
    let timers = [Some(settings.election_timeout), settings.heartbeat_interval];
    assert_eq!(timers, [2000, 50].map(|ms| Some(Duration::from_millis(ms))));
}

#[test]
fn advertised_client_urls_default_to_the_reachable_listeners() {
    for (line, expected) in [
        ("", "http://127.0.0.1:2379"),
        ("--listen-client 0.0.0.0:7", "http://a:7"),
        ("--listen-client-urls unix://s,http://localhost:7", "unix://s http://127.0.0.1:7"),
        ("--listen-client-urls unix://s,http://localhost:7,http://10.0.0.1:7", "http://10.0.0.1:7"),
        ("--advertise-client-urls https://x:1,http://y:2", "https://x:1 http://y:2"),
    ] {
        assert_eq!(
            flags(&format!("--data d --advertise a:1 --secret-file s {line}")).client_urls().join(" "),
            expected
        );
    }
}

#[test]
fn flags_list_the_members() {
    let settings = flags(
        "--id 2 --cluster 00c0ffee00c0ffee --data d --peer 1=a:1,3=b:3 --client-url 3=http://b:4 --ca a --cert c --key k",
    );
    let of = |id, peer: &str, client: Option<&str>| Member {
        id,
        peer: peer.into(),
        client: client.map(Into::into),
    };
    let expected = [of(1, "a:1", None), of(2, "127.0.0.1:2380", None), of(3, "b:3", Some("http://b:4"))];
    assert_eq!(settings.launch.members, expected);
    assert_eq!(settings.certificates().unwrap().key, Path::new("k"));
    assert_eq!((flags(MANUAL).launch.members.len(), flags(MANUAL).trust()), (1, None));
}

#[test]
fn missing_and_invalid_flags_and_variables_are_reported() {
    const TLS: &str = "--ca a --cert b --key c";
    for (line, exit_code, expected) in [
        ("", 2, "--data <DIR>"),
        ("--data d --id 1", 2, "--id needs --cluster"),
        ("--data d --peers a:1", 2, "--peers needs --advertise"),
        ("--data d QUORATE_PEER_CA=a", 2, "QUORATE_PEER_CA needs QUORATE_PEER_CERT"),
        ("QUORATE_DATA=", 2, "invalid value '' for QUORATE_DATA: it is empty"),
        ("--data d QUORATE_LIMIT_WATCHES=1k", 2, "invalid value '1k' for QUORATE_LIMIT_WATCHES"),
        ("--data d --limit-connections 0", 1, "connections is 0"),
        ("--data d --listen-peer 127.0.0.1:1", 2, "need --advertise"),
        ("--data d --advertise a:1", 2, "set QUORATE_SECRET"),
        (&format!("--data d --advertise a:1 --secret-file s {TLS}"), 2, "only one"),
        (&format!("--data d --peer 2=a:1 {TLS}"), 2, "--peer needs --id"),
        (&format!("{MANUAL} QUORATE_ADVERTISE=a:1"), 2, "QUORATE_ADVERTISE cannot be used with --id"),
        ("--data d --listen-client 127.0.0.1:1 --listen-client-urls unix://s", 2, "cannot be used with"),
        ("--data d --election-timeout 100 --heartbeat-interval 60", 1, "at least twice"),
        ("--data d --listen-client-urls https://127.0.0.1:1", 1, "needs a server certificate"),
        ("--data d --listen-client-urls http://a:1", 2, "an IP address or localhost"),
        ("--data d --listen-metrics-urls http://localhost:2379", 1, "two listeners use"),
        (&format!("{MANUAL} --peer 2=a:1"), 2, "--peer needs --ca"),
        (&format!("{MANUAL} --peer 2:a"), 2, "has no ="),
        (&format!("{MANUAL} --peer x=a:1"), 2, "is not a node id"),
        (&format!("{MANUAL} --peer 2=a"), 2, "is not the address of a peer"),
        (&format!("{MANUAL} --client-url 7=a:1"), 1, "no --peer has this id"),
        (&format!("{MANUAL} --peer 2=a:1,2=b:1 {TLS}"), 1, "members: node 2 is listed twice"),
        ("--data d --threads 0", 1, "threads must be from 1 to 1024"),
        ("--id 0 --cluster 00c0ffee00c0ffee --data d", 2, "node ids start at 1"),
        ("--id 1 --cluster c0ffee --data d", 2, "is not a cluster id"),
    ] {
        let error = read("", line).unwrap_err();
        assert!(error.message.contains(expected) && error.exit_code == exit_code, "{line}: {error:?}");
    }
}

#[test]
fn errors_do_not_repeat_secrets() {
    for (file, line, advice) in [
        ("secret = \"hush\"", "", "use `secret-file`"),
        ("[tls]\nkey = \"-----BEGIN hush\"", "", "not its contents"),
        ("", "--data d QUORATE_PEER_KEY=-----BEGINhush", "not its contents"),
    ] {
        let error = read(file, line).unwrap_err().message;
        assert!(error.contains(advice) && !error.contains("hush"), "{error}");
    }
}

#[test]
fn a_file_with_an_id_is_read() {
    let settings = read(GOOD, "").unwrap();
    let overridden = read(GOOD, "--peer 3=c:1").unwrap().launch.members;
    assert_eq!(
        (&overridden[0], overridden[1].id),
        (&settings.launch.members[1], 3),
        "--peer lists the others"
    );
    assert_eq!(settings.listen_peer.unwrap_or(DEFAULT_PEER).to_string(), "127.0.0.1:2380");
    assert_eq!((settings.id, settings.cluster), (Some(2), Some(0x00c0_ffee_00c0_ffee)));
    assert_eq!((settings.metrics.map(|address| address.port()), settings.threads), (Some(2391), Some(3)));
    assert!(settings.data.is_absolute() && settings.data.ends_with("store"));
    assert_eq!(settings.client_tls_cert, Some(settings.data.with_file_name("client/cert.pem")));
    assert_eq!(settings.client_tls_ca.as_deref(), Some(Path::new("/etc/clients.pem")));
    assert_eq!(settings.launch.members[1].client.as_deref(), Some("http://127.0.0.1:2389"));
}

#[test]
fn snapshot_settings_are_applied_and_validated() {
    let with = |text: &str| read(&format!("data = \"d\"\n[snapshots]\n{text}"), "");
    let policy = with("entries = 500\nkeep-entries = 7").unwrap().snapshot_policy();
    assert_eq!(
        (policy.automatic, policy.entries, policy.bytes, policy.keep_entries),
        (true, 500, 64 << 20, 7)
    );
    assert!(!with("entries = 0").unwrap().snapshot_policy().automatic);
    let limits = with("rate = 0x10_0000").unwrap().snapshot_limits();
    assert_eq!([limits.take_rate, limits.send_rate, limits.receive_rate], [NonZeroU64::new(1 << 20); 3]);
    assert_eq!(
        ["entries = 5", "rate = 33554432"].map(|text| with(text).unwrap().max_snapshot_speedup()),
        [16, 1]
    );
    assert_eq!(with("rate = 0").unwrap().snapshot_limits().send_rate, None);
    for (text, expected) in [
        ("bytes = 0", "snapshots: bytes must be at least 1, not 0"),
        ("rate = 1000", "snapshots: rate must be 0 or at least 131072, not 1000"),
        ("count = 5", "unknown field `count`: expected one of entries, bytes, keep-entries, rate"),
    ] {
        assert!(with(text).unwrap_err().message.contains(expected), "{text}");
    }
}

#[test]
fn errors_in_a_file_name_the_line_and_the_key() {
    let [tls, client_tls, members] =
        ["[tls]", "[client-tls]", "[[members]]"].map(|table| GOOD.find(table).unwrap());
    let (tls, client_tls, members) = (&GOOD[tls..client_tls], &GOOD[client_tls..members], &GOOD[members..]);
    for (from, to, expected) in [
        ("id = 2", "id = \"two\"", "node.toml, line 2: expected a whole number"),
        ("id = 2", "id = 2.5", "line 2: invalid type: float, expected ID (at `id`)"),
        ("id = 2", "id = = 2", "line 2: "),
        ("id = 2\n", "", "line 2: `cluster` needs `id`"),
        ("listen-client", "listen-clients", "line 5: unknown field `listen-clients`"),
        ("listen-client", "listen_client", "write `listen-client`"),
        ("threads = 3", "limit-watches = 3", "write `watches` under [limits]"),
        ("[client-tls]", "name = \"a\"\n[client-tls]", "write `name`, before the first table"),
        ("format = 1", "format = 7", "line 1: unknown format 7; this version supports 1 (at `format`)"),
        ("\"store\"", "\"\"", "line 4: `data` is empty"),
        ("00c0ffee00c0ffee", "c0ffee", "line 3: \"c0ffee\" is not a cluster id"),
        ("127.0.0.1:2389", "127.0.0.1", "line 5: invalid socket address: expected IP:PORT"),
        ("127.0.0.1:2391", "2391", "line 6: invalid socket address"),
        ("localhost:2390", "localhost", "line 25: \"localhost\" is not the address of a peer"),
        ("threads = 3", "threads = 0", "line 7: threads must be from 1 to 1024, not 0"),
        ("threads = 3", "threads = 1025", "line 7: threads must be from 1 to 1024, not 1025"),
        ("id = 1", "id = 0", "line 20: node ids start at 1"),
        ("id = 1", "id = 2", "members: node 2 is listed twice"),
        ("id = 2", "id = 3", "members: this node, id 3, is not listed"),
        ("key = \"client/key.pem\"\n", "", "line 15: `client-tls.cert` needs `client-tls.key`"),
        ("data = ", "# ", "node.toml: a data directory is required"),
        (members, "", "node.toml: missing field `members`"),
        (client_tls, "[client-tls]\n", "line 14: missing field `cert`"),
        (tls, "[tls]\n", "line 9: missing field `ca`"),
        (tls, "[auto-compaction]\n", "line 9: missing field `retention`"),
        (tls, "", "tls: a node that has peers needs ca, cert and key"),
    ] {
        assert!(GOOD.contains(from));
        let error = read(&GOOD.replacen(from, to, 1), "").unwrap_err();
        assert!(error.message.contains(expected) && !error.message.contains('\n'), "{to}: {error}");
        assert_eq!(error.exit_code, 1, "{error}");
    }
    let missing = Sources::from_file(Path::new("no/such.toml")).unwrap_err();
    assert!(missing.message.starts_with("can't read no/such.toml: "), "{missing}");
}

#[test]
fn the_reference_page_has_every_setting() {
    let mut tables = String::new();
    for section in Setting::ALL.chunk_by(|a, b| a.heading == b.heading) {
        write!(tables, "\n## {}\n\n| Flag | Default | Meaning |\n| --- | --- | --- |\n", section[0].heading)
            .unwrap();
        for setting in section {
            let mut names = format!("`--{}`", setting.flag());
            for other in [setting.key, setting.variable].into_iter().filter(|other| !other.is_empty()) {
                write!(names, ", `{other}`").unwrap();
            }
            let (help, default) = setting.help.split_once(" [default: ").unwrap_or((setting.help, ""));
            let default = setting.default.unwrap_or(default.trim_end_matches(']'));
            writeln!(tables, "| {names} | {default} | {help} |").unwrap();
        }
    }
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/configuration.md")).unwrap();
    assert!(page.ends_with(&tables), "docs/configuration.md must end with:\n{tables}");
}

/// An instance with the default TTL is gone after about ten seconds, and an election takes two.
#[test]
fn by_default_dns_outlasts_an_election_but_not_a_partition() {
    assert!((10..=20).contains(&Settings::default().dns_max_stale));
}
