//! Flags for the background controllers, named as in etcd, and for the first start. The former override
//! `--config`.

use super::{
    config::{self, Compaction, NodeConfig},
    plan::Plan,
};
use crate::{Failure, Result};

/// Flags for the quota, auto-compaction and the learner limit.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Space and history")]
pub(crate) struct UpkeepArgs {
    /// Refuse writes when the state reaches this size; 0 means 2 GiB, and a negative value disables the quota
    #[arg(long, value_name = "BYTES", allow_negative_numbers = true)]
    quota_backend_bytes: Option<i64>,
    /// Auto-compaction mode: periodic or revision
    #[arg(long, value_name = "MODE", requires = "auto_compaction_retention")]
    auto_compaction_mode: Option<String>,
    /// History to keep: a duration such as 1h, a number of hours, or (in revision mode) of revisions; 0 keeps
    /// all [default: 1h; with --id or --config, 0]
    #[arg(long, value_name = "RETENTION")]
    auto_compaction_retention: Option<String>,
    /// Maximum number of learners, excluding new voters that are still catching up
    #[arg(long, value_name = "COUNT")]
    max_learners: Option<usize>,
}

impl UpkeepArgs {
    /// Overrides the settings in `plan` with the flags that were given.
    pub(crate) fn apply(self, plan: &mut Plan) {
        plan.quota_backend_bytes = self.quota_backend_bytes.unwrap_or(plan.quota_backend_bytes);
        plan.max_learners = self.max_learners.unwrap_or(plan.max_learners);
        if let Some(retention) = self.auto_compaction_retention {
            let before = plan.auto_compaction.take().map(|before| before.mode);
            let mode = self.auto_compaction_mode.or(before).unwrap_or_else(config::periodic);
            plan.auto_compaction = Some(Compaction { mode, retention });
        }
    }
}

/// Flags that create a store at a node's first start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args)]
pub(crate) struct FirstStart {
    /// Create the store of an initial member. First start only; fails if a store exists
    #[arg(long)]
    pub(crate) bootstrap: bool,
    /// Create the store of a member added to a running cluster. First start only; fails if a store exists
    #[arg(long, conflicts_with = "bootstrap")]
    pub(crate) join: bool,
}

impl FirstStart {
    /// Returns whether a store must be created.
    pub(crate) const fn makes_store(self) -> bool {
        self.bootstrap || self.join
    }

    /// Returns the voters at the start of the new store's log.
    ///
    /// # Errors
    /// If there would be none.
    pub(crate) fn voters(self, config: &NodeConfig) -> Result<Vec<u64>> {
        let all = config.members.iter().map(|member| member.id);
        if !self.join {
            return Ok(all.collect());
        }
        // A joining node becomes a member only through a membership that the leader replicates.
        let others: Vec<u64> = all.filter(|id| *id != config.id).collect();
        if others.is_empty() {
            return Err(Failure::new(
                "members: to join a cluster, list at least one existing member besides this node",
            ));
        }
        Ok(others)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_flags_keep_the_settings_of_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        let text = "format = 1\nid = 1\ncluster = \"00c0ffee00c0ffee\"\ndata = \"store\"\nlisten-client = \"127.0.0.1:1\"\n\
            [auto-compaction]\nmode = \"revision\"\nretention = \"1000\"\n\
            [[members]]\nid = 1\npeer = \"127.0.0.1:2\"\n";
        std::fs::write(&file, text).unwrap();
        let compaction = |mode: Option<&str>, retention: Option<&str>| {
            let mut plan =
                Plan::manual(NodeConfig::read(&file).unwrap(), FirstStart { bootstrap: false, join: false });
            let [auto_compaction_mode, auto_compaction_retention] =
                [mode, retention].map(|flag| flag.map(str::to_owned));
            let (quota_backend_bytes, max_learners) = (None, None);
            UpkeepArgs { quota_backend_bytes, auto_compaction_mode, auto_compaction_retention, max_learners }
                .apply(&mut plan);
            let Compaction { mode, retention } = plan.auto_compaction.unwrap();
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
