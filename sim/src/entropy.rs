//! A deterministic `Entropy` implementation, backed by a seeded random stream.

use std::sync::{Mutex, PoisonError};

use fabric::Entropy;
use rand::Rng;
use rand::rngs::StdRng;

/// Randomness of one boot of one host.
#[derive(Debug)]
pub struct SeededEntropy(Mutex<StdRng>);

impl SeededEntropy {
    pub fn new(stream: StdRng) -> Self {
        SeededEntropy(Mutex::new(stream))
    }
}

impl Entropy for SeededEntropy {
    fn fill(&self, out: &mut [u8]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).fill_bytes(out);
    }
}
