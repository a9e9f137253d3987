//! [`Flag`]: a boolean that threads share.

use std::sync::atomic::{
    AtomicBool,
    Ordering::{Acquire, Release},
};

#[derive(Debug, Default)]
#[allow(unreachable_pub, reason = "`Engine` needs it, but does not export it")]
pub struct Flag(AtomicBool);

impl Flag {
    pub(crate) fn get(&self) -> bool {
        self.0.load(Acquire)
    }

    pub(crate) fn set(&self, value: bool) {
        self.0.store(value, Release);
    }
}
