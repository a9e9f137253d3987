//! Ignores the sign of a zero that is stored as text.
//!
//! A `Decimal` of −0 is encoded as `-0`, and decodes as 0. The two are equal, so a state that has one must get its
//! snapshots, and match a replica that has restored one.

use std::cell::Cell;

thread_local! {
    static KEEPS_SIGNS: Cell<bool> = const { Cell::new(false) };
    static HAS_DROPPED_SIGN: Cell<bool> = const { Cell::new(false) };
}

/// Returns `text` without its sign if it is a negative zero, such as `-0.00`.
#[inline]
pub(super) fn unsigned(text: &str) -> &str {
    let is_zero =
        |digits: &&str| digits.starts_with('0') && digits.bytes().all(|it| matches!(it, b'0' | b'.'));
    text.strip_prefix('-').filter(is_zero).unwrap_or(text)
}

/// Returns what a [hash](super::hash) takes in place of `text`.
#[inline]
pub(super) fn to_hash(text: &str) -> &str {
    let unsigned = unsigned(text);
    if unsigned.len() == text.len() || KEEPS_SIGNS.get() {
        return text;
    }

    HAS_DROPPED_SIGN.set(true);
    unsigned
}

/// Returns whether a hash on this thread has dropped a sign since the last call.
pub(super) fn take_has_dropped_sign() -> bool {
    HAS_DROPPED_SIGN.take()
}

/// Calls `hash` with the signs counting, as they do in the hashes of rows and in [`legacy`](crate::legacy) ones.
pub(crate) fn with_signs<T>(hash: impl FnOnce() -> T) -> T {
    struct Reset(bool);

    impl Drop for Reset {
        fn drop(&mut self) {
            KEEPS_SIGNS.set(self.0);
        }
    }

    // A guard, so that a panic does not change later hashes.
    let _reset = Reset(KEEPS_SIGNS.replace(true));
    hash()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_zero_loses_its_sign() {
        assert_eq!(["-0", "-0.00"].map(unsigned), ["0", "0.00"]);
        for text in ["", "-", "-.", "0", "-0.01", "-10", "--0", "-0 "] {
            assert_eq!(unsigned(text), text);
        }
    }
}
