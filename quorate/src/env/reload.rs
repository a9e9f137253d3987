//! [`Reloader`]: loads a secret or certificates again when their files change.
//!
//! The files are polled and compared by content. Unlike change notifications or modification times, that works for every
//! way of replacing a file, on every file system.

use std::{fmt, mem, os::unix::fs::FileTypeExt as _, path::PathBuf, time::Duration};

use quorate_transport_quic::pki::read_pem;
use tracing::{error, info};

use super::Health;
use crate::problem::{Problem, ProblemKind};

/// Loads the files, and puts their contents into use.
pub type Reload = Box<dyn Fn() -> Result<(), String> + Send>;

/// The text of each file, or `None` if it cannot be read.
type Contents = Vec<Option<String>>;

/// Follows a set of files that are loaded together.
pub struct Reloader {
    /// Who is authenticated with them.
    whom: &'static str,
    paths: Vec<PathBuf>,
    reload: Reload,
    health: Health,
    loaded: Contents,
    /// The result of the previous poll.
    seen: Contents,
    /// Whether the failure to load `seen` has been logged.
    is_logged: bool,
    /// Whether something else than `loaded` may be in use.
    is_unsure: bool,
}

impl Reloader {
    /// The time between two polls.
    pub const INTERVAL: Duration = Duration::from_secs(1);

    /// `paths` has the certificates, and then the key or the secret. They may have changed since they were first
    /// loaded, so this loads them once more.
    #[must_use]
    pub fn new(whom: &'static str, paths: Vec<PathBuf>, reload: Reload, health: Health) -> Self {
        let loaded = Self::read(&paths);

        // A pipe can be read only once.
        let is_unsure = paths.iter().all(|path| path.is_file()) && reload().is_err();
        Self { whom, paths, reload, health, loaded, seen: Vec::new(), is_logged: false, is_unsure }
    }

    /// Returns each file with the text that is in use.
    pub fn loaded(&self) -> impl Iterator<Item = (&PathBuf, Option<&str>)> {
        self.paths.iter().zip(self.loaded.iter().map(Option::as_deref))
    }

    /// Loads the files if they have changed, or if `is_forced`. Returns whether it has loaded them. It may block.
    pub fn poll(&mut self, is_forced: bool) -> bool {
        // Opening a pipe would block until something writes to it.
        if self.paths.iter().any(|path| path.metadata().is_ok_and(|it| it.file_type().is_fifo())) {
            return false;
        }

        let contents = Self::read(&self.paths);
        let is_stable = contents == self.seen;
        self.is_logged &= is_stable;
        self.seen = contents;

        let has_changed = self.is_unsure || self.seen != self.loaded;
        if !has_changed {
            self.health.report(self.whom, Vec::new());
        }

        // A change must be the same in two polls, because the first part of a chain or of a bundle is a valid file too.
        let is_due = is_forced || (has_changed && is_stable);
        is_due && self.load(is_forced)
    }

    /// A failure is retried at each poll, because a certificate may not be valid yet.
    fn load(&mut self, is_forced: bool) -> bool {
        let whom = self.whom;
        let trigger = if is_forced { "SIGHUP" } else { "files changed" };
        let has_certificates = self.paths.len() > 1;
        let (one, all) =
            if has_certificates { ("certificate", "certificates") } else { ("secret", "secret") };

        if let Err(why) = (self.reload)() {
            let was_logged = mem::replace(&mut self.is_logged, true);
            if is_forced || !was_logged {
                error!(%whom, %why, "{trigger}: {one} reload failed; keeping the previous {all}");
            }

            let what = format!(
                "the new credentials for {whom} cannot be used, so the previous ones stay in effect: {why}"
            );
            let advice = "Correct the files before this node restarts";
            self.health.report(
                whom,
                vec![Problem::new(ProblemKind::Credentials, what, advice).preventing_restart()],
            );
            return false;
        }

        self.is_unsure = false;
        if is_forced || self.seen != self.loaded {
            let cert = has_certificates.then(|| self.paths[0].display().to_string());
            info!(%whom, cert, "{trigger}: {all} reloaded");
        }
        self.loaded.clone_from(&self.seen);
        self.health.report(whom, Vec::new());
        true
    }

    fn read(paths: &[PathBuf]) -> Contents {
        // Reading a pipe would consume its contents, or block.
        paths.iter().map(|path| path.is_file().then(|| read_pem(path).ok()).flatten()).collect()
    }
}

impl fmt::Debug for Reloader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reloader").field(&self.paths).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        sync::{
            Arc,
            atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
        },
    };

    use super::*;

    #[test]
    fn what_is_not_a_file_is_not_read_again() {
        let reload = Box::new(|| Err("it is empty".to_owned()));
        let health = Health::new();
        let mut pipe = Reloader::new("peers", vec!["/dev/null".into()], reload, health.clone());
        assert_eq!([pipe.poll(false), pipe.poll(false)], [false, false]);
        assert!(health.reported().is_empty());
    }

    #[test]
    fn changes_are_loaded_once_stable_and_a_failure_is_a_problem_until_it_is_mended() {
        let dir = tempfile::tempdir().unwrap();
        let (cert, key) = (dir.path().join("cert"), dir.path().join("key"));
        for path in [&cert, &key] {
            fs::write(path, "old").unwrap();
        }
        let (calls, is_good) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicBool::new(true)));
        let reload = {
            let (calls, is_good) = (calls.clone(), is_good.clone());
            move || {
                calls.fetch_add(1, Relaxed);
                is_good.load(Relaxed).then_some(()).ok_or_else(|| "bad".to_owned())
            }
        };
        let health = Health::new();
        let mut files =
            Reloader::new("peers", vec![cert.clone(), key.clone()], Box::new(reload), health.clone());

        // Returns whether it has loaded them, and the numbers of attempts and of problems.
        let mut poll = |is_forced| (files.poll(is_forced), calls.swap(0, Relaxed), health.reported().len());
        assert_eq!([poll(false), poll(false), poll(false)], [(false, 1, 0), (false, 0, 0), (false, 0, 0)]);
        for partial in ["a", "ab", "abc"] {
            fs::write(&cert, partial).unwrap();
            assert_eq!(poll(false), (false, 0, 0));
        }
        assert_eq!([poll(false), poll(false), poll(true)], [(true, 1, 0), (false, 0, 0), (true, 1, 0)]);

        is_good.store(false, Relaxed);
        fs::write(&key, "new").unwrap();
        assert_eq!([poll(false), poll(false), poll(false)], [(false, 0, 0), (false, 1, 1), (false, 1, 1)]);
        is_good.store(true, Relaxed);
        assert_eq!(poll(false), (true, 1, 0));

        is_good.store(false, Relaxed);
        fs::write(&key, "newer").unwrap();
        assert_eq!([poll(false), poll(false)], [(false, 0, 0), (false, 1, 1)]);
        fs::write(&key, "new").unwrap();
        assert_eq!(poll(false), (false, 0, 0));
    }
}
