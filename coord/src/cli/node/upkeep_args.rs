//! The flags that say what a node does by itself: as etcd's. They count before the file of `--config`.

use quorate_coord::{
    server::Cluster,
    upkeep::{Book, Fresh, Network, Options},
};

use super::config::{self, Compaction, NodeConfig};
use crate::cli::{Failure, Result};

/// What a node does by itself.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Space and history")]
pub(crate) struct UpkeepArgs {
    /// Refuse writes when the state takes so many bytes; 0: 2 GiB, below 0: never
    #[arg(long, value_name = "BYTES", allow_negative_numbers = true)]
    quota_backend_bytes: Option<i64>,
    /// Forget old revisions by themselves: periodic or revision
    #[arg(long, value_name = "MODE", requires = "auto_compaction_retention")]
    auto_compaction_mode: Option<String>,
    /// What stays: a time such as 1h, or hours; of revisions their number. 0: all
    #[arg(long, value_name = "HOW MUCH")]
    auto_compaction_retention: Option<String>,
    /// Let so many members have no vote, beside those that are about to be given one
    #[arg(long, value_name = "COUNT")]
    max_learners: Option<usize>,
}

impl UpkeepArgs {
    /// Puts them in the place of what the file says.
    ///
    /// # Errors
    /// If the configuration is not valid then.
    pub(crate) fn apply(self, config: &mut NodeConfig) -> Result {
        config.quota_backend_bytes = self.quota_backend_bytes.unwrap_or(config.quota_backend_bytes);
        config.max_learners = self.max_learners.unwrap_or(config.max_learners);
        if let Some(retention) = self.auto_compaction_retention {
            let before = config.auto_compaction.take().map(|before| before.mode);
            let mode = self.auto_compaction_mode.or(before).unwrap_or_else(config::periodic);
            config.auto_compaction = Some(Compaction { mode, retention });
        }
        config.validate()
    }
}

/// The same for the node.
pub(crate) fn options(
    config: &NodeConfig,
    cluster: Cluster,
    network: Network,
    fresh: Option<Fresh>,
) -> Result<Options> {
    let auto_compaction = config.auto_compaction.as_ref().map_or(Ok(None), Compaction::parse)?;
    let max_learners = config.max_learners;
    Ok(Options { fresh, max_learners, auto_compaction, ..Options::new(cluster, network) })
}

/// The file in which a node keeps where the members were last.
pub(crate) fn book(config: &NodeConfig) -> Book {
    Book::open(&config.data.join("members.toml"), config.cluster)
}

/// What the program was asked to make before it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args)]
pub(crate) struct Begin {
    /// Make the node's store, as one of the first members; only at its very first start. Refused if there is one
    #[arg(long)]
    pub(crate) bootstrap: bool,
    /// Make the node's store, for a member that was added to a cluster that runs; only at its very first start. Refused if
    /// there is one
    #[arg(long, conflicts_with = "bootstrap")]
    pub(crate) join: bool,
}

impl Begin {
    /// Is there a store to be made?
    pub(crate) const fn makes_store(self) -> bool {
        self.bootstrap || self.join
    }

    /// Who has a vote at the beginning of the store's log.
    ///
    /// # Errors
    /// If nobody has.
    pub(crate) fn voters(self, config: &NodeConfig) -> Result<Vec<u64>> {
        let all = config.members.iter().map(|member| member.id);
        if !self.join {
            return Ok(all.collect());
        }
        // A node that joins is in no membership but one that its leader sends.
        let others: Vec<u64> = all.filter(|id| *id != config.id).collect();
        if others.is_empty() {
            return Err(Failure::new(
                "members: to join a cluster, name at least one node that is in it, beside this one",
            ));
        }
        Ok(others)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_flags_leave_out_is_as_the_file_says() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        let text = "format = 1\nid = 1\ncluster = \"00c0ffee00c0ffee\"\ndata = \"store\"\nlisten-client = \"127.0.0.1:1\"\n\
            [auto-compaction]\nmode = \"revision\"\nretention = \"1000\"\n\
            [[members]]\nid = 1\npeer = \"127.0.0.1:2\"\n";
        std::fs::write(&file, text).unwrap();
        let compaction = |mode: Option<&str>, retention: Option<&str>| {
            let mut config = NodeConfig::read(&file).unwrap();
            let [auto_compaction_mode, auto_compaction_retention] =
                [mode, retention].map(|flag| flag.map(str::to_owned));
            let (quota_backend_bytes, max_learners) = (None, None);
            UpkeepArgs { quota_backend_bytes, auto_compaction_mode, auto_compaction_retention, max_learners }
                .apply(&mut config)
                .unwrap();
            let Compaction { mode, retention } = config.auto_compaction.unwrap();
            (mode, retention)
        };
        let is = |mode: &str, retention: &str| (mode.to_owned(), retention.to_owned());
        assert_eq!(compaction(None, None), is("revision", "1000"));
        std::fs::write(&file, text.replace("\"1000\"", "1000")).unwrap();
        assert_eq!(compaction(None, None), is("revision", "1000"), "a number is one");
        assert_eq!(compaction(None, Some("5000")), is("revision", "5000"));
        assert_eq!(compaction(Some("periodic"), Some("1h")), is("periodic", "1h"));
    }
}
