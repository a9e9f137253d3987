//! The `learner` workload: the operator adds the last host as a learner, and promotes it later.

use std::sync::Arc;

use quorate::{Error, Node, members::MembershipError};

use super::{hosts::World, operator::POLL, releases::First};
use crate::{
    real::env::{lock, sleep},
    rng::Purpose,
};

const PROMOTIONS: &str = "learners promoted";

struct Operator<'a> {
    world: &'a World,
    slot: usize,
    promote_at: u64,
    /// Whether a request to promote the learner may have taken effect.
    may_vote: bool,
}

pub(super) async fn operate(world: Arc<World>, slot: usize) {
    let mut rng = world.run.rng(Purpose::Operator);
    let promote_at = rng.below(2 * world.plan.duration);
    let mut operator = Operator { world: &world, slot, promote_at, may_vote: false };
    loop {
        sleep(POLL).await;
        let Some(running) = world.any_running(&mut rng) else { continue };
        running.process.ended.unless(operator.step(running.node.typed())).await;
    }
}

impl Operator<'_> {
    async fn step(&mut self, node: &Node<First>) -> Result<(), Error> {
        let World { run, hosts, learner_added, .. } = self.world;
        let address = lock(&hosts[self.slot].state).address.clone();
        let is_running = lock(&hosts[self.slot].state).running.is_some();
        let members = node.members().await?;
        match members.iter().find(|member| member.address.as_ref() == Some(&address)) {
            None if !learner_added.is_set() => drop(node.add_learner(&address).await),
            Some(member) if member.is_voter && !self.may_vote => {
                run.fail("learner", format!("node {} votes, but was never promoted", member.id));
            }
            Some(member) if !learner_added.is_set() => {
                // A crash can cancel the call, whose outcome is then unknown.
                let might_vote = std::mem::replace(&mut self.may_vote, true);
                match node.promote(member.id).await {
                    Err(Error::Membership(MembershipError::LearnerNotReady)) => self.may_vote = might_vote,
                    Ok(()) => run.fail("learner", format!("node {} is promoted before it starts", member.id)),
                    Err(_) => {}
                }
                learner_added.set();
            }
            Some(member) if !member.is_voter && is_running && run.now() >= self.promote_at => {
                self.may_vote = true;
                node.promote(member.id).await?;
                run.add_named(PROMOTIONS, 1);
                if node.members().await?.iter().any(|later| later.id == member.id && !later.is_voter) {
                    run.fail("learner", format!("node {} was promoted, but does not vote", member.id));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
