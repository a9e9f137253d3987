//! `quorate serve`: runs one node.

mod flags;
mod logs;
mod otel;

use quorate::archive::KEY_VARIABLE;
use quorate::cluster::FirstStart;
use quorate_coord_server::node::{
    self, Extras, Settings,
    settings::{ROOT_PASSWORD_VARIABLE, SECRET_VARIABLE, Setting},
    values,
};
use tracing::warn;

use crate::{
    Result,
    admin::etcd::refuse_data_dir,
    failure::Context as _,
    redact::redact,
    variables::{self, Known},
};
use flags::CONFIG_VARIABLE;
use otel::Otel;

pub(crate) use flags::SettingFlags;

const EXAMPLES: &str = "\
Run the same command on every node and at every start. It forms the cluster once all
--peers are up, restarts a node, joins a new one, or replaces one that lost its data.
Nodes authenticate each other with a secret from `quorate secret`, given in
QUORATE_SECRET or --secret-file, or with certificates for their advertised hosts in
--ca, --cert and --key. Without --advertise, the node runs alone.

Each setting is also a variable, as in QUORATE_LISTEN_CLIENT, and a key of the --config
file. A flag overrides a variable, which overrides the file. The variables of --ca,
--cert and --key start with QUORATE_PEER_. Lists are separated by commas. Paths in the
file are relative to it, and some of its keys are in tables:

  data = \"store\"
  advertise = \"a:2380\"
  peers = [\"a:2380\", \"b:2380\", \"c:2380\"]
  [tls]                # --ca, --cert, --key
    ca = \"ca.pem\"
    cert = \"node.pem\"
    key = \"node.key\"
  [client-tls]         # --client-tls-…
    cert = \"server.pem\"
    key = \"server.key\"
  [limits]             # --limit-…
    connections = 500
  [auto-compaction]    # --auto-compaction-…
    retention = \"24h\"
  [snapshots]          # --snapshot-…; --snapshot-keep is keep-entries
    entries = 50000

With --id, you assign ids and certificates yourself (see `quorate ca`), and pass
--bootstrap or --join at the first start. In the file, list each initial member,
including this node, under [[members]] with its id, peer and client. If such a node
loses its store, remove the member and add it again under a new id.

Certificates and --secret-file are reloaded within seconds of a change, and at once on
SIGHUP. If they can't be used, the node logs why and keeps the previous ones. SIGTERM
and SIGINT (Ctrl-C) stop the node gracefully; a leader first transfers leadership. Under
systemd, use Type=notify.

Clients on other machines are served only with a login or a client certificate, unless
--allow-anonymous is set. QUORATE_ROOT_PASSWORD or --root-password-file creates the user
root and enables authentication. The client port also serves etcd's HTTP/JSON gateway,
/version, /health, /livez, /readyz and /metrics. With --id, metrics need --metrics or
--listen-metrics-urls.

RUST_LOG sets the log filter (default: info). RUST_LOG=info,quorate::trace=debug shows
which trace a log line belongs to. --otlp needs a build with `--features otel`.

--record DIR enables the flight recorder, which is designed to stay on.
`quorate-sim flight DIR` replays and checks a recording, so attach it to bug reports.
It contains client data unless --record-redact is set. SIGUSR1 copies it to DIR/dump-N,
and an abnormal stop leaves a copy in DIR/group-0/kept-N.

Examples:
  quorate serve --data ./one                             a single node
  quorate serve --data /var/lib/quorate --secret-file /etc/quorate/secret \\
      --advertise a:2380 --peers a:2380,b:2380,c:2380    node a of three
  quorate serve --config node.toml --limit-watches 500000
  quorate serve --id 1 --cluster 00c0ffee00c0ffee --data ./n1 --bootstrap \\
      --listen-peer 10.0.0.1:2380 --peer 2=10.0.0.2:2380 --peer 3=10.0.0.3:2380 \\
      --ca ca.pem --cert n1.pem --key n1.key             by hand: first start";

/// `quorate serve`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// With --id: create the store of an initial member. First start only; fails if a store exists
    #[arg(long)]
    bootstrap: bool,
    /// With --id: create the store of a member that was added to a running cluster. First start only
    #[arg(long, conflicts_with = "bootstrap")]
    join: bool,
    /// Stop when stdin closes, and report events on stdout
    #[arg(long, hide = true)]
    supervised: bool,
    #[command(flatten)]
    flags: SettingFlags,
}

impl Args {
    /// Reads and validates the settings.
    pub(crate) fn plan(self) -> Result<Plan> {
        let sources = self.flags.sources()?;
        let mut settings = sources.settings()?;
        let extras = sources.extras()?;

        let variables = variables::environment();
        settings.launch.has_root_password_variable = variables.contains_key(ROOT_PASSWORD_VARIABLE);
        let mut known = known_variables();
        if self.flags.config.is_none() {
            // A file that is not read may be the one that turns TLS on.
            known.security.push(CONFIG_VARIABLE.to_owned());
        }
        known.check(&variables, &settings)?;

        let names: Vec<String> = variables.into_keys().collect();
        settings.launch.notices = unread_variables(&names, settings.id.is_some(), extras.archive.is_some());
        settings.launch.has_secret_variable = names.iter().any(|name| name == SECRET_VARIABLE);
        settings.launch.supervised = self.supervised;
        settings.launch.first_start =
            self.bootstrap.then_some(FirstStart::Bootstrap).or(self.join.then_some(FirstStart::Join));
        match (settings.validate(), &self.flags.config) {
            (Err(error), Some(file)) if error.exit_code == 1 => Err(error).context(file.display()),
            (checked, _) => Ok(checked.map(|()| Plan { settings, extras })?),
        }
    }
}

/// Returns notices about the variables with these names that have no effect. Their values may be secrets.
fn unread_variables(names: &[String], is_manual: bool, has_archive: bool) -> Vec<String> {
    let list = |is_listed: &dyn Fn(&str) -> bool| {
        let mut found: Vec<&str> = names.iter().map(String::as_str).filter(|name| is_listed(name)).collect();
        found.sort_unstable();
        (!found.is_empty()).then(|| found.join(", "))
    };
    let etcd = list(&|name| name.starts_with("ETCD_")).map(|names| {
        format!("`quorate serve` ignores etcd's variables: {names}; run `quorate etcd` to apply them")
    });
    let unknown = known_variables().notice(names);
    let secret = list(&|name| is_manual && name == SECRET_VARIABLE);
    let secret = secret.map(|name| format!("{name} is ignored: with an id, peers use certificates"));
    let key = list(&|name| !has_archive && name == KEY_VARIABLE);
    let key = key.map(|name| format!("{name} is ignored, and nothing is archived: --archive is not set"));
    [etcd, unknown, secret, key].into_iter().flatten().collect()
}

fn known_variables() -> Known {
    let settings = Setting::ALL.iter().map(Setting::variable);
    Known {
        prefixes: &["QUORATE_", "ETCD_"],
        read: settings
            .clone()
            .chain([SECRET_VARIABLE, ROOT_PASSWORD_VARIABLE, CONFIG_VARIABLE, KEY_VARIABLE].map(String::from))
            .collect(),
        security: settings
            .filter(|name| name.contains("_TLS_") || name.contains("_PASSWORD_"))
            .chain([ROOT_PASSWORD_VARIABLE.to_owned()])
            .collect(),
    }
}

/// A node to run.
pub(crate) struct Plan {
    pub(crate) settings: Settings,
    pub(crate) extras: Extras,
}

/// Sets up logging, and runs the node.
pub(crate) async fn run(Plan { settings, extras }: Plan) -> Result {
    let otel = settings.otlp.as_ref().map(|endpoint| Otel::new(endpoint, instance(&settings))).transpose()?;
    logs::start(&settings, otel.as_ref())?;
    for notice in &settings.launch.notices {
        warn!("{}", redact(notice));
    }
    warn_of_literal_names(&settings);
    refuse_data_dir(&settings.data)?;
    let served = node::run_with(&settings, &extras).await;
    if let Some(otel) = otel {
        otel.end().await;
    }
    Ok(served?)
}

/// Points out directories that are probably not where their operator expects them.
fn warn_of_literal_names(settings: &Settings) {
    let dirs = [Some(&settings.data), settings.backup_dir.as_ref(), settings.record.as_ref()];
    for dir in dirs.into_iter().flatten().filter(|dir| values::has_shell_syntax(dir)) {
        warn!(
            dir = %std::path::absolute(dir).as_ref().unwrap_or(dir).display(),
            "a directory with this literal name exists, so the path is not expanded: if you meant another place, \
             stop the node and move the directory there"
        );
    }
}

/// Names the process in traces. An id that the cluster assigns is not known yet.
fn instance(settings: &Settings) -> String {
    let name = settings.name.clone().or_else(|| settings.advertise.clone());
    name.unwrap_or_else(|| format!("node-{}", settings.id.unwrap_or(1)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Alone {
        #[command(flatten)]
        args: Args,
    }

    fn settings(flags: &str) -> Result<Settings> {
        Alone::parse_from(["serve"].into_iter().chain(flags.split_whitespace()))
            .args
            .plan()
            .map(|plan| plan.settings)
    }

    #[test]
    fn flags_can_be_repeated_bare_or_negative() {
        let found = settings(
            "--data d --advertise a:1 --peers a:1,quic://b:2 --peers c:3 --secret-file s --metrics \
             --quota-backend-bytes -1 --record r --record-redact --record-actions=false",
        );
        let found = found.unwrap();
        assert_eq!(found.peers.join(" "), "quic://a:1 quic://b:2 quic://c:3");
        assert_eq!((found.metrics, found.quota()), ("127.0.0.1:2381".parse().ok(), u64::MAX));
        assert!(found.record_redact && !found.record_actions);
        assert!(settings("--data d --bootstrap").unwrap_err().to_string().contains("need --id"));
    }

    #[test]
    fn the_configuration_in_the_help_is_valid() {
        let shown = EXAMPLES.split("\n\n").find(|part| part.trim_start().starts_with("data =")).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        std::fs::write(&path, shown).unwrap();
        let found = settings(&format!("--config {}", path.display())).unwrap();
        assert_eq!((found.peers.len(), found.limits().connections), (3, 500));
    }

    #[test]
    fn a_misspelled_variable_is_reported() {
        let names = "QUORATE_DATA QUORATE_PEER_CA QUORATE_CERT QUORATE_SECRET QUORATE_PORT_2379_TCP QUORATE_SERVICE_HOST \
                     QUORATE_CA QUORATE_LIMITS_WATCHES";
        let notices = unread_variables(&Vec::from_iter(names.split(' ').map(String::from)), false, false);
        assert_eq!(
            notices,
            ["no setting has these variables, so they are ignored: QUORATE_CA, QUORATE_LIMITS_WATCHES"]
        );
    }
}
