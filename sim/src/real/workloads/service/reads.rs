//! The clients that read, wait, subscribe, back up and administer.

use std::{panic::resume_unwind, sync::Arc, time::Duration};

use quorate::{Error, Node, history::History};
use tokio::time::timeout;

use super::{
    Oracle,
    command::{Counters, Due, Op},
    rows::{Answer, Query},
    subject::Subject,
    writes,
};
use crate::{Count, real::env::sleep, rng::Rng};

// The workload's own counters.
const BACKUPS: &str = "backups checked";
const WAITS: &str = "waits for a condition";
pub(super) const COUNTERS: &[&str] = &[BACKUPS, WAITS];

pub(super) async fn client<S: Subject>(
    oracle: Arc<Oracle>,
    node: Node<S>,
    mut rng: Rng,
) -> quorate::Result<()> {
    let began = oracle.run.now();
    let result = match rng.below(100) {
        0..50 => read(&oracle, &node, &mut rng).await,
        50..70 => read_own_writes(&oracle, &node, &mut rng).await,
        70..82 => wait(&oracle, &node, &mut rng).await,
        82..90 => ask_about_cluster(&oracle, &node).await,
        90..93 => read_and_panic(&oracle, &node).await,
        93..96 => back_up(&oracle, &node).await,
        _ => {
            meddle(&oracle, &node, &mut rng).await;
            Ok(())
        }
    };

    if let Err(error @ (Error::Unavailable(_) | Error::Unknown(_) | Error::Stopped(_))) = &result {
        oracle.check(oracle.check_unavailable(began, error));
    }
    result
}

/// What a read has found.
struct Found {
    counters: Counters,
    query: Query,
    answer: Answer,
}

fn look<S: Subject>(query: Query) -> impl FnOnce(&S::State) -> Found {
    move |state| Found { counters: S::counters(state), answer: S::query(state, &query), query }
}

impl Oracle {
    /// Checks the result of `call`, which must include the step `least`.
    fn check_found(&self, call: &str, found: &Found, least: u64) {
        let Found { counters, query, answer } = found;
        self.run.count(Count::Reads);
        self.require("read", counters.steps >= least, || {
            format!("{call} ends at step {}, after step {least}", counters.steps)
        });
        self.check(self.model().check_read(*counters, query, answer));
    }

    /// Returns the last step that any replica has taken. It is committed, so a linearizable read must include it.
    fn last_step(&self) -> u64 {
        self.model().counters().steps
    }
}

async fn read<S: Subject>(oracle: &Oracle, node: &Node<S>, rng: &mut Rng) -> quorate::Result<()> {
    let least = oracle.last_step();
    let found = node.read(look::<S>(oracle.menu.query(rng, node.version()))).await?;
    oracle.check_found("a read", &found, least);
    Ok(())
}

/// A local read and a new subscription begin after all that their node has acknowledged.
pub(super) async fn read_own_writes<S: Subject>(
    oracle: &Oracle,
    node: &Node<S>,
    rng: &mut Rng,
) -> quorate::Result<()> {
    let own = oracle.known().acknowledged.get(&node.id()).copied().unwrap_or_default();
    let mut events = node.subscribe();

    let found = node.read_stale(look::<S>(oracle.menu.query(rng, node.version()))).await?;
    oracle.check_found("a local read", &found, own.steps);

    if let Ok(Some(Ok(first))) = timeout(Duration::ZERO, events.next()).await {
        oracle.require("event", first > own.events, || {
            format!(
                "a subscription begins at event {first}, after the node has acknowledged event {}",
                own.events
            )
        });
    }
    Ok(())
}

/// Sets a timer, and waits for the next step. Only a wake-up can end that.
async fn wait<S: Subject>(oracle: &Oracle, node: &Node<S>, rng: &mut Rng) -> quorate::Result<()> {
    let began = oracle.run.now();
    let timer = Op::Schedule(Due::After(Duration::from_micros(rng.below(400_000))), vec![Op::Emit]);
    let Some(applied) = writes::propose(oracle, node, vec![timer]).await? else { return Ok(()) };
    let awaited = applied.counters.steps + 1;
    let least = oracle.last_step().max(awaited);

    let waiting = oracle.run.now();
    let find =
        move |state: &S::State| (S::counters(state).steps >= awaited).then(|| look::<S>(Query::Len)(state));
    let overdue = async {
        loop {
            sleep(oracle.rules.slack).await;
            let taken = oracle.model().time_of(awaited).map(|time| time.max(waiting));
            if oracle.is_sound_since(began)
                && taken.is_some_and(|time| oracle.run.now() > time + 2 * oracle.rules.slack)
            {
                break;
            }
        }
    };

    tokio::select! {
        biased;
        found = node.wait_for(find) => oracle.check_found("a wait", &found?, least),
        () = overdue => oracle.run.fail("liveness", format!("a wait for step {awaited} goes on after that step")),
    }
    oracle.run.add_named(WAITS, 1);
    Ok(())
}

async fn read_and_panic<S: Subject>(oracle: &Oracle, node: &Node<S>) -> quorate::Result<()> {
    // Without the panic hook, which would print it.
    match node.read(|_| -> () { resume_unwind(Box::new("the read has asked for it")) }).await {
        Err(Error::Refused(_)) => {}
        result => oracle.run.fail("read", format!("a read that panics gives {:?}", result?)),
    }
    Ok(())
}

async fn ask_about_cluster<S: Subject>(oracle: &Oracle, node: &Node<S>) -> quorate::Result<()> {
    let began = oracle.run.now();
    let is_ready = node.is_ready().await;
    let status = node.status().await;
    let buffers = oracle.known().buffers;
    let is_sound = oracle.is_sound_since(began) && !buffers.has_short_queues;
    oracle.run.digest(&is_ready);

    let (version, panics) = {
        let model = oracle.model();
        (model.version(), model.panics)
    };
    let is_true = !status.is_diverged && status.failed_steps <= panics && node.version() <= version;
    oracle.require("status", is_true, || format!("after {panics} panics at version {version}: {status:?}"));

    // With tiny buffers a follower drops appends, and can fall more than an election timeout behind.
    let must_be_ready = is_sound && !buffers.are_tiny;
    oracle.require("status", is_ready || !must_be_ready, || format!("a sound node is not ready: {status:?}"));

    let members = node.members().await?;
    let is_whole = members.len() == oracle.plan.founders && members.iter().all(|member| member.is_voter);
    oracle.require("status", members.is_sorted_by_key(|member| member.id) && (is_whole || !is_sound), || {
        format!("the members are {members:?}")
    });
    Ok(())
}

async fn back_up<S: Subject>(oracle: &Oracle, node: &Node<S>) -> quorate::Result<()> {
    let least = oracle.last_step();

    // A backup can be written only to a real file.
    let dir = tempfile::tempdir().map_err(|error| Error::Backup(error.to_string()))?;
    let file = dir.path().join("backup");
    node.backup(&file).await?;

    let replay = S::replay(History::open(&file)?)?;
    oracle.check_found("a backup", &replay.read(look::<S>(Query::ALL))?, least);
    oracle.run.add_named(BACKUPS, 1);
    Ok(())
}

/// Takes a snapshot, or moves the leadership. Either may be refused, and neither may harm any other call.
async fn meddle<S: Subject>(oracle: &Oracle, node: &Node<S>, rng: &mut Rng) {
    let is_leader = node.leader() == Some(node.id());
    if !is_leader || oracle.run.calm.is_set() || rng.chance(0.3) {
        let _may_be_refused = node.raft().snapshot().await;
    } else {
        let _may_be_refused = node.raft().transfer_leadership(None).await;
    }
}

pub(super) fn is_final_state<S: Subject>(oracle: &Oracle, state: &S::State) -> bool {
    let found = look::<S>(Query::ALL)(state);
    oracle.check_found("the last read", &found, 0);

    let model = oracle.model();
    let outbox = model.outbox().iter().map(|(id, item)| (*id, *item));
    found.counters == model.counters() && S::pending(state).into_iter().eq(outbox)
}
