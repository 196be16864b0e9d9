//! A deterministic `Entropy` implementation, backed by a seeded random stream.

use fabric::Entropy;
use parking_lot::Mutex;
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
        self.0.lock().fill_bytes(out);
    }
}
