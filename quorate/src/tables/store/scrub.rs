//! Finds damage in pages that nothing reads, before a second replica has some too.
//!
//! It reads the file itself, because redb's cache would hide the disk. A page with a wrong checksum may be a free one
//! that a crash has torn, so only a look at the rows decides.

use std::{collections::BTreeSet, mem, sync::PoisonError};

use quorate_core::StateError;

use super::{FILE, Shared, checked::bytes_of, opening::Inspection};
use crate::machine::{Rejected, is_damage};

/// The pages that each step reads: 2 MiB.
const STEP_PAGES: u64 = 512;

/// A pass over a small file begins at most once in this many steps.
const STEPS_PER_PASS: u32 = 5;

#[derive(Default)]
pub(super) struct Scrub {
    next_page: u64,
    steps: u32,
    /// The pages with wrong checksums in this pass.
    suspects: BTreeSet<u64>,
    /// Those of the last pass.
    judged: BTreeSet<u64>,
    /// The damage that the `judged` pages amount to.
    damage: Option<String>,
}

impl Shared {
    /// Checks the next pages. Returns the damage that the file is known to have.
    pub(super) fn scrub(&self) -> Result<Option<String>, StateError> {
        let mut scrub = self.scrub.lock().unwrap_or_else(PoisonError::into_inner);

        scrub.steps = scrub.steps.saturating_add(1);
        let is_between_passes = scrub.next_page == 0;
        if is_between_passes {
            if scrub.steps < STEPS_PER_PASS {
                return Ok(scrub.damage.clone());
            }
            scrub.steps = 0;
        }

        let count = self.file.page_count();
        let start = scrub.next_page.min(count);
        let end = (scrub.next_page + STEP_PAGES).min(count);
        let pages = start..end;

        self.dir.evict(FILE, bytes_of(&pages));
        scrub.suspects.extend(self.file.wrong_pages(pages.clone()));

        scrub.next_page = if pages.end == count { 0 } else { pages.end };
        if scrub.next_page == 0 {
            self.judge(&mut scrub)?;
        }
        Ok(scrub.damage.clone())
    }

    /// Finds out whether the suspects of a pass hold anything.
    fn judge(&self, scrub: &mut Scrub) -> Result<(), StateError> {
        let mut suspects = mem::take(&mut scrub.suspects);
        if suspects.is_empty() {
            *scrub = Scrub { steps: scrub.steps, ..Scrub::default() };
            return Ok(());
        }

        // A page and its checksum disagree while they are being written.
        let writing = self.database();
        writing.as_ref().ok_or(Rejected::Closed)?;
        let count = self.file.page_count();
        suspects.retain(|page| *page < count && !self.file.wrong_pages(*page..*page + 1).is_empty());

        // Damage may have gone with any page that is no longer suspect. Fewer harmless pages are still harmless.
        let is_judged =
            if scrub.damage.is_some() { suspects == scrub.judged } else { suspects.is_subset(&scrub.judged) };
        if is_judged {
            scrub.judged = suspects;
            return Ok(());
        }

        // Holding the latest commit keeps its pages from being reused, so writing can go on.
        let _pinned = self.latest();
        let inspection = Inspection::open(self.file.raw());
        drop(writing);

        scrub.damage = match inspection.and_then(|inspection| inspection.verify_rows()) {
            Ok(()) => None,
            // A sector that cannot be read is as bad as a wrong one.
            Err(error) if is_damage(&error) || error.is::<std::io::Error>() => Some(error.to_string()),
            Err(error) => return Err(error),
        };
        scrub.judged = suspects;
        Ok(())
    }
}
