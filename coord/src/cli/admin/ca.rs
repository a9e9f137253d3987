//! `quorate ca`: certificates for the nodes of a cluster, and the directory of one that is to join.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Component, Path, PathBuf},
};

use clap::Subcommand;
use quorate_core::NodeId;
use quorate_transport_quic::{
    ClusterId,
    pki::{Ca, Identity, PkiError, read_pem},
};

use crate::cli::{
    Failure, Result, client,
    escape::{escape, escape_path},
    node::config::{self, ClientTls, Member, NodeConfig, Tls, cluster_id},
    values,
};

const NEW: &str = "\
Nodes know each other by certificates. Whoever has the authority's key (ca.key)
can be any node: keep it where the nodes are not. What it issues is valid for
ten years. Any other authority will do as well, if its certificates are for
node-ID.CLUSTER.quorate.internal, and for servers and clients. `quorate dev` has
made one in DATA/ca.

Examples:
  quorate ca new ca --cluster 00c0ffee00c0ffee
  quorate ca new ca                     and an id for the cluster";

const ISSUE: &str = "\
For a member that was just added (`quorate member add`), --like and --peer have
its configuration written too. Take the directory to the new machine, and there:
quorate serve --config node-4/node.toml --join

Examples:
  quorate ca issue ca --id 1 --cluster 00c0ffee00c0ffee node-1
                                        node.pem, node.key and ca.pem in node-1
  quorate ca issue ca --id 4 --like node-1/node.toml --peer 10.0.0.4:2380 \\
      --client http://10.0.0.4:2379 node-4
                                        and a node.toml for node 4";

const EXAMPLES: &str = "\
Examples:
  quorate ca new ca                     an authority, and an id for its cluster
  quorate ca issue ca --id 4 --like node-1/node.toml --peer 10.0.0.4:2380 node-4
                                        all that node 4 needs to join";

/// `quorate ca`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Make a certificate authority for a cluster
    New(New),
    /// Issue a node's certificate, and write its configuration
    Issue(Issue),
}

/// `quorate ca new`.
#[derive(Debug, clap::Args)]
#[command(after_help = NEW)]
struct New {
    /// Where to put its certificate and its key
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The cluster's id: 16 hexadecimal digits; made up, and printed, if left out
    #[arg(long, value_name = "HEX", value_parser = cluster_id::parse)]
    cluster: Option<u64>,
}

/// `quorate ca issue`.
#[derive(Debug, clap::Args)]
#[command(after_help = ISSUE)]
struct Issue {
    /// Where the authority is
    #[arg(value_name = "CA")]
    ca: PathBuf,
    /// Where to put what the node needs
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The node's id
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,
    /// The cluster's id: 16 hexadecimal digits
    #[arg(long, value_name = "HEX", value_parser = cluster_id::parse, required_unless_present = "like")]
    cluster: Option<u64>,
    /// The configuration of a node that is there: write another for this one
    #[arg(long, value_name = "FILE", conflicts_with = "cluster", requires = "peer")]
    like: Option<PathBuf>,
    /// Where the others will reach it
    #[arg(long, value_name = "HOST:PORT", requires = "like", value_parser = values::peer)]
    peer: Option<String>,
    /// Where clients will reach it [default: only this machine]
    #[arg(long, value_name = "URL", requires = "like")]
    client: Option<quorate_coord::client::Endpoint>,
}

/// Does what is asked for.
pub(crate) fn run(args: Args) -> Result {
    match args.command {
        Command::New(new) => make(&new),
        Command::Issue(issue) => issue.run(),
    }
}

fn make(New { dir, cluster }: &New) -> Result {
    if Ca::is_in(dir) {
        return Err(Failure::new(format!(
            "{} holds an authority already: nothing was changed",
            dir.display()
        )));
    }
    let cluster = cluster.map_or_else(cluster_id::random, Ok)?;
    Ca::generate(ClusterId(cluster)).and_then(|ca| ca.save(dir)).map_err(|error| failed(&error))?;
    client::print(
        format!("an authority for cluster {} is in {}\n", cluster_id::show(cluster), escape_path(dir))
            .as_bytes(),
    )
}

impl Issue {
    fn run(self) -> Result {
        let Self { ca, dir, id, cluster, like, peer, client } = self;
        let config = match (&like, peer) {
            (Some(like), Some(peer)) => Some(configure(like, id, &peer, client)?),
            _ => None,
        };
        let cluster = config.as_ref().map(|config| config.cluster).or(cluster);
        let cluster = cluster.ok_or_else(|| Failure::new("--cluster is needed, or --like"))?;
        check_free(&dir, id, config.is_some())?;
        let authority = Ca::load(&ca, ClusterId(cluster)).map_err(|error| failed(&error))?;
        if let Some(like) = &like {
            check_trusted(&authority, &ca, like)?;
        }
        let issued = authority.issue(NodeId(id)).map_err(|error| failed(&error))?;
        issued.save(&dir).map_err(|error| failed(&error))?;
        let shown = escape_path(&dir);
        let mut text =
            format!("a certificate for node {id} of cluster {} is in {shown}\n", cluster_id::show(cluster));
        if let Some(mut config) = config {
            let head = "# Written by `quorate ca issue`; what is not here is as by default.\n";
            config::write(&dir.join("node.toml"), head, &config)?;
            text.push_str(&format!(
                "and its configuration. On its machine, once it was added: quorate serve --config {} --join\n",
                escape_path(&dir.join("node.toml"))
            ));
            let files = config.client_tls.iter_mut().flat_map(ClientTls::files);
            // What is in the directory already goes with it.
            let outside = |part: Component<'_>| matches!(part, Component::RootDir | Component::ParentDir);
            let missing = files.filter(|file| file.components().any(outside) || !dir.join(file).exists());
            let missing: Vec<_> = missing.map(|file| file.display().to_string()).collect();
            if !missing.is_empty() {
                let missing = escape(missing.join(", "));
                text.push_str(&format!("Put there first what its [client-tls] names: {missing}\n"));
            }
        }
        client::print(text.as_bytes())
    }
}

/// Is the directory for another node, or has it a configuration that would be lost?
fn check_free(dir: &Path, id: u64, configures: bool) -> Result {
    let file = |name: &str| dir.join(name);
    let there = Identity::load(&file("node.pem"), &file("node.key"), &file("ca.pem"));
    let shown = dir.display();
    if let Some(other) = there.ok().map(|there| there.node().0).filter(|there| *there != id) {
        return Err(Failure::new(format!("{shown} is node {other}'s: nothing was changed")));
    }
    if configures && file("node.toml").exists() {
        let hint = "for a new certificate alone, give --cluster in place of --like";
        return Err(Failure::new(format!("{shown} has a node.toml already: nothing was changed ({hint})")));
    }
    Ok(())
}

/// Does the node of this configuration take certificates of that authority? If it can't be told from here, nothing is said.
fn check_trusted(authority: &Ca, place: &Path, like: &Path) -> Result {
    let Some(Tls { ca, .. }) = NodeConfig::read(like)?.tls else { return Ok(()) };
    match read_pem(&ca) {
        Ok(trusted) if !trusted.contains(authority.certificate().trim()) => Err(Failure::new(format!(
            "the authority in {} is not among those that {} names ({}): the others would refuse the new node",
            place.display(),
            like.display(),
            ca.display()
        ))),
        _ => Ok(()),
    }
}

fn failed(error: &PkiError) -> Failure {
    Failure::new(error.to_string())
}

/// Node `id`, in the cluster of the one that the file `like` is for.
fn configure(
    like: &Path,
    id: u64,
    peer: &str,
    client: Option<quorate_coord::client::Endpoint>,
) -> Result<NodeConfig> {
    let folder = like.parent().unwrap_or(Path::new("."));
    let mut like = NodeConfig::read(like)?;
    // It is to find in its own directory what the other one finds in its.
    for file in like.client_tls.iter_mut().flat_map(ClientTls::files) {
        if let Ok(own) = file.strip_prefix(folder) {
            *file = own.to_owned();
        }
    }
    if like.id == id {
        return Err(Failure::new(format!("that is the configuration of node {id} itself: take another's")));
    }
    let url = client.map(|client| client.decided(like.client_tls.is_some()).to_string());
    let mut members = like.members;
    members.retain(|member| member.id != id);
    members.push(Member { id, peer: peer.to_owned(), client: url.clone() });
    members.sort_by_key(|member| member.id);
    let config = NodeConfig {
        id,
        data: "store".into(),
        listen_client: url.as_deref().map_or(Ok(config::default_client()), listen)?,
        listen_peer: listen(peer)?,
        metrics: None,
        tls: Some(Tls { ca: "ca.pem".into(), cert: "node.pem".into(), key: "node.key".into() }),
        members,
        ..like
    };
    config.validate()?;
    Ok(config)
}

/// Where to listen to be reached there: at that address, or at all if it is a name.
fn listen(place: &str) -> Result<SocketAddr> {
    let place = place.split_once("://").map_or(place, |(_, place)| place);
    if let Ok(address) = place.parse() {
        return Ok(address);
    }
    let port = place.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let port = port.ok_or_else(|| Failure::new(format!("\"{place}\" has no port")))?;
    Ok(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port))
}
