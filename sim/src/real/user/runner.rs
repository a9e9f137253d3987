//! [`Runner`]: performs a script on a cluster.

use std::sync::{Arc, Mutex};

use quorate::Builder;
use tokio::sync::Notify;

use super::{
    Application,
    clients::Clients,
    ending,
    program::NodeContext,
    script::{Action, Kind, Script, Setting, Trial},
};
use crate::{
    real::{
        checks::journal::Journal,
        env::{Fault, Nemesis, Run, Strike, lock, sleep},
        harness::events::{EventLog, describe_links},
        nodes::{
            buffers::Buffers,
            deployment::{Deployment, Launch, Starting},
            faults, operator,
            plan::{Plan, WrongClock},
            rollout,
            world::World,
        },
    },
    report::timeline,
    rng::{Purpose, Rng},
};

pub(super) struct Runner {
    pub(super) run: Arc<Run>,
    pub(super) application: Application,
    pub(super) script: Arc<Script>,
    pub(super) event_log: Arc<EventLog>,
    pub(super) journal: Arc<Journal>,
    /// When the cluster had formed.
    pub(super) began: Mutex<u64>,
    jumping: Arc<Notify>,
}

impl Runner {
    pub(super) fn new(
        run: Arc<Run>,
        application: Application,
        script: Arc<Script>,
        event_log: Arc<EventLog>,
        journal: Arc<Journal>,
    ) -> Self {
        Self {
            run,
            application,
            script,
            event_log,
            journal,
            began: Mutex::default(),
            jumping: Arc::default(),
        }
    }

    pub(super) async fn play(self: Arc<Self>, plan: Plan) {
        let run = &self.run;
        let plan = self.apply_settings(plan);
        let world = World::with_event_log(run, plan, self.event_log.clone());
        world.start(&self);
        world.until_formed().await;
        *lock(&self.began) = run.now();
        run.spawn(operator::watch_voters(world.clone()));
        world.harness.delay_jobs();

        // The faults.
        let clients = Clients::new(&world, &self.application, &self.journal);
        let built_in = self.application.built_in.as_ref();
        let operations = built_in.map(|built_in| run.spawn(built_in.clone().operate(world.clone())));
        run.spawn(self.clone().perform(world.clone(), clients.clone(), false));
        sleep(self.script.duration).await;
        if self.script.trial == Some(Trial::FaultsOnly) {
            return;
        }

        // The recovery.
        world.harness.end_faults();
        world.within_limit("the cluster has not recovered", self.recover(&world)).await;
        if let Some(operations) = operations {
            world.within_limit("the operator has not finished", async { drop(operations.await) }).await;
        }

        // The aftermath. A node may still be repairing its state, or working off a backlog.
        if let Some(built_in) = built_in {
            world.within_limit("a node has not become ready", self.until_ready(&world)).await;
            built_in.settle();
        }
        self.clone().perform(world.clone(), clients.clone(), true).await;
        clients.finish().await;

        ending::check(&world, &self.application, self.script.trial, &self.jumping).await;
        world.within_limit("the nodes have not shut down", world.stop()).await;
    }

    /// Keeps those of the plan's conditions that the script has, and puts them on the timeline.
    fn apply_settings(&self, mut plan: Plan) -> Plan {
        let script = &self.script;
        plan.duration = script.duration;
        plan.wrong_clock = plan.wrong_clock.filter(|_| script.has(Setting::WrongClock));
        plan.has_slow_jobs = script.has(Setting::SlowJobs);
        plan.snapshots.automatic = script.has(Setting::FrequentSnapshots);

        let tell = |text: &str| self.event_log.record(None, timeline::Kind::Setting, text);
        if let Some(WrongClock { slot, is_fast, .. }) = plan.wrong_clock {
            tell(&format!(
                "the wall clock of node {} is a day {}",
                slot + 1,
                if is_fast { "ahead" } else { "behind" }
            ));
        }
        if plan.has_slow_jobs {
            tell("background jobs take up to several seconds");
        }
        if script.has(Setting::TinyBuffers) {
            tell("buffers are tiny, also those of events");
        }
        if script.has(Setting::ShortQueues) {
            tell("nodes refuse requests while a few others are waiting");
        }
        if plan.snapshots.automatic {
            tell(&format!("nodes take a snapshot after {} entries", plan.snapshots.entries));
        }
        plan
    }

    fn configure(&self, builder: Builder) -> Builder {
        let buffers = Buffers {
            are_tiny: self.script.has(Setting::TinyBuffers),
            has_short_queues: self.script.has(Setting::ShortQueues),
            may_throttle: true,
        };
        let builder = buffers.configure(builder, self.run.seed);

        match &self.application.built_in {
            Some(built_in) => built_in.configure(builder, buffers),
            // A real node would get over a panic, but a test must report it.
            None => builder.hooks(|hooks| hooks.stops_at_failure = true),
        }
    }

    /// Begins either the late actions or the others, each at its time.
    async fn perform(self: Arc<Self>, world: Arc<World>, clients: Arc<Clients>, are_late: bool) {
        let run = &self.run;
        let began = run.now();
        let nemesis = Arc::new(world.harness.nemesis(world.leader_finder()));

        for &Action { at, seed, kind } in self.script.actions.iter().filter(|it| it.is_late() == are_late) {
            let wait = (began + at).saturating_sub(run.now());
            if wait > 0 {
                sleep(wait).await;
            }

            let mut rng = Rng::new(seed, Purpose::Faults);
            match kind {
                Kind::Call(call) => clients.start(call, seed),
                Kind::Setting(_) => {}
                _ if run.calm.is_set() => {}
                Kind::Fault(fault) => drop(run.spawn(strike(world.clone(), nemesis.clone(), fault, rng))),
                Kind::HostFault(fault) => {
                    let slot = rng.index(world.hosts.len());
                    run.spawn(faults::cause(world.clone(), fault, slot, rng));
                }
                Kind::Rollout => drop(run.spawn(rollout::roll(world.clone()))),
            }
        }
    }

    async fn recover(&self, world: &World) {
        if self.application.second.is_some() {
            rollout::upgrade_all(world);
        }
        world.ports.until_unstalled().await;
        operator::until_whole(world).await;
        if let Some(second) = &self.application.second {
            rollout::until_switched(world, second.version()).await;
        }
    }

    async fn until_ready(&self, world: &World) {
        for slot in 0..world.hosts.len() {
            while !self.is_ready(world, slot).await {
                sleep(operator::POLL).await;
            }
        }
    }

    async fn is_ready(&self, world: &World, slot: usize) -> bool {
        let Some(running) = world.running().into_iter().find(|running| running.slot == slot) else {
            return false;
        };
        let is_ready = self.application.program(running.release).is_ready(&running.node);
        running.process.ended.unless(is_ready).await == Some(true)
    }
}

impl Deployment for Runner {
    fn launch(self: Arc<Self>, builder: Builder, Launch { slot, release, process }: Launch) -> Starting {
        let context = NodeContext {
            run: self.run.clone(),
            event_log: self.event_log.clone(),
            journal: self.journal.clone(),
            jumping: self.jumping.clone(),
            release,
            slot,
            process,
        };
        self.application.program(release).clone().start(self.configure(builder), context)
    }
}

/// Injects a fault, and puts its beginning and its end on the timeline.
async fn strike(world: Arc<World>, nemesis: Arc<Nemesis>, fault: Fault, rng: Rng) {
    let strike = nemesis.aim(fault, rng);
    let (slot, beginning, end) = describe(&strike);
    let tell = |text| world.event_log.record(slot, timeline::Kind::Fault, text);

    beginning.into_iter().for_each(tell);
    nemesis.strike(strike).await;
    end.into_iter().for_each(tell);
}

/// Returns the host that a fault hits, and what to say when it begins and when it ends.
fn describe(strike: &Strike) -> (Option<usize>, Option<String>, Option<String>) {
    let on_host =
        |beginning: &str, end: &str| (Some(strike.slot), Some(beginning.to_owned()), Some(end.to_owned()));
    let on_network = |what: &str| {
        (None, Some(format!("the network {what}")), Some(format!("the network no longer {what}")))
    };

    match strike.fault {
        Fault::Partition | Fault::Cut if strike.links.is_empty() => (None, None, None),
        Fault::Partition | Fault::Cut => {
            let cut = describe_links(&strike.links);
            (None, Some(format!("the network is cut {cut}")), Some(format!("the cut {cut} ends")))
        }
        Fault::Reset => (Some(strike.slot), Some("its connections break".to_owned()), None),
        Fault::Loss => on_network("loses messages"),
        Fault::Duplicates => on_network("duplicates messages"),
        Fault::Corruption => on_network("damages messages"),
        Fault::Delay => on_network("delays messages"),
        Fault::Restart => (Some(strike.slot), Some("begins a restart".to_owned()), None),
        // The end of a process is on the timeline anyway.
        Fault::Crash | Fault::TornWrite | Fault::Blackout => (None, None, None),
        Fault::SlowDisk => on_host("its disk is slow", "its disk is fast again"),
        Fault::SlowApply => on_host("it applies commands slowly", "it applies commands quickly again"),
        Fault::DiskError => on_host("its disk fails", "its disk works again"),
        Fault::FullDisk => on_host("its disk is full", "its disk has room again"),
    }
}
