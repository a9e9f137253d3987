//! Checks a store after its process was killed during a workload.

use std::collections::BTreeMap;

use quorate_core::{GroupId, Incarnation};

use super::{
    Disk, Harness, Rng, Setup,
    crashes::{Again, Crashed},
    plan::{Op, Plan},
    run::Run,
};

/// Runs the workload for `seed`, with `commits` commits, in a process that is to be killed. Calls `tell` with
/// 0 once the store exists, and then with the number of completed calls after each one.
///
/// # Panics
/// If the store violates its contract.
pub fn work(setup: &dyn Setup, seed: u64, commits: usize, mut tell: impl FnMut(usize)) {
    let plan = Plan::new(seed, commits);
    let mut run = Run::in_place(setup, &plan);
    tell(0);
    for n in 0..plan.steps.len() {
        if let Err(stop) = run.step(&plan, n) {
            panic!("seed {seed}, {}, without any fault: {stop}", plan.tell(n));
        }
        tell(n + 1);
    }
}

/// Checks the files left by a process that was killed during [`work`]. Every reported call must have
/// survived, and the call in progress must be all or nothing. `told` is the last number reported, if any, and
/// `left` holds the files.
///
/// # Panics
/// If the check fails.
pub fn check_killed<H: Harness>(harness: &H, left: &Disk, seed: u64, commits: usize, told: Option<usize>) {
    let plan = Plan::new(seed, commits);
    // Each recovery issued a new incarnation.
    let mut issued: BTreeMap<GroupId, Incarnation> = BTreeMap::new();
    let mut incarnations = vec![issued.clone()];
    for step in &plan.steps {
        let recovered = match &step.op {
            Op::Recover(group) => std::slice::from_ref(group),
            Op::RecoverMany(groups) => groups,
            _ => &[],
        };
        recovered.iter().for_each(|group| issued.entry(*group).or_default().0 += 1);
        incarnations.push(issued.clone());
    }
    let crashed = Crashed {
        maker: harness,
        plan: &plan,
        incarnations: &incarnations,
        acknowledged: told,
        extra: BTreeMap::new(),
    };
    if let Err(why) = crashed.check(left, Again::No, &mut Rng::new(seed)) {
        panic!("seed {seed}, killed after {told:?} calls of {}:\n{why}", plan.steps.len());
    }
}
