//! Measures what an idempotency key costs: `propose_once` with a new key each time, against `propose`.

use std::{
    path::Path,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Result;

use super::{
    Api, Args,
    overhead::{Contender, race},
};

/// The default of an hour allows only a few hundred keys a second. With this one, a run also pays for their expiry.
pub(super) const LIFETIME: Duration = Duration::from_secs(5);
/// Far more than a fast machine adds in one lifetime, because keys over the limit are refused.
pub(super) const MAX_KEYS: u32 = 10_000_000;

/// Returns a new key that is as long as a UUID.
pub(super) fn next() -> [u8; 36] {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    // A system call for each key would count as its cost.
    static PROCESS: LazyLock<u32> = LazyLock::new(std::process::id);

    let mut key = [b'-'; 36];
    key[..8].copy_from_slice(&COUNT.fetch_add(1, Relaxed).to_le_bytes());
    key[8..12].copy_from_slice(&PROCESS.to_le_bytes());
    key
}

pub(super) fn run(args: &Args, dir: &Path) -> Result<()> {
    for pair in [
        [("App", Api::App), ("App with keys", Api::AppWithKeys)],
        [("Tables", Api::Tables), ("Tables with keys", Api::TablesWithKeys)],
    ] {
        let contenders = pair.into_iter().map(|(name, api)| Contender::start(name, api, dir));
        race(args, contenders.collect::<Result<_>>()?)?;
    }
    Ok(())
}
