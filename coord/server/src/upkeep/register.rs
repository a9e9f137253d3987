//! Registers the new store of a node with a configured id, which fails if that id has had a store before.

use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
};

use quorate_coord_api::pb::command::{MemberRecord, MembersChange, members_change::Change};
use quorate_coord_machine::{Command, KvError};
use quorate_runtime_tokio::{ProposeError, StateMismatch};
use tokio::{sync::oneshot, time::sleep};
use tracing::warn;

use super::{Context, Expelled, Fresh, RETRY};

/// Registers the store, and then notifies `done`.
pub(super) async fn run(ctx: Context, own: MemberRecord, fresh: Fresh, done: oneshot::Sender<()>) {
    if let Err(why) = ctx.introduce(&own, &fresh).await {
        return ctx.expel(why);
    }
    if let Some(error) = fresh.mark.and_then(|mark| fs::remove_file(mark).err()) {
        warn!(%error, "cannot remove the new-store marker file");
    }
    let _stopped = done.send(());
}

/// Reports a new store that the runtime has fenced because its node had another store before.
pub(super) async fn watch_fence(ctx: Context) {
    ctx.node.stopped().await;
    if let Some(StateMismatch::Lost { node, .. }) = ctx.node.state_mismatch() {
        ctx.expel(Expelled::Reborn { id: node });
    }
}

impl Context {
    /// Registers a new store. It relies on the leader's reply, because a node that has lost its store may no
    /// longer receive the log.
    async fn introduce(&self, own: &MemberRecord, fresh: &Fresh) -> Result<(), Expelled> {
        let (mut unsure, mut noted) = (fresh.again, fresh.again);
        loop {
            // Write the marker first, so that after a crash the next run knows it may have registered.
            let leader = self.node.leadership().borrow().leader;
            if leader.is_some() && !noted {
                noted = note(fresh.mark.as_deref());
            }
            if leader.is_none() || !noted {
                sleep(RETRY).await;
                continue;
            }
            let first = Some(Change::First(own.clone()));
            let change = Command::Members(MembersChange { cluster: self.cluster, term: 0, change: first });
            match self.node.propose(change.encode()).await.map(|reply| reply.result) {
                Ok(Ok(_)) => break,
                // An earlier attempt by this node may have succeeded.
                Ok(Err(KvError::MemberExists)) if unsure => break,
                Ok(Err(KvError::MemberExists)) => {
                    // This store is not registered. Empty the marker so that a restart checks again.
                    let _asked = fresh.mark.as_deref().map(File::create);
                    return Err(Expelled::Reborn { id: self.node.id() });
                }
                Err(ProposeError::Unknown { .. } | ProposeError::Reply { .. }) => unsure = true,
                // The node has not been added yet, or there is no leader.
                Ok(Err(_)) | Err(_) => {}
            }
            sleep(RETRY).await;
        }
        Ok(())
    }
}

/// Records in the marker file that this store may have been registered. Returns whether that is durable.
fn note(mark: Option<&Path>) -> bool {
    let Some(mark) = mark else { return true };
    let written = File::create(mark).and_then(|mut file| {
        file.write_all(b"the cluster may have heard of this store\n")?;
        file.sync_all()
    });
    if let Err(error) = &written {
        warn!(%error, mark = %mark.display(), "cannot write the new-store marker file; delaying registration");
    }
    written.is_ok()
}
