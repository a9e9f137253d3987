//! The real [`Random`].

use ring::rand;

use super::Random;

#[derive(Debug)]
pub(crate) struct SystemRandom;

impl Random for SystemRandom {
    fn next(&self) -> u64 {
        // They become the key behind `Context::random`, so no weaker source may stand in.
        let bytes =
            rand::generate(&rand::SystemRandom::new()).expect("the operating system has random numbers");
        u64::from_le_bytes(bytes.expose())
    }
}
