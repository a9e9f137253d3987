//! Compares the `quorate` crate with the runtime beneath it. Both clusters run at once and are loaded in turn.

use std::path::Path;

use anyhow::Result;

use super::{Api, Args, Load, Members, Step, Used, What, all, middle, one, start_cluster};
use crate::part::Part;

/// The load is split into this many rounds, so that a disturbance affects all clusters alike.
const ROUNDS: u32 = 9;

/// A cluster, and its commands per second in each round.
pub(super) struct Contender {
    name: &'static str,
    pub(super) parts: Vec<Part>,
    pub(super) leader: usize,
    pub(super) panics_per_second: u32,
    rates: Vec<f64>,
}

impl Contender {
    pub(super) fn start(name: &'static str, api: Api, dir: &Path) -> Result<Self> {
        Self::start_with(name, api, Members::Three, dir)
    }

    pub(super) fn start_with(name: &'static str, api: Api, members: Members, dir: &Path) -> Result<Self> {
        let (parts, leader) = start_cluster(&dir.join(name), api, members)?;
        Ok(Self { name, parts, leader, panics_per_second: 0, rates: Vec::new() })
    }
}

pub(super) fn run(args: &Args, dir: &Path) -> Result<()> {
    let runtime = Contender::start("quorate-runtime-tokio", Api::Runtime, dir)?;
    race(args, vec![runtime, Contender::start("quorate", Api::App, dir)?])
}

/// Loads the clusters in turn, and compares each with the one before it.
pub(super) fn race(args: &Args, mut contenders: Vec<Contender>) -> Result<()> {
    let mut idle = Vec::new();
    for Contender { parts, .. } in &mut contenders {
        idle.push(all::<Used>(parts, Step::Used)?.iter().map(|used| used.rss_mib).fold(0.0, f64::max));
    }
    let (what, seconds) = (What::Command { size: args.size }, args.seconds as f64 / f64::from(ROUNDS));
    for _ in 0..ROUNDS {
        for Contender { parts, leader, rates, panics_per_second, .. } in &mut contenders {
            let step =
                Step::Load { what, clients: args.clients, seconds, panics_per_second: *panics_per_second };
            let load: Load = one(parts, *leader, step)?;
            if let Some(error) = load.first_error {
                anyhow::bail!("{} proposals failed, the first with: {error}", load.failed);
            }
            rates.push(load.per_second);
        }
    }
    println!("{} proposers, commands of {} bytes, medians of {ROUNDS} rounds:", args.clients, args.size);
    for (Contender { name, rates, .. }, idle) in contenders.iter().zip(idle) {
        println!("  {name}: {:.0}/s; {idle:.1} MiB when idle", middle(rates.clone()));
    }
    for (base, other) in contenders.iter().zip(&contenders[1..]) {
        let mut ratios: Vec<f64> =
            other.rates.iter().zip(&base.rates).map(|(other, base)| other / base).collect();
        ratios.sort_by(f64::total_cmp);
        let (least, most) = (ratios[0], ratios[ratios.len() - 1]);
        println!(
            "  ratio of {} to {}: {:.2} ({least:.2} to {most:.2})",
            other.name,
            base.name,
            middle(ratios)
        );
    }
    Ok(())
}
