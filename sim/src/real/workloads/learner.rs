//! The `learner` workload: the operator adds the last host as a learner, and promotes it later.

use std::sync::Arc;

use quorate::{Builder, Error, Node, members::MembershipError};

use super::common::{
    bank::{self, Bank},
    releases::{self, First},
};
use crate::{
    Options, Trace,
    real::{
        env::{Flag, Run, Traced, lock, sleep},
        harness::simulate,
        nodes::{
            deployment::{Deployment, Launch, Starting},
            node::Call,
            operator::POLL,
            plan::Plan,
            world::World,
        },
    },
    rng::Purpose,
};

const PROMOTIONS: &str = "learners promoted";

pub(crate) fn run(options: &Options, trace: Trace) -> Traced {
    simulate(options.seed, trace, |run| play(run, plan(options)))
}

fn plan(options: &Options) -> Plan {
    let mut plan = Plan::for_service(options);
    plan.starts.push(0);
    let step_faults = Plan::draw(options).step_faults;
    Plan { lists_grow: false, host_fault_interval: 2_000_000, step_faults, ..plan }
}

async fn play(run: Arc<Run>, plan: Plan) {
    run.declare(&[bank::MEMBER_COUNTERS, bank::CLUSTER_COUNTERS].concat());
    let learner = Arc::new(Learner { slot: plan.founders, is_added: Flag::default() });
    let bank = Bank::new(&run, plan, releases::ALL);
    let world = &bank.world;
    world.start(&learner);

    world.start_faults();
    run.spawn(operate(world.clone(), learner));
    let clients = bank.start_clients();
    world.harness.fault_phase().await;

    let recovery = async {
        bank.until_recovered().await;
        bank.finish(clients).await;
    };
    world.within_limit("no working cluster of all hosts", recovery).await;
}

/// The host that starts once the operator has added it as a learner.
struct Learner {
    slot: usize,
    is_added: Flag,
}

impl Deployment for Learner {
    fn launch(self: Arc<Self>, builder: Builder, launch: Launch) -> Starting {
        Box::pin(releases::start(builder, launch.release, launch.slot))
    }

    fn until_provisioned(&self, slot: usize) -> Call<'_, ()> {
        Box::pin(async move {
            if slot == self.slot {
                self.is_added.wait().await;
            }
        })
    }
}

struct Operator<'a> {
    world: &'a World,
    learner: &'a Learner,
    promote_at: u64,
    /// Whether a request to promote the learner may have taken effect.
    may_vote: bool,
}

async fn operate(world: Arc<World>, learner: Arc<Learner>) {
    let mut rng = world.run.rng(Purpose::Operator);
    let promote_at = rng.below(2 * world.plan.duration);
    let mut operator = Operator { world: &world, learner: &learner, promote_at, may_vote: false };
    loop {
        sleep(POLL).await;
        let Some(running) = world.any_running(&mut rng) else { continue };
        running.process.ended.unless(operator.step(running.node.typed())).await;
    }
}

impl Operator<'_> {
    async fn step(&mut self, node: &Node<First>) -> Result<(), Error> {
        let World { run, hosts, .. } = self.world;
        let Learner { slot, is_added } = self.learner;
        let address = lock(&hosts[*slot].state).address.clone();
        let is_running = lock(&hosts[*slot].state).running.is_some();
        let members = node.members().await?;
        match members.iter().find(|member| member.address.as_ref() == Some(&address)) {
            None if !is_added.is_set() => drop(node.add_learner(&address).await),
            Some(member) if member.is_voter && !self.may_vote => {
                run.fail("learner", format!("node {} votes, but was never promoted", member.id));
            }
            Some(member) if !is_added.is_set() => {
                // A crash can cancel the call, whose outcome is then unknown.
                let might_vote = std::mem::replace(&mut self.may_vote, true);
                match node.promote(member.id).await {
                    Err(Error::Membership(MembershipError::LearnerNotReady)) => self.may_vote = might_vote,
                    Ok(()) => run.fail("learner", format!("node {} is promoted before it starts", member.id)),
                    Err(_) => {}
                }
                is_added.set();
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
