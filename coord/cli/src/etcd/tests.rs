use std::{fs, time::Duration};

use quorate_coord_server::{TlsPolicy, node::settings::SECRET_VARIABLE};

use super::{
    flags::{Kind, Treatment},
    *,
};

/// Plans a command line, in which words that start with a capital letter are variables.
fn whole_plan(line: &str) -> Result<Plan, String> {
    let (variables, words): (Vec<_>, Vec<_>) =
        line.split_whitespace().map(str::to_owned).partition(|word| word.starts_with(['E', 'Q']));
    let variables = variables.iter().map(|pair| pair.split_once('=').unwrap());
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let settings = Settings::from_words(&words).map_err(|error| error.to_string())?.unwrap();
    translate(settings, &variables).map_err(|error| error.to_string())
}

fn planned(line: &str) -> Result<node::Settings, String> {
    whole_plan(line).map(|plan| plan.settings)
}

fn from_file(yaml: &str, line: &str) -> Result<node::Settings, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yml");
    fs::write(&path, yaml).unwrap();
    planned(&format!("--config-file {} {line}", path.display()))
}

/// Everything in a plan that has an effect.
fn effect(mut plan: node::Settings) -> String {
    plan.launch.notices.clear();
    format!("{plan:?}")
}

#[test]
fn the_defaults_are_those_of_etcd() {
    let plan = planned("").unwrap();
    assert_eq!((plan.name.as_deref(), plan.data.to_str()), (Some("default"), Some("default.etcd")));
    assert_eq!(plan.client_listeners()[0].to_string(), "http://127.0.0.1:2379");
    assert_eq!(plan.auto_compaction().unwrap(), None);
    assert!(plan.advertise.is_none() && plan.launch.notices.is_empty());
}

#[test]
fn flags_follow_the_syntax_of_go() {
    let same = effect(planned("--name=a --snapshot-count=16 --watch-progress-notify-interval=90s").unwrap());
    for line in [
        "-name a -snapshot-count 0x10 -pre-vote -watch-progress-notify-interval=1m30s",
        "--name=b --name a --snapshot-count 020 --enable-v2=F --watch-progress-notify-interval 1.5m --",
        "ETCD_NAME=a ETCD_SNAPSHOT_COUNT=1_6 ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL=90s ETCD_DATA_DIR=",
    ] {
        assert_eq!(effect(planned(line).unwrap()), same, "{line}");
    }
    assert!(Settings::from_words(&["-h".to_owned()]).unwrap().is_none());
}

#[test]
fn errors_name_the_setting_and_its_source() {
    let two = "--name a --initial-cluster a=http://a:1,b=http://b:1";
    for (line, expected) in [
        ("--backup-dir d --backup-keep 0", "--backup-keep: it must be at least 1"),
        ("--nam a", "flag provided but not defined: -nam"),
        ("--name", "flag needs an argument: -name"),
        ("--pre-vote true", "a boolean flag takes its value after `=`"),
        ("grpc-proxy start", "there is no proxy"),
        ("ETCD_PRE_VOTE=maybe", "ETCD_PRE_VOTE: invalid value \"maybe\""),
        ("--snapshot-count=-1", "--snapshot-count: -1 is out of range"),
        ("--name a ETCD_NAME=a", "ETCD_NAME conflicts with --name"),
        ("ETCD_PROXY=on", "ETCD_PROXY is not supported. There is no proxy"),
        ("--max-request-bytes -1", "--max-request-bytes: -1 is out of range"),
        ("--election-timeout 0", "--election-timeout is 0ns"),
        ("--auto-compaction-mode daily", "the mode must be"),
        ("--listen-client-urls https://127.0.0.1:1", "needs a server certificate"),
        ("--initial-cluster b=http://b:1", "it has no member named \"default\""),
        ("--initial-cluster default=http://b:1,c=http://b:1", "b:1 is listed twice"),
        ("--initial-cluster-state existing", "set QUORATE_SECRET"),
        (two, "also with http:// peer URLs: set QUORATE_SECRET"),
        (&format!("{two} --initial-advertise-peer-urls http://a:2"), "it lacks http://a:1"),
    ] {
        let error = planned(line).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn each_member_gets_one_peer_address() {
    let found = planned(
        "QUORATE_SECRET=s --name b --initial-cluster a=quic://a:1,b=https://b:1,b=https://c:1 \
         --listen-peer-urls https://localhost:1,https://10.0.0.2:1 --initial-cluster-state existing",
    );
    let found = found.unwrap();
    assert_eq!(
        (found.advertise.as_deref(), found.listen_peer),
        (Some("https://b:1"), "10.0.0.2:1".parse().ok())
    );
    assert_eq!(found.peers, ["quic://a:1", "https://b:1"]);
    assert!(found.launch.has_secret_variable && found.join_only);
    assert_eq!(planned("--initial-advertise-peer-urls http://a:1").unwrap().advertise, None);
}

const TLS: &str = "--listen-client-urls https://127.0.0.1:1 --cert-file c --key-file k";

#[test]
fn tls_restrictions_reach_the_listeners() {
    let policy = |more| planned(&format!("{TLS} --trusted-ca-file a {more}")).unwrap().launch.tls_policy;
    assert_eq!(policy(""), TlsPolicy { anonymous: true, tls12_suites: None });
    assert_eq!(policy("--client-cert-auth"), TlsPolicy::default());
    assert_eq!(policy("--tls-min-version=TLS1.3 --cipher-suites TLS_A").tls12_suites, Some(vec![]));
    let chacha = policy("--cipher-suites TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305").tls12_suites;
    assert_eq!(chacha.unwrap(), ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]);
}

/// The flags under "Security" and "Auth" in etcd's help, each with a value other than its default.
const SECURITY: &str = "cert-file=x key-file=x client-cert-auth=true client-cert-file=x client-key-file=x \
    client-crl-file=x client-cert-allowed-hostname=x trusted-ca-file=x auto-tls=true peer-cert-file=x \
    peer-key-file=x peer-client-cert-auth=true peer-trusted-ca-file=x peer-cert-allowed-cn=x \
    peer-cert-allowed-hostname=x peer-auto-tls=true peer-client-cert-file=x peer-client-key-file=x \
    self-signed-cert-validity=2 peer-crl-file=x cipher-suites=TLS_X cors=http://x \
    tls-min-version=TLS1.3 tls-max-version=TLS1.2 auth-token=jwt bcrypt-cost=12 auth-token-ttl=1";

#[test]
fn a_security_setting_takes_effect_or_stops_the_start() {
    let mutual = format!("{TLS} --trusted-ca-file a");
    for (name, value) in SECURITY.split_whitespace().map(|setting| setting.split_once('=').unwrap()) {
        let flag = Flag::named(name).unwrap();
        assert!(flag.row.security, "{name}");
        for given in [format!("--{name}={value}"), format!("{}={value}", flag.variable())] {
            for base in ["", TLS, &mutual] {
                let with = planned(&format!("{base} {given}")).map(effect);
                assert_ne!(with, planned(base).map(effect), "{base} {given}");
            }
            let error = from_file("name: a", &given).unwrap_err();
            assert!(error.contains("is a security setting and would have no effect"), "{given}: {error}");
        }
        assert_ne!(from_file(&format!("{name}: {value}"), "").map(effect), planned("").map(effect), "{name}");
    }
    assert!(Flag::all().all(|flag| !flag.row.security || flag.row.treatment != Treatment::Ignored));
    for (line, expected) in [
        ("--cert-file c --key-file k", "would not be used"),
        (
            "--cert-file c --key-file k --trusted-ca-file a --client-cert-auth --listen-metrics-urls https://127.0.0.1:1",
            "--client-cert-auth: it would have no effect",
        ),
        (
            &format!("{SECRET_VARIABLE}=s --peer-cert-file c --peer-key-file k --peer-trusted-ca-file a"),
            "only one",
        ),
    ] {
        let error = planned(line).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn every_flag_is_treated_as_the_table_says() {
    let whole_effect = |plan: Plan| format!("{} {:?}", effect(plan.settings), plan.extras);
    let default = whole_effect(whole_plan("").unwrap());

    for flag in Flag::all().filter(|flag| flag.name != "version") {
        let with = |value: &str| whole_plan(&format!("--{}={value}", flag.name));
        let unusual = match (flag.kind, flag.row.treatment) {
            (Kind::Bool, Treatment::RefusedUnless("true")) => "false",
            (Kind::Bool, _) => "true",
            (Kind::Duration, _) => "77s",
            (Kind::Integer | Kind::Size | Kind::Seconds | Kind::Milliseconds | Kind::Text, _) => "77",
        };
        match (flag.row.treatment, with(unusual)) {
            (Treatment::Honoured, plan) => {
                assert_ne!(plan.map(whole_effect).as_ref(), Ok(&default), "{}", flag.name);
            }
            (Treatment::Ignored, plan) => {
                let plan = plan.unwrap();
                let notice = format!("--{} is ignored. {}", flag.name, flag.row.note);
                assert_eq!(plan.settings.launch.notices, [notice]);
                assert_eq!(whole_effect(plan), default);
            }
            (Treatment::RefusedUnless(accepted), plan) => {
                assert!(plan.err().unwrap().contains(flag.row.note), "{}", flag.name);
                assert_eq!(whole_effect(with(accepted).unwrap()), default);
            }
        }
    }
}

const FILE: &str = "\
# A member.
name: 007
data-dir:
listen-client-urls: https://127.0.0.1:1
experimental-watch-progress-notify-interval: 5000000000
auto-compaction-retention: '0'
log-outputs: [stderr]
debug: false
cipher-suites:
  - TLS_A
  - TLS_B
client-transport-security: &tls
  cert-file: c
  key-file: k
  trusted-ca-file: a
  client-cert-auth: yes
  auto-tls: false
peer-transport-security: *tls
";

#[test]
fn a_file_replaces_flags_and_variables() {
    let flags = format!(
        "--name 007 {TLS} --trusted-ca-file a --client-cert-auth --cipher-suites TLS_A,TLS_B --peer-cert-file c \
         --peer-key-file k --peer-trusted-ca-file a --watch-progress-notify-interval 5s"
    );
    let plan = from_file(FILE, "--name other ETCD_DATA_DIR=d ETCD_CERT_FILE=c").unwrap();
    assert_eq!(plan.watch_progress_notify_interval, Duration::from_secs(5));
    let notices = plan.launch.notices.join("\n");
    for notice in [
        "line 8: `debug` is unknown",
        "--name is ignored",
        "ETCD_DATA_DIR is ignored",
        "line 7: `log-outputs`",
    ] {
        assert!(notices.contains(notice), "{notice}: {notices}");
    }
    let expected = effect(planned(&flags).unwrap());
    assert_eq!(effect(plan), expected);
    let from_windows = format!("\u{feff}---\r\n{}", FILE.replace('\n', "\r\n"));
    assert_eq!(effect(from_file(&from_windows, "").unwrap()), expected);
    assert_eq!(from_file(r#"{"name": "a"}"#, "").unwrap().name.as_deref(), Some("a"));
}

#[test]
fn a_security_default_beside_a_file_is_dropped_with_a_notice() {
    let expected = effect(planned("--name a").unwrap());
    for given in [
        "ETCD_AUTO_TLS=false",
        "ETCD_CLIENT_CERT_AUTH=0",
        "ETCD_AUTH_TOKEN=simple",
        "ETCD_AUTH_TOKEN_TTL=300",
        "--tls-min-version=TLS1.2",
    ] {
        let plan = from_file("name: a", given).unwrap();
        let notice = format!("{} is ignored, because", given.split_once('=').unwrap().0);
        assert!(plan.launch.notices[0].starts_with(&notice), "{:?}", plan.launch.notices);
        assert_eq!(effect(plan), expected);
    }
    for (yaml, given) in
        [("auth-token-ttl: 301", "ETCD_AUTH_TOKEN_TTL=300"), ("name: a", "ETCD_ENABLE_GRPC_GATEWAY=false")]
    {
        assert!(from_file(yaml, given).unwrap_err().contains("is a security setting"), "{given}");
    }
}

#[test]
fn the_learner_limit_is_honoured() {
    assert_eq!(planned("--max-learners 3").unwrap().max_learners, 3);
    assert_eq!(planned("ETCD_EXPERIMENTAL_MAX_LEARNERS=2").unwrap().max_learners, 2);
    assert_eq!(from_file("max-learners: 0", "").unwrap().max_learners, 0);
}

#[test]
fn discovery_is_refused_and_its_tuning_is_ignored() {
    for plan in [
        planned("ETCD_DISCOVERY_TOKEN=t"),
        planned("ETCD_DISCOVERY_ENDPOINTS=http://a:1"),
        from_file("discovery-token: t", ""),
        from_file("discovery-config: {token: t}", ""),
        from_file("discovery-config: {client: {endpoints: ['http://a:1']}}", ""),
    ] {
        let error = plan.unwrap_err();
        assert!(error.contains("is not supported. There is no discovery"), "{error}");
    }
    let tuning = "discovery-config: {token: '', client: {endpoints: [], secure: {cert: c, server-name: s}}}";
    let notices = from_file(tuning, "").unwrap().launch.notices.join("\n");
    assert!(notices.contains("`discovery-config.client.secure.cert` is ignored"), "{notices}");
    assert!(notices.contains("`discovery-config.client.secure.server-name` is unknown"), "{notices}");
}

#[test]
fn errors_in_a_file_name_their_line() {
    for (yaml, expected) in [
        ("", "line 1: the file has no settings"),
        ("name=a", "line 1: expected YAML of the form"),
        ("name: a\n name: b", "line 2: "),
        ("name: a\nname: b", "line 2: `name` is set twice"),
        ("name: a\n---\nname: b", "line 3: the file has a second document"),
        ("name: a\nsnapshot-count: many", "line 2: `snapshot-count`: invalid value \"many\""),
        ("cert-file: c", "line 1: `cert-file` is in the wrong place"),
        ("peer-transport-security: true", "may be meant as a security setting"),
        (
            "client-transport-securty:\n  cert-file: c",
            "line 2: `client-transport-securty.cert-file` is unknown",
        ),
        (
            "peer-transport-security:\n  allowed-cn: [a]",
            "`peer-transport-security.allowed-cn` is not supported",
        ),
        ("a:\n  b:\n    c: {d: {e: f}}", "line 3: the value is nested too deeply"),
        (
            "peer-transport-security:\n  skip-client-san-verification: false",
            "`peer-transport-security.skip-client-san-verification` is not supported",
        ),
        ("a: &a [x]\nb: [*a]", "line 2: expected text"),
    ] {
        let error = from_file(yaml, "").unwrap_err();
        assert!(error.contains("etcd.yml, line ") && error.contains(expected), "{yaml}: {error}");
    }
}

#[test]
fn the_documentation_has_the_table() {
    let mut tables = String::new();
    for (title, rows) in help::sections() {
        tables += &format!("\n## {title}\n\n| Flags | Notes |\n| --- | --- |\n");
        for row in rows {
            let names: Vec<String> = row.flags.iter().map(|(name, _)| format!("`--{name}`")).collect();
            tables += &format!("| {} | {} |\n", names.join(", "), help::explanation(row));
        }
    }
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/etcd-flags.md")).unwrap();
    assert!(page.ends_with(&tables), "docs/etcd-flags.md must end with:\n{tables}");
}

#[test]
fn differences_in_security_are_reported() {
    let notices = |line: &str| planned(line).unwrap().launch.notices.join("\n");
    let peers = notices("--peer-cert-file c --peer-key-file k --peer-trusted-ca-file a");
    assert!(peers.contains("from any address"), "{peers}");
    for policy in ["--tls-min-version TLS1.3", "--cipher-suites TLS_A"] {
        assert!(planned(policy).unwrap_err().contains("no listener has TLS"));
    }
    assert_eq!(notices("--tls-min-version TLS1.2"), "");
    let only_metrics =
        "--cert-file c --key-file k --trusted-ca-file a --listen-metrics-urls https://127.0.0.1:1";
    assert!(planned(only_metrics).unwrap_err().contains("would have no effect"));
}

#[test]
fn a_limit_that_etcd_takes_is_lowered_with_a_notice() {
    let plan = planned("--max-request-bytes=33554432 --max-txn-ops=999999").unwrap();
    assert_eq!((plan.limit_request_bytes, plan.limit_txn_ops), (10 << 20, 10_000));
    assert_eq!(plan.launch.notices[0], "--max-txn-ops is 10000, the nearest supported value to 999999");
    assert_eq!(plan.launch.notices.len(), 2);
}

#[test]
fn a_listen_url_admits_everyone_unless_a_variable_says_otherwise() {
    let is_open = |line| planned(line).map(|plan| plan.allow_anonymous);
    assert_eq!(is_open("--listen-client-urls http://0.0.0.0:2379"), Ok(true));
    for line in ["QUORATE_ALLOW_ANONYMOUS=false", "QUORATE_ROOT_PASSWORD=p", "QUORATE_ROOT_PASSWORD_FILE=f"] {
        assert_eq!(is_open(line), Ok(false), "{line}");
    }
    assert!(
        is_open("QUORATE_ALLOW_ANONYMOUS=true QUORATE_ROOT_PASSWORD=p").unwrap_err().contains("only one")
    );
    assert!(is_open("ETCD_ROOT_PASSWORD=p").unwrap_err().contains("QUORATE_ROOT_PASSWORD"));
}
