//! The command line of `quorate cluster`.

use std::{env, path::PathBuf, time::Duration};

use clap::builder::{PathBufValueParser, TypedValueParser};
use quorate_transport_quic::Credentials;

use super::Failure;
use crate::{
    env::replay_note::Place,
    formation::address::Address,
    settings::{self, SECRET_VARIABLE, Trust, redact::redact},
};

pub(super) const EXAMPLES: &str = "\
Reaches the nodes of an application or of the server over their peer ports (UDP), if they have an
advertised address and no --id. It needs their secret, in QUORATE_SECRET or --secret-file, or a peer certificate.
A MEMBER is an id (3 or id=3), a name or an address.

Examples:
  export QUORATE_PEERS=a:7000,b:7000,c:7000
  quorate cluster status                     exits with 1 if anything is wrong
  quorate cluster safe-to-stop b:7000        before each step of a rolling restart
  quorate cluster remove 3                   for a machine that is gone for good
  quorate cluster backup --json | jq -r .file

Exit codes:
  0  success
  1  failure, and nothing was changed; or a check found a problem
  2  invalid usage
  3  it is unknown whether the change was made: check with `status`";

const RECOVERY: &str = "\
Use it only if a majority of the voters is lost for good. If they can come back, start them
instead: that loses nothing. Stop the node first. Without --yes, this shows the end of the node's
log and asks, so that you can choose the survivor with the newest.

It keeps the node's files in DIR/before-recovery-1. From a damaged directory it takes what is
intact, and says what is not.";

#[derive(Debug, clap::Subcommand)]
pub(super) enum Task {
    /// Show each member and its problems, and how many more failures the cluster survives
    Status,
    /// Exit with 0 if the other voters can commit without this member
    SafeToStop { member: String },
    #[command(flatten)]
    Change(Change),
    /// For an application: drop a step that hangs or aborts on the nodes, at their next start
    Skip {
        /// The step as a node's log or status names it, such as 1234 or 1234.0
        step: Place,
    },
    /// Make a stopped node the only member of a new cluster
    #[command(after_help = RECOVERY)]
    Recover {
        /// Data directory of the surviving node
        #[arg(value_parser = path())]
        dir: PathBuf,
        /// Accept that writes which this node has not received are lost
        #[arg(long, required_unless_present = "undo")]
        force_single: bool,
        /// Put back the files from before the last recovery, unless its cluster has served
        #[arg(long, conflicts_with = "force_single")]
        undo: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum Change {
    /// Remove a member for good
    Remove { member: String },
    /// Add a member that does not vote; then start a node at its address
    AddLearner {
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    /// Make a learner a voter
    Promote { member: String },
    /// Transfer leadership, by default to the most up-to-date voter
    MoveLeader { member: Option<String> },
    /// Have a member write a backup: to its backup directory, or else to its data directory
    Backup {
        /// The member [default: a ready one, if possible not the leader]
        member: Option<String>,
        /// Save that member's own state, even if it is disputed
        #[arg(long, requires = "member")]
        unconfirmed: bool,
    },
    /// Have a member take a snapshot, and compact its log
    Snapshot { member: String },
    /// After a restore or a recovery: run deliveries and leader tasks, or grant leases at once
    Resume,
    /// Forget what the archive and the backup directories have held, so that empty ones are used. Deletes nothing
    ResetBackups,
    /// For an application: switch to the version of the newest release; earlier releases cannot start afterwards
    SwitchVersion,
    /// For an application: end a dispute, and replace every other state with this member's, even a majority's
    KeepState {
        #[arg(required_unless_present = "dir")]
        member: Option<String>,
        /// Also begin to roll back the build that this member runs
        #[arg(long)]
        rollback: bool,
        /// In place of a member: the data directory of a stopped node, which keeps whatever its next start computes
        #[arg(long, value_parser = path(), conflicts_with_all = ["member", "rollback"])]
        dir: Option<PathBuf>,
    },
    /// For an application: set its time to that of the nodes' clocks, even if it goes back
    ResetClock,
}

#[derive(Debug, clap::Args)]
pub(super) struct Connection {
    /// Addresses of some or all nodes [default: QUORATE_ADVERTISE]
    #[arg(long, global = true, env = "QUORATE_PEERS", hide_env_values = true, value_name = "HOST:PORT")]
    peers: Vec<String>,
    /// File with the cluster's secret, in place of QUORATE_SECRET
    #[arg(long, global = true, env = "QUORATE_SECRET_FILE", hide_env_values = true)]
    #[arg(value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// CA certificate of the peers (PEM), in place of a secret
    #[arg(long, global = true, env = "QUORATE_PEER_CA", hide_env_values = true)]
    #[arg(value_name = "FILE")]
    ca: Option<PathBuf>,
    /// A peer certificate (PEM)
    #[arg(long, global = true, env = "QUORATE_PEER_CERT", hide_env_values = true)]
    #[arg(value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Its private key (PEM)
    #[arg(long, global = true, env = "QUORATE_PEER_KEY", hide_env_values = true)]
    #[arg(value_name = "FILE")]
    key: Option<PathBuf>,
    /// How long a change may take [default: 30s; for a backup, a snapshot, a switch or a state, 1h]
    #[arg(long, global = true, value_name = "SECONDS", value_parser = timeout)]
    pub(super) timeout: Option<Duration>,
}

fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(settings::path)
}

fn timeout(text: &str) -> Result<Duration, String> {
    let time = settings::seconds(text)?;
    let is_usable = !time.is_zero() && time.as_secs() <= 366 * 86_400;
    if is_usable { Ok(time) } else { Err("it must be above 0, and at most 366d".into()) }
}

/// Returns where the cluster's secret is. A file takes precedence over the variable.
fn shared_secret(file: Option<PathBuf>) -> Result<Trust, Failure> {
    match file {
        Some(file) => Ok(Trust::SecretFile(file)),
        None if env::var_os(SECRET_VARIABLE).is_some() => Ok(Trust::SecretVariable),
        None => Err(Failure::usage(format!(
            "the cluster's secret is required: set {SECRET_VARIABLE} or --secret-file, or give --ca, --cert \
             and --key"
        ))),
    }
}

impl Connection {
    pub(super) fn peers(&self) -> Result<Vec<Address>, Failure> {
        let own = env::var("QUORATE_ADVERTISE").ok().filter(|_| self.peers.is_empty());
        let given: Vec<_> =
            self.peers.iter().chain(&own).map(|it| settings::unquote(it).to_owned()).collect();

        match Address::parse_list(&given) {
            Ok(peers) if peers.is_empty() => {
                Err(Failure::usage("give the address of at least one node, in --peers or QUORATE_PEERS"))
            }
            Ok(peers) => Ok(peers),
            Err(why) => Err(Failure::usage(redact(&format!("peers: {why}")))),
        }
    }

    pub(super) fn credentials(&self) -> Result<Credentials, Failure> {
        // clap would repeat a wrong value, which may be the private key itself.
        let file = |flag: &str, written: &Option<PathBuf>| {
            let path = written.as_ref().map(settings::path).transpose();
            path.map_err(|why| Failure::usage(format!("--{flag}: {why}")))
        };
        let ca = file("ca", &self.ca)?;
        let cert = file("cert", &self.cert)?;
        let key = file("key", &self.key)?;
        let secret_file = file("secret-file", &self.secret_file)?;

        let trust = match (ca, cert, key) {
            (Some(ca), Some(cert), Some(key)) => Trust::Certificates { ca, cert, key },
            (None, None, None) => shared_secret(secret_file)?,
            _ => return Err(Failure::usage("--ca, --cert and --key are needed together")),
        };
        trust.load().map_err(|why| Failure::usage(redact(&why)))
    }
}
