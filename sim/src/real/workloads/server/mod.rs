//! The `server` workload: the coordination server and its Rust client, checked by what the clients observe.
//!
//! [`node`] starts a server on each host, and clients reach it over a [`link`] that stalls and breaks. [`users`] has what
//! all clients share.
//!
//! Each kind of client checks one feature: [`keys`], [`watches`] and [`span`] the history of writes; [`locks`], [`leases`]
//! and [`attachments`] what depends on a lease; [`queues`] and [`streams`] the messages; and [`permissions`] a user whose
//! rights are revoked. Meanwhile [`noise`] sends random requests, and [`admin`] compacts and clears alarms.
//!
//! [`check_servers`] runs the same clients against real processes.

mod admin;
mod attachments;
mod keys;
mod leases;
mod link;
mod locks;
mod node;
mod noise;
mod permissions;
mod queues;
mod span;
mod streams;
mod users;
mod watches;

use std::sync::Arc;

use futures_util::{FutureExt as _, future::join3};
use quorate_coord_api::support::system;
use tokio::task::JoinHandle;

use node::Settings;

use crate::{
    Options, Report, Trace, Violation,
    real::{
        env::{Run, Traced, sleep, true_time},
        harness::simulate,
        nodes::{deployment, faults::HostFault, operator, plan::Plan, world::World},
    },
    rng::Purpose,
};
use users::{Servers, Users};

/// How long the clients go on after the cluster has recovered, in µs.
const AFTERMATH: u64 = 1_000_000;

pub(crate) fn run(options: &Options, trace: Trace) -> Traced {
    let mut simulation = None;
    simulate(options.seed, trace, |run| {
        let mut rng = run.rng(Purpose::Driver);
        let jobs = run.clone();
        let random = Box::new(move || rng.next());
        simulation = Some(system::simulate(true_time(&run), random, Box::new(move || jobs.job_delay())));

        let mut plan = Plan::for_service(options);
        if plan.host_faults.contains(&HostFault::Wipe) {
            plan.host_faults.extend([HostFault::LoseStore, HostFault::OldCopy]);
        }

        let settings = Settings::draw(options);
        if settings.fills_disks {
            plan.host_faults.push(HostFault::FillDisks);
        }
        play(run, plan, settings)
    })
}

async fn play(run: Arc<Run>, plan: Plan, settings: Settings) {
    run.note(|| format!("{settings:?}"));
    let shared_run = run.clone();
    let world = World::new(&run, plan);
    world.start(&deployment::from_fn(move |builder, launch| {
        let builder = settings.buffers.configure(builder, shared_run.seed);
        Box::pin(node::start(builder, settings, shared_run.clone(), launch.process))
    }));
    world.until_formed().await;
    let users = Users::new(&run, Servers::Simulated(world.clone()), settings);
    world.within_limit("authentication is not enabled", permissions::enable(&users)).await;

    world.start_faults();
    let clients = run.spawn(use_servers(users.clone()));
    run.spawn(admin::run(users.clone()));
    run.spawn(noise::run(users.clone()));
    world.harness.fault_phase().await;

    world.within_limit("the cluster has not recovered", operator::until_whole(&world)).await;
    world.within_limit("an alarm remains", admin::make_room(&users)).await;
    wind_down(&users, clients).await;
    if users.rng().chance(0.03) {
        let retention = queues::check_retention(&users);
        join3(queues::check_deduplication(&users), retention, streams::check_idempotency(&users)).await;
    }
    if users.rng().chance(0.2) {
        users.finish("the check of a lease", attachments::check_new_leader(&users).map(drop)).await;
    }
    users.finish("the last checks", admin::check_replicas(&users)).await;
    if let Some(clock) = world.plan.wrong_clock.filter(|clock| !clock.is_fast) {
        users
            .finish("the check of a slow clock", streams::check_slow_clock(&users, &world, clock.slot))
            .await;
    }
    world.within_limit("the nodes have not shut down", world.stop()).await;
}

/// Runs the same clients in real time, against real servers that suffer faults until `healed` completes.
///
/// # Errors
/// If the clients observe a violation.
pub fn check_servers(
    seed: u64,
    endpoints: Vec<String>,
    healed: impl Future<Output = ()> + Send + 'static,
) -> Result<Report, Violation> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let workload = move |run: Arc<Run>| async move {
        let users = Users::new(&run, Servers::Real(endpoints), Settings::of_real_servers());
        let clients = run.spawn(use_servers(users.clone()));
        healed.await;
        run.calm.set();
        wind_down(&users, clients).await;
    };
    Run::on(&runtime.expect("the process has file descriptors left"), seed, Trace::Off, workload).0
}

async fn use_servers(users: Arc<Users>) {
    tokio::join!(
        biased;
        keys::run(users.clone()),
        locks::run(users.clone()),
        leases::run(users.clone()),
        queues::run(users.clone()),
        streams::run(users.clone()),
        permissions::run(users.clone()),
    );
}

/// Lets the clients finish their last rounds and checks, once the cluster has recovered.
async fn wind_down(users: &Users, clients: JoinHandle<()>) {
    users.settle();
    sleep(AFTERMATH).await;
    users.done.set();
    drop(clients.await);
}
