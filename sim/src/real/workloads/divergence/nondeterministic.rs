//! The half of the `divergence` workload whose application makes a [`Mistake`], on one host or three.
//!
//! - `shown`, `confirmed`: See [`credits`](crate::real::checks::credits). Only the operator may make a state
//!   replace a confirmed one.
//! - `stop`: A sole node always starts again, unless two executions can agree by chance.
//! - `dispute`: A node that knows of a dispute answers no read.
//! - `liveness`: The operator's `keep-state` ends every dispute, and every start that fails.

use std::{
    cell::Cell,
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate::{
    Builder, Error, ProblemKind, Stopped,
    cluster::environment::KEEP_STATE,
    service::{Context, Service},
};
use serde::{Deserialize, Serialize};

use crate::{
    real::{
        env::{Flag, Run, lock, sleep},
        harness::supervisor::Release,
        nodes::{
            deployment::{Deployment, Launch, Starting},
            node::AnyNode,
            operator::{self, POLL},
            plan::Plan,
            world::Running,
        },
        workloads::common::{
            accounts::{Accounts, CREDIT, downcast},
            bank::{self, Bank},
        },
    },
    rng::{Purpose, Rng},
};

// The workload's own counters.
const DISPUTED: &str = "reads refused in a dispute";
const KEPT: &str = "states kept";
const ACCEPTED: &str = "replays accepted";

/// The mean time between two looks at the credits, in µs.
const AUDIT_INTERVAL: u64 = 600_000;

/// The time between two of the operator's looks at the cluster, in µs.
const OPERATOR_INTERVAL: u64 = 4_000_000;

/// How long the operator waits for a start that is to keep its state, in µs.
const ACCEPT_LIMIT: u64 = 15_000_000;

/// A timer must fire before the next snapshot for a replay to differ.
const BONUS_DELAY: Duration = Duration::from_millis(100);

/// What a sixth of the deposits depend on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mistake {
    /// The first item of a hash set with this many.
    HashOrder(u64),
    /// A counter with `#[serde(skip)]`.
    SkippedField,
    /// The command of a timer depends on the first item of a large hash set.
    TimerCommand,
}

impl Mistake {
    const COIN: Self = Self::HashOrder(2);
    pub(super) const ALL: [Self; 4] =
        [Self::COIN, Self::HashOrder(u64::MAX), Self::SkippedField, Self::TimerCommand];
}

thread_local! {
    /// That of the current run, while the faults last.
    static MISTAKE: Cell<Option<Mistake>> = const { Cell::new(None) };
    static LAST_SALT: Cell<u64> = const { Cell::new(0) };
}

// ---- the application ----

/// Differs between all states that are not clones, as the keys of a `RandomState` do. A seed reproduces it, though.
#[derive(Clone, Hash)]
struct Salt(u64);

impl Default for Salt {
    fn default() -> Self {
        LAST_SALT.set(LAST_SALT.get() + 1);
        Self(LAST_SALT.get())
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Careless {
    deposits: Vec<u64>,
    credits: Vec<u64>,
    bonuses: Vec<u64>,
    #[serde(skip)]
    salt: Salt,
    #[serde(skip)]
    serial: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Payment {
    Deposit(u64),
    Lottery {
        number: u64,
        prizes: u64,
    },
    Numbered(u64),
    /// Also schedules a `Bonus`.
    WithBonus(u64),
    Bonus(u64),
}

impl Careless {
    fn draw(&self, number: u64) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.salt, number).hash(&mut hasher);
        hasher.finish()
    }
}

impl Service for Careless {
    type Command = Payment;
    type Reply = usize;
    type Event = ();

    fn apply(&mut self, payment: Payment, cx: &mut Context<Self>) -> usize {
        let (number, credit) = match payment {
            Payment::Deposit(number) => (number, CREDIT),
            Payment::Lottery { number, prizes } => (number, self.draw(number) % prizes),
            Payment::WithBonus(number) => {
                cx.schedule(BONUS_DELAY, Payment::Bonus(self.draw(number)));
                (number, CREDIT)
            }
            Payment::Bonus(bonus) => {
                self.bonuses.push(bonus);
                return 0;
            }
            Payment::Numbered(number) => {
                self.serial += 1;
                (number, self.serial)
            }
        };

        self.deposits.push(number);
        self.credits.push(credit);
        self.deposits.len() - 1
    }
}

impl Accounts for Careless {
    fn payment(number: u64) -> Payment {
        match MISTAKE.get().filter(|_| number.is_multiple_of(6)) {
            Some(Mistake::HashOrder(prizes)) => Payment::Lottery { number, prizes },
            Some(Mistake::SkippedField) => Payment::Numbered(number),
            Some(Mistake::TimerCommand) => Payment::WithBonus(number),
            None => Payment::Deposit(number),
        }
    }

    fn position(reply: usize) -> usize {
        reply
    }

    fn deposits(state: &Self) -> Vec<u64> {
        state.deposits.clone()
    }

    fn credits(state: &Self) -> Vec<u64> {
        state.credits.clone()
    }
}

// ---- the run ----

/// What the tasks of a run share.
struct Workload {
    bank: Arc<Bank>,
    mistake: Mistake,
    /// The slots whose last process has stopped because it had another state than the confirmed one.
    with_other_state: Mutex<BTreeSet<usize>>,
    is_over: Flag,
}

pub(super) async fn play(run: Arc<Run>, plan: Plan, mistake: Mistake) {
    run.declare(&[bank::CONFIRMED, DISPUTED, KEPT, ACCEPTED, bank::PANICKED]);
    run.note(|| format!("{mistake:?}"));
    MISTAKE.set(Some(mistake));
    LAST_SALT.set(0);

    let bank = Bank::new(&run, plan, &[downcast::<Careless>]);
    let world = &bank.world;
    lock(&bank.credits).needs_no_record = mistake != Mistake::COIN;
    let workload = Arc::new(Workload {
        bank: bank.clone(),
        mistake,
        with_other_state: Mutex::default(),
        is_over: Flag::default(),
    });
    world.start(&workload);
    world.until_formed().await;

    world.start_faults();
    let clients = bank.start_clients();
    let auditor = run.spawn(audit_until_over(workload.clone()));
    let operator = run.spawn(operate_until_over(workload.clone()));
    world.harness.fault_phase().await;
    MISTAKE.set(None);

    let recovery = async {
        for client in clients {
            drop(client.await);
        }
        operator::until_whole(world).await;
        bank.use_every_node().await;

        for slot in 0..world.hosts.len() {
            world.restart(slot, Release::First);
            world.until_serves(slot).await;
        }
        bank.use_every_node().await;

        workload.is_over.set();
        for task in [auditor, operator] {
            drop(task.await);
        }
        world.stop().await;
    };
    world.within_limit("no working cluster of all hosts", recovery).await;
}

impl Deployment for Workload {
    fn launch(self: Arc<Self>, builder: Builder, _: Launch) -> Starting {
        Box::pin(async { builder.start(Careless::default()).await.map(AnyNode::new) })
    }

    fn explains(&self, slot: usize, _: Release, error: &Error) -> bool {
        if !matches!(error, Error::Stopped(Stopped::StateChanged { .. } | Stopped::Diverged { .. })) {
            lock(&self.with_other_state).remove(&slot);
            return false;
        }
        lock(&self.with_other_state).insert(slot);

        // Otherwise the mistake cannot go unnoticed.
        self.bank.world.hosts.len() > 1 || self.mistake == Mistake::COIN
    }

    fn lost_power(&self) {
        lock(&self.bank.credits).lose_record();
    }
}

// ---- the operator ----

async fn operate_until_over(workload: Arc<Workload>) {
    let mut rng = workload.bank.world.run.rng(Purpose::Operator);
    while workload.is_over.unless(sleep(OPERATOR_INTERVAL)).await.is_some() {
        workload.is_over.unless(operate(&workload, &mut rng)).await;
    }
}

/// Does what the errors and the problems say.
async fn operate(workload: &Workload, rng: &mut Rng) {
    let (bank, world) = (&workload.bank, &workload.bank.world);
    let is_stuck = |slot: &usize| !world.serves(*slot) && lock(&workload.with_other_state).contains(slot);
    let stuck: Vec<usize> = (0..world.hosts.len()).filter(is_stuck).collect();

    if let Some(running) = world.any_running(rng) {
        let keep = async {
            let node = running.node.typed::<Careless>();
            let is_ready = node.is_ready().await;
            if !stuck.is_empty() || !is_ready {
                // A member that is not ready may have diverged from the confirmed state.
                let _choice = Choice::begin(bank, !is_ready);
                let result = node.keep_state(node.id()).await;
                world.run.note(|| format!("the state of slot {} is kept: {result:?}", running.slot));
                world.run.add_named(KEPT, result.is_ok().into());
            }
        };
        running.process.ended.unless(keep).await;
    } else if world.hosts.len() > 1 || !stuck.is_empty() {
        accept_replay(bank, rng.index(world.hosts.len())).await;
    }
}

/// Has the next start in `slot` keep whatever it computes.
async fn accept_replay(bank: &Bank, slot: usize) {
    let world = &bank.world;

    // All hosts may just be restarting.
    if !world.run.calm.is_set() && world.hosts.len() > 1 {
        return;
    }

    world.run.note(|| format!("slot {slot} accepts its replay"));
    world.run.add_named(ACCEPTED, 1);
    let _choice = Choice::begin(bank, true);
    lock(&world.hosts[slot].state).notes.insert(KEEP_STATE.into(), vec![1]);
    world.restart(slot, Release::First);

    let deadline = world.run.now() + ACCEPT_LIMIT;
    let is_pending = || lock(&world.hosts[slot].state).notes.get(KEEP_STATE).is_some_and(|it| !it.is_empty());
    while is_pending() && (world.run.now() < deadline || world.hosts.len() == 1) {
        sleep(POLL).await;
    }
}

/// Forgets the known credits at both ends of a choice that may contradict them.
struct Choice<'a>(Option<&'a Bank>);

impl<'a> Choice<'a> {
    fn begin(bank: &'a Bank, may_contradict: bool) -> Self {
        let choice = Self(may_contradict.then_some(bank));
        choice.forget();
        choice
    }

    fn forget(&self) {
        self.0.inspect(|bank| lock(&bank.credits).forget());
    }
}

impl Drop for Choice<'_> {
    fn drop(&mut self) {
        self.forget();
    }
}

// ---- checks ----

async fn audit_until_over(workload: Arc<Workload>) {
    let Workload { bank, is_over, .. } = &*workload;
    let world = &bank.world;
    let mut rng = world.run.rng(Purpose::Clients);
    while is_over.unless(sleep(rng.exponential(AUDIT_INTERVAL))).await.is_some() {
        let Some(running) = world.any_running(&mut rng) else { continue };
        running.process.ended.unless(audit(bank, &running)).await;
    }
}

async fn audit(bank: &Bank, running: &Running) {
    let world = &bank.world;
    let node = running.node.typed::<Careless>();
    let applied = || node.raft().progress().borrow().applied;

    // A dispute ends only by an entry.
    let before = applied();
    if running.node.problems().await.contains(&ProblemKind::Disputed) {
        let has_answered = node.read_stale(|_| ()).await.is_ok();
        if has_answered
            && applied() == before
            && running.node.problems().await.contains(&ProblemKind::Disputed)
        {
            world.run.fail("dispute", format!("{} answers a read during a dispute", running.key));
        }
        return world.run.add_named(DISPUTED, (!has_answered).into());
    }

    // A confirmation after each read would leave the record untested.
    if let Some(credits) = bank.read_credits(running).await.filter(|it| it.len().is_multiple_of(3)) {
        bank.confirm_credits(running, credits).await;
    }
}
