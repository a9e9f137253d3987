//! Checks that a store detects corrupted bytes.

use super::{
    Disk, Harness, Rng,
    crashes::on_two_threads,
    erased::Trouble,
    harness::Maker,
    model::observe,
    plan::{Op, Plan},
    run::Run,
};

/// The results of the bit rot check, [`notices_damage`].
#[doc(alias = "bit_rot")]
#[doc(alias = "corruption")]
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Rot {
    /// Bytes that were corrupted, one at a time.
    pub flips: u64,
    /// Corruptions that the store reported as damage.
    pub told: u64,
    /// Corruptions that had no effect.
    pub harmless: u64,
    /// Corruptions that silently lost the newest commit.
    pub forgotten: u64,
}

impl Rot {
    const fn add(mut self, other: Self) -> Self {
        self.flips += other.flips;
        self.told += other.told;
        self.harmless += other.harmless;
        self.forgotten += other.forgotten;
        self
    }
}

/// Checks that corruption of acknowledged data is never mistaken for valid data or for a torn write.
///
/// After a workload, corrupts one randomly chosen byte at a time and opens the store. It must either hold the
/// expected contents or report damage. There is one exception: a store with no second record of its newest
/// commit may treat that commit as unfinished. [`Rot::forgotten`] counts these cases, for stores that promise
/// more.
///
/// # Panics
/// On any other result. The message gives the seed, the file and the byte.
pub fn notices_damage<H: Harness>(harness: &H, seeds: std::ops::Range<u64>, flips: u64) -> Rot {
    on_two_threads(seeds, Rot::add, |seed| rot(harness, seed, flips))
}

fn rot(maker: &dyn Maker, seed: u64, flips: u64) -> Rot {
    let plan = Plan::new(seed, 20);
    let newest = plan.steps.iter().rposition(|step| matches!(step.op, Op::Commit(_))).unwrap_or(0);
    // End the workload with a commit.
    let plan = plan.cut(newest + 1);
    let disk = Disk::new();
    let run = Run::clean(maker, &plan, &disk);
    let image = disk.copy();
    drop(run);
    let mut rng = Rng::new(seed ^ 0x0B17_F11B);
    let mut rot = Rot::default();
    let names = image.list().expect("opening an undamaged disk");
    for _ in 0..flips {
        let rotten = image.copy();
        let name = &names[rng.below(names.len() as u64) as usize];
        let len = rotten.open(name).and_then(|file| file.len()).expect("it was listed");
        let (at, mask) = (rng.below(len), 1 << rng.below(8));
        rotten.flip(name, at, mask);
        let what = |found: &str| -> ! {
            panic!("seed {seed}, byte {at} of {len} of {name} changed by {mask:#04x}: {found}")
        };
        rot.flips += 1;
        match look(maker, &rotten, &plan, newest) {
            Ok(0) => rot.harmless += 1,
            Ok(_) => rot.forgotten += 1,
            Err(Some(error)) if error.damage => rot.told += 1,
            Err(Some(error)) => {
                what(&format!("the store returned an error that does not report damage: {error}"))
            }
            Err(None) => {
                what("the contents match the acknowledged state neither with nor without the newest commit")
            }
        }
    }
    rot
}

/// Returns the number of missing commits, which may be one, or the store's error.
fn look(maker: &dyn Maker, disk: &Disk, plan: &Plan, newest: usize) -> Result<usize, Option<Trouble>> {
    let mut store = maker.reopen(disk).map_err(Some)?;
    let mut missing = 0..=1;
    for (group, _) in &plan.groups {
        let found = observe(&mut *store, *group).map_err(Some)?;
        let is = |steps| plan.after(*group, steps).check(&found).is_ok();
        let (all, without) = (is(newest + 1), is(newest));
        missing = if all { *missing.start() } else { 1 }..=if without { *missing.end() } else { 0 };
        if missing.is_empty() {
            return Err(None);
        }
    }
    Ok(*missing.start())
}
