//! Adds the problems of the server's state to the node's [list](quorate::Health::problems).

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use indicatif::HumanBytes;
use quorate::{Problem, ProblemKind};
use quorate_coord_api::pb::etcdserverpb::{AlarmMember, AlarmType};
use quorate_coord_machine::Machine;
use quorate_core::StateMachine as _;
use tokio::time::sleep;

use crate::context::Context;

/// The least time between two looks at the state.
const PAUSE: Duration = Duration::from_millis(250);

/// Keeps the report, and [`Context::is_disk_full`], current until the node stops.
pub(crate) async fn report(context: Context) {
    let quotas = [context.cluster.quota_bytes, context.messaging.quota_bytes];
    let mut progress = context.node.progress();

    loop {
        progress.mark_unchanged();
        let look =
            move |machine: &Machine| (of_state(machine, quotas), machine.is_disk_full(), machine.is_tidy());
        let found = context.node.inspect(look).await;

        // The size keeps falling after a compaction, even if nothing is applied.
        let is_final = found.is_ok_and(|(problems, is_disk_full, is_tidy)| {
            context.is_disk_full.store(is_disk_full, Relaxed);
            context.health.report("state", problems);
            is_tidy
        });

        sleep(PAUSE).await;
        let has_stopped =
            if is_final { progress.changed().await.is_err() } else { progress.has_changed().is_err() };
        if has_stopped {
            return;
        }
    }
}

fn of_state(machine: &Machine, [quota, message_quota]: [u64; 2]) -> Vec<Problem> {
    let keys = near_quota("keys and their history", machine.bytes(), quota).map(|what| {
        Problem::new(
            ProblemKind::Space,
            what,
            "Writes fail at the quota. Delete keys, and run `quorate compact`",
        )
    });
    let messages = near_quota("queues and streams", machine.message_bytes(), message_quota).map(|what| {
        let advice = "All sends and appends fail at the quota. Find the largest with `quorate queue list` and `quorate \
                      stream list`, drain or trim it, and give it a `limit`. Or raise --quota-message-bytes";
        Problem::new(ProblemKind::Space, what, advice)
    });
    machine.alarms().iter().map(of_alarm).chain(keys).chain(messages).collect()
}

fn near_quota(what: &str, used: u64, quota: u64) -> Option<String> {
    (used > quota / 5 * 4)
        .then(|| format!("{what} use {} of their {} quota", HumanBytes(used), HumanBytes(quota)))
}

fn of_alarm(raised: &AlarmMember) -> Problem {
    let what = format!("alarm {} of member {}", raised.alarm().as_str_name(), raised.member_id);
    match raised.alarm() {
        AlarmType::Corrupt => {
            let advice = "`quorate hash --cluster` shows which member differs. Replace it, then run `quorate alarm disarm`";
            Problem::new(ProblemKind::Diverged, what, advice)
        }
        AlarmType::Nospace | AlarmType::None => Problem::new(
            ProblemKind::Space,
            what,
            "Delete keys, run `quorate compact`, then `quorate alarm disarm`",
        ),
    }
}
