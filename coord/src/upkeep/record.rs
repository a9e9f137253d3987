//! A node tells the cluster of itself: when it starts, for its configuration or its release may be another one.

use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
};

use quorate_core::NodeId;
use quorate_runtime_tokio::{ProposeError, StateMismatch};
use tokio::time::sleep;
use tracing::warn;

use super::{
    Duty, Expelled, Fresh, RETRY,
    view::{Views, newest},
};
use crate::{
    machine::{Command, KvError, places},
    pb::command::{MemberRecord, MembersChange, members_change::Change},
};

/// Has the state know this node as it is. Once it does, others may correct it (a member can be moved) until the next start.
pub(super) async fn keep(duty: Duty, own: MemberRecord, fresh: Option<Fresh>, mut views: Views) {
    let id = NodeId(own.id);
    let mut told = false;
    if let Some(fresh) = fresh {
        if let Err(why) = duty.introduce(&own, &fresh).await {
            return duty.expel(why);
        }
        if let Some(error) = fresh.mark.and_then(|mark| fs::remove_file(mark).err()) {
            warn!(%error, "that the cluster knows of this node's store can't be written down");
        }
    }
    while let Some(view) = newest(&mut views).await {
        if let Some(known) = view.member(duty.cluster, own.id) {
            // Another cluster's members may have been forgotten, and with them this one. What an old state says of it may have been changed since.
            if known.format == 0 || !told && view.current && !is_known(&own, known) {
                told |= duty.change(0, Change::Record(own.clone())).await;
                // Until it is seen in the state.
                sleep(RETRY).await;
                continue;
            }
            told |= view.current;
        } else if view.was_removed(duty.cluster, own.id) {
            return duty.expel(Expelled::Removed { id });
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Reports a new store that the runtime has fenced because its node had another store before.
pub(super) async fn watch_fence(duty: Duty) {
    duty.node.stopped().await;
    if let Some(StateMismatch::Lost { node, .. }) = duty.node.state_mismatch() {
        duty.expel(Expelled::Reborn { id: node });
    }
}

impl Duty {
    /// The first word of a node whose store was made just now. The answer is the leader's, for one that has lost its store may not be sent the
    /// log any more.
    async fn introduce(&self, own: &MemberRecord, fresh: &Fresh) -> Result<(), Expelled> {
        let (mut unsure, mut noted) = (fresh.again, fresh.again);
        loop {
            // Whoever ends this process now: the next one knows that somebody may have heard.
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
                // It may have been this very node, a moment ago.
                Ok(Err(KvError::MemberExists)) if unsure => break,
                Ok(Err(KvError::MemberExists)) => {
                    // Nobody has heard of this very store: should it be started all the same, it is to ask again.
                    let _asked = fresh.mark.as_deref().map(File::create);
                    return Err(Expelled::Reborn { id: self.node.id() });
                }
                Err(ProposeError::Unknown { .. } | ProposeError::Reply { .. }) => unsure = true,
                // Not added yet, or nobody leads.
                Ok(Err(_)) | Err(_) => {}
            }
            sleep(RETRY).await;
        }
        Ok(())
    }
}

/// Writes into the mark that the cluster may have been told of this store; says whether that is on disk.
fn note(mark: Option<&Path>) -> bool {
    let Some(mark) = mark else { return true };
    let written = File::create(mark).and_then(|mut file| {
        file.write_all(b"the cluster may have heard of this store\n")?;
        file.sync_all()
    });
    if let Err(error) = &written {
        warn!(%error, mark = %mark.display(), "the cluster isn't told of this node yet: that can't be written down");
    }
    written.is_ok()
}

/// Does the state say what the node does?
fn is_known(own: &MemberRecord, known: &MemberRecord) -> bool {
    let mut client_urls = own.client_urls.clone();
    client_urls.sort();
    client_urls.dedup();
    (&own.name, own.format, &client_urls) == (&known.name, known.format, &known.client_urls)
        && (own.peer_urls.is_empty() || places(&own.peer_urls) == places(&known.peer_urls))
}
