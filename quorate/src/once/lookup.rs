//! What a replica does with a command's key. `elapsed` is the replicated clock's time, in µs.

use quorate_core::StateError;

use super::{
    header::{Header, NO_ROOM, REPLY_NOT_KEPT, REUSED},
    keys::{KeyStore, Remembered},
};
use crate::problem::{Problem, ProblemKind};

/// The most keys that one entry removes. It exceeds what a batch can add. Part of the format.
const EXPIRED_PER_ENTRY: usize = 2048;

/// A larger reply is not remembered.
pub(super) const MAX_REPLY_BYTES: usize = 4 << 10;

const MICROS_PER_SECOND: u64 = 1_000_000;

/// The result of looking up a command's key.
pub(crate) enum Lookup {
    /// The key is new, and there is room for it.
    MustRun,
    /// The reply has been written: the remembered one, or a refusal.
    Answered,
}

/// Removes as many expired keys as one entry may. Returns how many keys are left.
pub(crate) fn remove_expired(keys: &mut dyn KeyStore, elapsed: u64) -> Result<u64, StateError> {
    keys.remove_expired(elapsed / MICROS_PER_SECOND, EXPIRED_PER_ENTRY)?;
    Ok(keys.count())
}

/// Appends the reply to `out`, unless the command must run.
pub(crate) fn look_up(
    keys: &mut dyn KeyStore,
    header: Header,
    elapsed: u64,
    out: &mut Vec<u8>,
) -> Result<Lookup, StateError> {
    let now = elapsed / MICROS_PER_SECOND;
    match keys.get(&header.key)? {
        // An expired key counts as new, even if the limit per entry has kept it from being removed.
        Some(first) if first.expiry <= now => keys.remove(&header.key, first.expiry)?,
        Some(first) => {
            let is_repeat = first.command_hash == header.command_hash;
            out.extend_from_slice(if is_repeat { &first.reply } else { REUSED });
            return Ok(Lookup::Answered);
        }
        None => {}
    }

    // The new key is refused, because forgetting an old one early could apply its command twice.
    let is_full = keys.count() >= header.max_keys.into();
    if is_full {
        out.extend_from_slice(NO_ROOM);
        return Ok(Lookup::Answered);
    }
    Ok(Lookup::MustRun)
}

pub(crate) fn remember(
    keys: &mut dyn KeyStore,
    header: Header,
    elapsed: u64,
    reply: &[u8],
) -> Result<(), StateError> {
    // Rounded up, so that the key lasts for its whole lifetime.
    let now = elapsed.div_ceil(MICROS_PER_SECOND);
    let reply = if reply.len() <= MAX_REPLY_BYTES { reply } else { REPLY_NOT_KEPT };

    let remembered = Remembered {
        command_hash: header.command_hash,
        expiry: now + u64::from(header.lifetime_seconds),
        reply: reply.into(),
    };
    keys.insert(header.key, remembered)
}

/// Returns a warning if `count` keys are close to the limit.
pub(crate) fn warn_if_nearly_full(count: u64, header: Header) -> Option<Problem> {
    let limit = u64::from(header.max_keys);
    let is_nearly_full = limit > 0 && count * 5 >= limit * 4;
    if !is_nearly_full {
        return None;
    }

    let what = format!("the cluster has had {count} idempotency keys, and refuses new ones at {limit}");
    let advice = "Raise their number or shorten their lifetime, with `Builder::remember_keys`";
    Some(Problem::new(ProblemKind::Space, what, advice))
}
