//! The real [`Random`].

use std::{
    hash::{BuildHasher as _, RandomState},
    time::SystemTime,
};

use super::Random;

#[derive(Debug)]
pub(crate) struct SystemRandom;

impl Random for SystemRandom {
    fn next(&self) -> u64 {
        // The standard library seeds `RandomState` from the operating system. These numbers are not secrets.
        RandomState::new().hash_one(SystemTime::now())
    }
}
