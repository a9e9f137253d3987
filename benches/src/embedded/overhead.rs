//! Compares the `quorate` crate with the runtime beneath it. Both clusters run at once and are loaded in turn.

use std::path::Path;

use anyhow::Result;

use super::{Api, Args, Load, Step, Used, What, all, middle, one, start_cluster};

/// The load is split into this many rounds, so that a disturbance affects both clusters alike.
const ROUNDS: u32 = 9;

pub(super) fn run(args: &Args, dir: &Path) -> Result<()> {
    let apis = [("quorate-runtime-tokio", Api::Runtime), ("quorate", Api::App)];
    let mut clusters = Vec::new();
    for (name, api) in apis {
        let (mut parts, leader) = start_cluster(&dir.join(name), api)?;
        let idle = all::<Used>(&mut parts, Step::Used)?.iter().map(|used| used.rss_mib).fold(0.0, f64::max);
        clusters.push((parts, leader, idle, Vec::new()));
    }
    let (what, seconds) = (What::Command { size: args.size }, args.seconds as f64 / f64::from(ROUNDS));
    for _ in 0..ROUNDS {
        for (parts, leader, _, rates) in &mut clusters {
            let load: Load = one(parts, *leader, Step::Load { what, clients: args.clients, seconds })?;
            anyhow::ensure!(load.failed == 0, "{} proposals failed", load.failed);
            rates.push(load.per_second);
        }
    }
    println!("{} proposers, commands of {} bytes, medians of {ROUNDS} rounds:", args.clients, args.size);
    for ((name, _), (_, _, idle, rates)) in apis.iter().zip(&clusters) {
        println!("  {name}: {:.0}/s; {idle:.1} MiB when idle", middle(rates.clone()));
    }
    let mut ratios: Vec<f64> = clusters[1].3.iter().zip(&clusters[0].3).map(|(app, raw)| app / raw).collect();
    ratios.sort_by(f64::total_cmp);
    let (least, most) = (ratios[0], ratios[ratios.len() - 1]);
    println!("  ratio: {:.2} ({least:.2} to {most:.2})", middle(ratios));
    Ok(())
}
