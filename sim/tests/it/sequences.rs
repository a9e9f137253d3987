//! The coordination state machine is deterministic: the same commands give the same state and replies in
//! every process and build, with or without snapshots in between.
//!
//! The expected digests are fixed here. **If this test fails, nodes of this release and the previous one
//! would diverge.** An intended change must belong to a newer command format, or affect only commands that no
//! log holds yet. In that case, replace the digests with those that the test prints.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_coord::machine::{Command, KvError, Reply};
use quorate_sim::workload::Random;

#[path = "../common/commands.rs"]
mod commands;

use commands::{Pair, snapshot};

/// What a hundred sequences each have led to.
const EXPECTED: [u64; 10] = [
    0x20592bfc364d0b0c,
    0xc8f92df2dce74615,
    0xba3713915ecf578b,
    0xee30085aa2ec8f57,
    0x0be14dada8243a0d,
    0x81cea48dc81a7b6e,
    0x156a01caa22c45d3,
    0x9e9364d2f1beddd7,
    0xb11fc5d6cd26b5b1,
    0xec16f6b30eaebe82,
];

#[test]
fn command_sequences_produce_stable_hashes() {
    let mut met = BTreeMap::new();
    let found: [u64; 10] = std::array::from_fn(|hundred| {
        let mut all = Hash::default();
        (0..100).for_each(|n| sequence(hundred as u64 * 100 + n, &mut all, &mut met));
        all.0
    });
    // All kinds of command were done, and nearly all refused.
    let never = ["ForcedRecovery", "Tick", "LeaseRenewal"];
    for (kind, [done, refused]) in &met {
        assert!(*done > 20 && (*refused > 20 || never.contains(&&kind[..])), "{kind}: {done}, {refused}");
    }
    assert_eq!(met.len(), 12);
    assert!(found == EXPECTED, "they lead elsewhere now:\nconst EXPECTED: [u64; 10] = {found:#018x?};");
}

/// FNV-1a.
struct Hash(u64);

impl Default for Hash {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Hash {
    fn add(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}

/// Applies commands, and takes down what comes of them.
///
/// `met` counts what was done and refused, by the name of what was asked for.
fn sequence(seed: u64, all: &mut Hash, met: &mut BTreeMap<String, [u32; 2]>) {
    let random = &mut Random::new(seed);
    let mut pair = Pair::new(random);
    for index in 1..=random.between(1, 150) {
        let (payload, reply) = pair.step(random, index);
        if let Ok(command) = Command::decode(payload) {
            let request = format!("{command:?}");
            let name = request.split(['(', ' ']).nth(1).unwrap_or_default();
            met.entry(name.to_owned()).or_default()[usize::from(reply.result.is_err())] += 1;
        }
        all.add(&told(reply));
    }
    pair.end();
    all.add(&pair.one.digest().to_le_bytes());
    all.add(&snapshot(&pair.one));
}

/// A reply's bytes. Why something is no command is said in the words of a library, which may change.
fn told(reply: Reply) -> Bytes {
    let result = match reply.result {
        Err(KvError::BadCommand(_)) => Err(KvError::BadCommand(String::new())),
        other => other,
    };
    Reply { result, ..reply }.into()
}
