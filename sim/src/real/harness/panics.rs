//! Catches the panics of a user's code, and says where they have happened.

use std::{
    cell::{Cell, RefCell},
    panic::{self, AssertUnwindSafe, catch_unwind},
    sync::Once,
};

use crate::{panic_message, workload::user::text::printable};

thread_local! {
    /// The message and the location of this thread's last panic.
    static LAST: RefCell<Option<(String, String)>> = const { RefCell::new(None) };
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Begins to record the locations of panics, which their payloads lack.
pub(crate) fn record() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let last = info.location().map(|location| (panic_message(info.payload()), location.to_string()));
            let _thread_is_ending = LAST.try_with(|cell| cell.replace(last));

            if !IS_QUIET.get() {
                previous(info);
            }
        }));
    });
    LAST.take();
}

/// Runs `work` without printing its panics.
pub(crate) fn quietly<T>(work: impl FnOnce() -> T) -> T {
    IS_QUIET.set(true);
    let result = work();
    IS_QUIET.set(false);
    result
}

/// Runs `code`, and [describes](describe) its panic.
pub(crate) fn catch<T>(code: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(code)).map_err(|payload| describe(&panic_message(&*payload)))
}

/// Returns "panicked at LOCATION: MESSAGE" for a panic that has just happened.
pub(crate) fn describe(message: &str) -> String {
    // `resume_unwind` calls no hook, so the record may be that of an earlier panic.
    let last = LAST.with_borrow(Clone::clone).filter(|(last, _)| last == message);
    let place = last.map(|(_, location)| format!(" at {location}")).unwrap_or_default();

    let lines: Vec<String> = message.lines().map(printable).collect();
    format!("panicked{place}: {}", lines.join("\n  "))
}

/// Describes the last panic, if `text` quotes it.
pub(crate) fn quoted_in(text: &str) -> Option<String> {
    let (message, _) = LAST.with_borrow(Clone::clone)?;

    // Match only a prefix, because the rest may be escaped or truncated.
    let beginning: String = message.chars().take_while(|char| !char.is_control()).take(100).collect();
    text.contains(&beginning).then(|| describe(&message))
}
