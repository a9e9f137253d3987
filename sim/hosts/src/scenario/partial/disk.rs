//! Delays a process's syncs with `strace`. A preloaded library would miss those of a Go program such as etcd.

use std::{
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result};

use crate::cluster::Node;

/// The syncs are slow until this is dropped.
pub(super) struct SlowDisk(Child);

impl SlowDisk {
    pub(super) fn of(node: &Node, delay: Duration) -> Result<Self> {
        let mut command = Command::new("strace");
        command.args(["--follow-forks", "--quiet=all", "--output=/dev/null", "--trace=fsync,fdatasync"]);
        command.arg(format!("--inject=fsync,fdatasync:delay_enter={}ms", delay.as_millis()));
        command.arg(format!("--attach={}", node.pid().context("the node does not run")?));
        command.stdin(Stdio::null()).spawn().map(Self).context("can't run strace")
    }

    /// Fails if the delay has not been in effect.
    pub(super) fn end(mut self) -> Result<()> {
        self.0.try_wait()?.map_or(Ok(()), |status| anyhow::bail!("strace has ended early: {status}"))
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}
