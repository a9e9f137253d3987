//! Password hashing and verification, on blocking threads with bounded concurrency.

use std::{sync::Arc, thread};

use quorate_coord_api::pb::command::Secret;
use quorate_coord_api::support::system::{is_simulated, spawn_blocking};
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use crate::status::too_many;

/// The bcrypt cost (log2 of the rounds). This is etcd's default `--bcrypt-cost`, and takes 50 to 100 ms of
/// CPU.
const COST: u32 = 10;
const LEAST_COST: u32 = 4;

/// bcrypt ignores input beyond this length.
pub(crate) const MAX_BYTES: usize = 72;

/// The maximum number of queued and running operations.
const MAX_WAITING: usize = 256;

/// The hash of an unknown password. It stands in for a missing hash, so that the check takes equally long.
const DUMMY_HASH: &str = "$2b$10$.vVoxn3UKoTT/4/b4DmHVutHauoGoYZkZUogoSyzNsXckGG0W/gZW";

/// Limits hashing to half of the cores. It runs at normal priority: at a lower one, logins miss their
/// deadlines on a busy host.
#[derive(Debug)]
pub(crate) struct PasswordHasher {
    permits: Arc<Semaphore>,
    waiting: Semaphore,
}

impl PasswordHasher {
    pub(crate) fn new() -> Self {
        let cores = thread::available_parallelism().ok().filter(|_| !is_simulated()).map_or(1, usize::from);
        let permits = Arc::new(Semaphore::new((cores / 2).max(1)));
        Self { permits, waiting: Semaphore::new(MAX_WAITING) }
    }

    /// Hashes a password for storage.
    pub(crate) async fn hash(&self, password: String) -> Result<Secret, Status> {
        if password.len() > MAX_BYTES {
            // etcd's error message.
            return Err(Status::new(Code::Unknown, "bcrypt: password length exceeds 72 bytes"));
        }
        let (cost, salt) = (if is_simulated() { LEAST_COST } else { COST }, crate::random::bytes()?);
        let hash = self.run_limited(move || bcrypt::hash_with_salt(password, cost, salt)).await?;
        let hash =
            hash.map_err(|error| Status::internal(format!("quorate: failed to hash the password: {error}")))?;
        Ok(Secret { bytes: hash.format_for_version(bcrypt::Version::TwoB).into() })
    }

    /// Checks a password against a hash. Takes the same time if there is no hash.
    pub(crate) async fn verify(&self, password: String, hash: Option<Secret>) -> Result<bool, Status> {
        self.run_limited(move || {
            let hash = hash.as_ref().and_then(|hash| std::str::from_utf8(&hash.bytes).ok());
            let same = bcrypt::verify(&password, hash.unwrap_or(DUMMY_HASH)).unwrap_or(false);
            same && hash.is_some() && password.len() <= MAX_BYTES
        })
        .await
    }

    async fn run_limited<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let _waiting = self.waiting.try_acquire().map_err(|_full| too_many())?;
        let failed = |what| Status::internal(format!("quorate: the password hashing task failed: {what}"));
        let permit =
            self.permits.clone().acquire_owned().await.map_err(|closed| failed(closed.to_string()))?;
        let done = spawn_blocking(move || {
            // The permit is held until the work ends, even if the caller has gone.
            let _permit = permit;
            work()
        });
        done.await.map_err(|panicked| failed(panicked.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::{future::Future as _, pin::pin, task::Waker};

    use super::*;

    #[tokio::test]
    async fn hashes_verify_including_etcds() {
        let passwords = PasswordHasher::new();
        let hash = passwords.hash("secret".into()).await.unwrap();
        assert_ne!(passwords.hash("secret".into()).await.unwrap(), hash, "each has a salt of its own");
        let is = async |password: &str, hash| passwords.verify(password.into(), hash).await.unwrap();
        assert!(is("secret", Some(hash.clone())).await);
        assert!(!is("Secret", Some(hash.clone())).await);
        assert!(!is("secret", None).await);
        let other = Secret { bytes: "no hash".into() };
        assert!(!is("secret", Some(other)).await);
        // "pw", as hashed by etcd 3.4.23.
        let etcds = "$2a$10$fJmpqWxQSaYMEYKHuNLW2eLhBLlqGU82cU4ks80wyo1F8.1tq2o.y";
        let etcds = Secret { bytes: etcds.into() };
        assert!(is("pw", Some(etcds)).await);

        let longest = "x".repeat(MAX_BYTES);
        let hash = passwords.hash(longest.clone()).await.unwrap();
        assert!(is(&longest, Some(hash.clone())).await);
        assert!(!is(&(longest.clone() + "y"), Some(hash)).await);
        let status = passwords.hash(longest + "y").await.unwrap_err();
        assert_eq!(status.message(), "bcrypt: password length exceeds 72 bytes");
    }

    #[tokio::test]
    async fn hashing_runs_at_the_callers_priority() {
        let priority = || rustix::process::getpriority_process(None).unwrap();
        assert_eq!(PasswordHasher::new().run_limited(priority).await.unwrap(), priority());
    }

    #[tokio::test]
    async fn a_flood_is_queued_and_then_refused() {
        let passwords = PasswordHasher::new();
        let mut context = std::task::Context::from_waker(Waker::noop());
        let mut waiting = Vec::new();
        for _ in 0..MAX_WAITING {
            let mut one = Box::pin(passwords.verify("x".into(), None));
            assert!(one.as_mut().poll(&mut context).is_pending());
            waiting.push(one);
        }
        let refused = pin!(passwords.verify("x".into(), None)).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: too many requests");
        assert_eq!(passwords.permits.available_permits(), 0);
        // Cancelled callers leave the queue.
        drop(waiting);
        assert!(!passwords.verify("x".into(), None).await.unwrap());
    }
}
