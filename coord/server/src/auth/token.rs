//! Auth tokens, which prove an earlier password login.
//!
//! A token is signed with a key in the replicated state, so every node can verify it and tokens need no
//! replication. It names the user, the auth revision and the time of the login. As in etcd, it is valid for
//! the token lifetime after its last use; each node tracks use separately. It becomes invalid at once if
//! the user is deleted or changes password, or if authentication is disabled. A token of the console also
//! ends when its user logs out.
//!
//! Clock skew between nodes makes a token appear older or younger than it is.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use quorate_coord_api::pb::command::Secret;
use quorate_coord_machine::Machine;
use ring::hmac::{HMAC_SHA256, Key, sign, verify};

/// How long an unused token stays valid by default, as in etcd.
pub const TOKEN_LIFETIME: Duration = Duration::from_secs(300);

/// How many tokens a node tracks the use of. Use does not extend the lifetime of further ones.
const MAX_USED: usize = 1 << 16;

/// The interval in seconds between sweeps for expired tokens.
const SWEEP: u64 = 60;

const MAC: usize = 32;

/// The contents of a token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Claim {
    pub(crate) user: String,
    /// The auth revision at which the password was verified.
    pub(crate) revision: u64,
    /// The time of issue, in Unix seconds.
    issued: u64,
    /// The token is valid until its user has logged out more often than this.
    pub(crate) max_logouts: u64,
}

impl Claim {
    /// Creates a claim issued now.
    pub(crate) fn new(user: String, revision: u64, max_logouts: u64) -> Self {
        Self { user, revision, issued: now(), max_logouts }
    }

    pub(crate) fn sign(&self, signer: &Signer) -> String {
        let numbers = [self.revision, self.issued, self.max_logouts].map(u64::to_le_bytes);
        let mut token = [numbers.as_flattened(), self.user.as_bytes()].concat();
        let mac = sign(&signer.key(), &signer.message(&token));
        token.extend_from_slice(mac.as_ref());
        BASE64_URL_SAFE_NO_PAD.encode(token)
    }
}

/// What signs the tokens of one user.
///
/// A copy of the cluster has the same key, so the signature also covers what sets the copy apart. One that is restored
/// from a backup has another cluster id. One that is made of disk images has not, but a password that was set there has
/// another hash.
#[derive(Clone, Debug)]
pub(crate) struct Signer {
    key: Secret,
    cluster: u64,
    password_hash: Secret,
}

impl Signer {
    /// Returns `None` if authentication is disabled, or the user has no password.
    pub(crate) fn of(machine: &Machine, cluster: u64, user: &str) -> Option<Self> {
        let key = machine.token_key()?.clone();
        Some(Self { key, cluster, password_hash: machine.password_of(user)?.clone() })
    }

    fn key(&self) -> Key {
        Key::new(HMAC_SHA256, &self.key.bytes)
    }

    fn message(&self, payload: &[u8]) -> Vec<u8> {
        let numbers = [self.cluster, self.password_hash.bytes.len() as u64].map(u64::to_le_bytes);
        [numbers.as_flattened(), &self.password_hash.bytes, payload].concat()
    }
}

/// Verifies tokens and tracks when each was last used on this node.
#[derive(Debug)]
pub(crate) struct Tokens {
    lifetime: Duration,
    used: Mutex<Used>,
}

#[derive(Debug, Default)]
struct Used {
    last: HashMap<[u8; MAC], u64>,
    swept: u64,
}

/// Why a token is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InvalidToken {
    /// The token is malformed, forged, expired or revoked.
    Rejected,
    /// The token claims a later auth revision than this state has. A newer state may accept it.
    FutureRevision,
}

impl Tokens {
    pub(crate) fn new(lifetime: Duration) -> Self {
        Self { lifetime, used: Mutex::default() }
    }

    /// Verifies a token against the state of `cluster`, and returns its user.
    pub(crate) fn open(&self, token: &[u8], machine: &Machine, cluster: u64) -> Result<String, InvalidToken> {
        let signer = |claim: &Claim| {
            let has_ended = !machine.still_knows(&claim.user, claim.revision) || claim.is_logged_out(machine);
            Signer::of(machine, cluster, &claim.user).filter(|_| !has_ended)
        };
        self.open_at(now(), token, signer, machine.auth_revision()).map(|claim| claim.user)
    }

    fn open_at(
        &self,
        now: u64,
        token: &[u8],
        signer: impl FnOnce(&Claim) -> Option<Signer>,
        revision: u64,
    ) -> Result<Claim, InvalidToken> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(token).map_err(|_none| InvalidToken::Rejected)?;
        let (payload, mac) = bytes.split_last_chunk::<MAC>().ok_or(InvalidToken::Rejected)?;
        let claim = Claim::parse(payload).ok_or(InvalidToken::Rejected)?;
        if claim.revision > revision {
            return Err(InvalidToken::FutureRevision);
        }
        let signer = signer(&claim).ok_or(InvalidToken::Rejected)?;
        verify(&signer.key(), &signer.message(payload), mac).map_err(|_forged| InvalidToken::Rejected)?;
        // Times are whole seconds, so `<` would expire a token up to a second early.
        let lives = |since: u64| now <= since.saturating_add(self.lifetime.as_secs());
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        if !lives(claim.issued) && !used.last.get(mac).is_some_and(|last| lives(*last)) {
            return Err(InvalidToken::Rejected);
        }
        if now >= used.swept.saturating_add(SWEEP) {
            used.swept = now;
            used.last.retain(|_, last| lives(*last));
        }
        if used.last.len() < MAX_USED || used.last.contains_key(mac) {
            used.last.insert(*mac, now);
        }
        Ok(claim)
    }
}

/// Returns whether a logout has ended the token. It does not verify the token.
pub(crate) fn is_logged_out(token: &[u8], machine: &Machine) -> bool {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
    let claim = bytes.split_last_chunk::<MAC>().and_then(|(payload, _mac)| Claim::parse(payload));
    claim.is_some_and(|claim| claim.is_logged_out(machine))
}

impl Claim {
    fn is_logged_out(&self, machine: &Machine) -> bool {
        machine.logouts_of(&self.user) > self.max_logouts
    }

    fn parse(payload: &[u8]) -> Option<Self> {
        let (revision, rest) = payload.split_first_chunk()?;
        let (issued, rest) = rest.split_first_chunk()?;
        let (max_logouts, user) = rest.split_first_chunk()?;
        let user = std::str::from_utf8(user).ok()?.to_owned();
        let [revision, issued, max_logouts] = [*revision, *issued, *max_logouts].map(u64::from_le_bytes);
        Some(Self { user, revision, issued, max_logouts })
    }
}

fn now() -> u64 {
    quorate_coord_api::support::system::wall_time().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(byte: u8) -> Secret {
        Secret { bytes: vec![byte; 32].into() }
    }

    fn key(byte: u8) -> Signer {
        Signer { key: secret(byte), cluster: 1, password_hash: secret(0) }
    }

    const ISSUED: u64 = 1_000_000;

    fn claim() -> Claim {
        Claim { user: "alice".into(), revision: 7, issued: ISSUED, max_logouts: 3 }
    }

    #[test]
    fn a_token_names_its_user_and_cannot_be_forged() {
        let tokens = Tokens::new(TOKEN_LIFETIME);
        let token = claim().sign(&key(1));
        let open =
            |token: &str, key, revision| tokens.open_at(ISSUED, token.as_bytes(), |_| Some(key), revision);
        assert_eq!(open(&token, key(1), 7), Ok(claim()));
        assert_eq!(open(&token, key(1), 9), Ok(claim()));
        assert_eq!(open(&token, key(2), 7), Err(InvalidToken::Rejected));
        for copy in [Signer { cluster: 2, ..key(1) }, Signer { password_hash: secret(9), ..key(1) }] {
            assert_eq!(open(&token, copy, 7), Err(InvalidToken::Rejected));
        }
        assert_eq!(open(&token, key(1), 6), Err(InvalidToken::FutureRevision));
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(&token).unwrap();
        for at in 0..bytes.len() {
            let mut forged = bytes.clone();
            forged[at] ^= 1;
            let refused = open(&BASE64_URL_SAFE_NO_PAD.encode(forged), key(1), u64::MAX);
            assert_eq!(refused, Err(InvalidToken::Rejected), "byte {at}");
        }
        for none in ["", "x", "abcdefghijklmnop.12", "é", &token[..60]] {
            assert_eq!(open(none, key(1), 7), Err(InvalidToken::Rejected), "{none}");
        }
    }

    #[test]
    fn each_use_extends_a_tokens_lifetime() {
        let token = claim().sign(&key(1));
        let tokens = Tokens::new(TOKEN_LIFETIME);
        let good =
            |tokens: &Tokens, at| tokens.open_at(ISSUED + at, token.as_bytes(), |_| Some(key(1)), 7).is_ok();
        assert!(good(&tokens, 300));
        // This node has never seen the token used.
        assert!(!good(&Tokens::new(TOKEN_LIFETIME), 301));
        for at in [598, 700, 999, 1298] {
            assert!(good(&tokens, at), "{at}");
        }
        assert!(!good(&tokens, 1599));
        assert!(!good(&tokens, 1599));

        let short = Tokens::new(Duration::from_secs(1));
        assert_eq!([1, 2, 4].map(|at| good(&short, at)), [true, true, false]);
    }

    #[test]
    fn usage_records_are_bounded_and_expire() {
        let tokens = Tokens::new(TOKEN_LIFETIME);
        let open = |n: u64, at: u64| {
            let claim = Claim { revision: n, issued: at, ..claim() };
            tokens.open_at(at, claim.sign(&key(1)).as_bytes(), |_| Some(key(1)), u64::MAX).unwrap();
        };
        let count = || tokens.used.lock().unwrap().last.len();
        (0..MAX_USED as u64 + 10).for_each(|n| open(n, ISSUED));
        assert_eq!(count(), MAX_USED);
        open(0, ISSUED + 400);
        assert_eq!(count(), 1);
    }
}
