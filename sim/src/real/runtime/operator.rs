//! The operator, who changes the membership, makes mistakes and repairs them as `docs/operations.md` says.
//!
//! Mistakes stay within what `docs/faults.md` promises to detect: one node of at least three at a time, and only
//! when every other member remembers the state that it loses.

use std::sync::Arc;

use quorate_core::{ChangeOp, GroupId, Index, Membership, MembershipChange, NodeId, Transition};
use quorate_runtime_tokio::Host;
use tokio::task::JoinHandle;

use super::{
    cluster::{Cluster, DiskChange, Member, Replica},
    plan::{Chore, Procedure},
    probe::{Probe, Top},
};
use crate::{
    Count,
    real::env::{Exit, lock, sleep},
    rng::{Purpose, Rng},
};

/// How often the operator looks at the cluster while waiting, in µs.
const POLL: u64 = 100_000;

/// Starts the operator's tasks. They end after the fault phase, once the membership is repaired.
pub(super) fn start(cluster: &Arc<Cluster>) -> [JoinHandle<()>; 2] {
    let (run, next) = (&cluster.run, NodeId(cluster.plan.nodes as u64 + 1));
    let operator = Operator { cluster: cluster.clone(), rng: run.rng(Purpose::Operator), next };
    [run.spawn(operator.work()), run.spawn(do_chores(cluster.clone()))]
}

async fn do_chores(cluster: Arc<Cluster>) {
    let (run, plan) = (&cluster.run, &cluster.plan);
    let (mut rng, mut groups) = (run.rng(Purpose::Operator), Vec::new());
    while !plan.chores.is_empty() && run.during_faults(rng.exponential(1_000_000)).await {
        let (chore, group) = (rng.pick(&plan.chores), rng.index(plan.groups));
        let Some(any) = cluster.any(group, &mut rng) else { continue };
        let to = rng.chance(0.5).then(|| any.node.id());
        let leader = cluster.leader(group).filter(|_| chore == Chore::Transfer);
        let Replica { node, host, process, reopen, .. } = leader.unwrap_or(any);
        run.note(|| format!("g{} operator: {chore:?} at n{}", group + 1, node.id()));
        // Any of them may fail under faults.
        let done = async {
            match chore {
                Chore::Transfer => {
                    run.count(Count::Transfers);
                    run.add(Count::Transferred, node.transfer_leadership(to).await.is_ok().into());
                }
                Chore::Campaign => run.add(Count::Meddling, node.campaign().await.is_ok().into()),
                Chore::Snapshot => drop(node.snapshot().await),
                Chore::Reclaim => drop(node.reclaim().await),
                Chore::Reopen => {
                    run.count(Count::Reopened);
                    reopen.set();
                }
                Chore::Group if process.lost_state.is_set() => {}
                Chore::Group => drop(add_and_remove_group(&cluster, &host, &mut groups).await),
                Chore::SnapshotRot => {
                    let flipped = cluster.harness.servers[0].drive.rot(".snapshot");
                    run.note(|| format!("slot 0 has a flipped bit at {flipped:?}"));
                }
            }
        };
        process.ended.unless(done).await;
    }
}

/// A group on one host, and whether it exists, if that is known.
type ExtraGroup = (NodeId, GroupId, Option<bool>);

/// Also checks that the creations and removals in `known` have lasted. Ends at the first error.
async fn add_and_remove_group(cluster: &Cluster, host: &Host, known: &mut Vec<ExtraGroup>) -> Option<()> {
    let (id, stored) = (host.id(), host.groups().await.ok()?);
    for (_, group, exists) in known.iter().filter(|(node, ..)| *node == id) {
        if *exists == Some(!stored.contains(group)) {
            cluster
                .run
                .fail("groups", format!("node {id} has lost the creation or removal of group {group}"));
        }
    }
    let group = GroupId(100 + known.len() as u64);
    known.push((id, group, None));
    let (.., exists) = known.last_mut()?;
    host.create(group, Membership::of_voters([id])).await.ok()?;
    *exists = Some(true);

    let ledger = cluster.app.ledger(&cluster.run, group);
    let machine = Top::Plain(Probe::new(cluster.app.machine.create(), ledger, id, 0, None));
    let node = host.group(group).start(machine).await.ok()?;
    node.until_applied(Index(1)).await.ok()?;
    drop(node.snapshot().await);
    node.shutdown().await;

    *exists = None;
    host.remove(group).await.ok()?;
    *exists = Some(false);
    Some(())
}

struct Operator {
    cluster: Arc<Cluster>,
    rng: Rng,
    /// The lowest unused id.
    next: NodeId,
}

impl Operator {
    async fn work(mut self) {
        let cluster = self.cluster.clone();
        let (run, procedures) = (&cluster.run, &cluster.plan.procedures);
        while !procedures.is_empty() && run.during_faults(self.rng.exponential(3_000_000)).await {
            let (procedure, members) = (self.rng.pick(procedures), cluster.members());
            let member = &members[self.rng.index(members.len())];
            let id = member.id;
            run.note(|| format!("operator: {procedure:?} n{id}"));
            match procedure {
                Procedure::Swap => self.swap(member).await,
                Procedure::Demote => {
                    self.change(&[ChangeOp::Demote(id)], |now| !now.is_voter(id)).await;
                    self.change(&[ChangeOp::Promote(id)], |now| now.is_voter(id)).await;
                }
                Procedure::Wipe | Procedure::OldCopy | Procedure::StoreRot => {
                    if self.harm(member, procedure).await {
                        self.replace(member).await;
                    }
                }
            }
        }
    }

    fn voters(&self) -> Vec<NodeId> {
        self.cluster.members().iter().map(|member| member.id).collect()
    }

    /// Starts a node with a new id, which waits to be added.
    fn provision(&mut self) -> NodeId {
        let id = self.next;
        self.next.0 += 1;
        self.cluster.provision(id, &self.voters());
        self.cluster.run.count(Count::Provisioned);
        id
    }

    async fn add(&mut self) {
        let id = self.provision();
        self.change(&[ChangeOp::Join(id)], |now| now.is_voter(id)).await;
    }

    async fn remove(&mut self, member: &Member) {
        self.change(&[ChangeOp::Remove(member.id)], |now| !now.contains(member.id)).await;
        self.cluster.retire(member).await;
        self.cluster.run.count(Count::Removed);
    }

    async fn swap(&mut self, member: &Member) {
        // With fewer voters, a new one must catch up before it votes (decision 34).
        if self.voters().len() >= 3 && self.rng.chance(0.5) {
            let id = self.provision();
            self.change(&[ChangeOp::AddVoter(id), ChangeOp::Remove(member.id)], |now| now.is_voter(id)).await;
            // Until it has the log, it is no substitute for a voter that the next procedure takes away.
            self.until_known(|member| member.id == id, &|now: &Membership| now.is_voter(id)).await;
        } else {
            self.add().await;
        }
        self.remove(member).await;
    }

    async fn replace(&mut self, member: &Member) {
        self.remove(member).await;
        self.add().await;
        self.cluster.run.count(Count::Replaced);
    }

    /// Damages a member's disk and restarts it. Returns `false` if the fault phase ended first.
    async fn harm(&mut self, member: &Member, procedure: Procedure) -> bool {
        let cluster = self.cluster.clone();
        let (run, mut voters) = (&cluster.run, self.voters());
        let others: Vec<NodeId> = voters.iter().copied().filter(|id| *id != member.id).collect();
        let (disk_change, copied) = match procedure {
            Procedure::Wipe => {
                // The node is either bootstrapped again or started as if it were joining.
                let joins = self.rng.chance(0.5);
                voters.retain(|id| !joins || *id != member.id);
                (DiskChange::Wipe(voters), None)
            }
            Procedure::OldCopy => (DiskChange::OldCopy(member.server.drive.copy()), Some(run.now())),
            _ => (DiskChange::Rot, None),
        };
        while !others.iter().all(|other| cluster.harness.transports.remembers(*other, member.id) > copied) {
            if !run.during_faults(POLL).await {
                return false;
            }
        }
        *lock(&member.disk_change) = Some(disk_change);
        match member.server.process() {
            Some(process) if self.rng.chance(0.5) => process.terminate.set(),
            Some(process) => drop(process.end(Exit::Killed)),
            None => {}
        }
        while lock(&member.disk_change).is_some() {
            sleep(POLL).await;
        }
        // A flipped bit may be harmless, but lost state must be noticed.
        if member.lost_state.is_set() {
            member.refused.wait().await;
        }
        run.during_faults(self.rng.below(2_000_000)).await;
        true
    }

    /// Requests a change in every group until `done` holds for its committed membership.
    async fn change(&mut self, ops: &[ChangeOp], done: impl Fn(&Membership) -> bool) {
        let cluster = self.cluster.clone();
        for group in 0..cluster.plan.groups {
            let transition = self.rng.pick(&[Transition::Auto, Transition::Auto, Transition::Implicit]);
            while !has_committed(cluster.leader(group), &done).await {
                if let Some(Replica { node, process, .. }) = cluster.leader(group) {
                    let change = node.change_membership(MembershipChange { ops: ops.to_vec(), transition });
                    let result = process.ended.unless(change).await;
                    cluster
                        .run
                        .note(|| format!("g{} operator: {ops:?} at n{}: {result:?}", group + 1, node.id()));
                    cluster.run.add(Count::Changed, matches!(result, Some(Ok(_))).into());
                }
                sleep(POLL).await;
            }
        }
        // A node with a damaged snapshot asks the members that it knows, so it must not fall far behind.
        if cluster.plan.chores.contains(&Chore::SnapshotRot) {
            let stays = |member: &Member| !ops.contains(&ChangeOp::Remove(member.id));
            self.until_known(|member| member.server.slot == 0 && stays(member), &done).await;
        }
    }

    /// Waits until `done` holds in all groups of the chosen members.
    async fn until_known(&self, chosen: impl Fn(&Member) -> bool, done: &impl Fn(&Membership) -> bool) {
        for member in self.cluster.members() {
            for group in 0..self.cluster.plan.groups {
                while chosen(&member) && !has_committed(member.replica(group), done).await {
                    sleep(POLL).await;
                }
            }
        }
    }
}

/// Returns whether `replica` runs, and has committed a membership that is not joint and satisfies `done`.
async fn has_committed(replica: Option<Replica>, done: &impl Fn(&Membership) -> bool) -> bool {
    let Some(Replica { node, process, .. }) = replica else { return false };
    let Some(Ok(status)) = process.ended.unless(node.status()).await else { return false };
    let now = status.raft;
    done(&now.membership) && !now.membership.is_joint() && now.membership_index <= now.commit
}
