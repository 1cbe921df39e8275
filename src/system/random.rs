//! The only source of random numbers in the server: store ids, boot ids, hash seeds and jitter.
//!
//! A source with a seed returns the same numbers in each run, so that tests can be repeated.

use std::sync::Arc;
use std::time::Duration;

use crate::sync::Mutex;

/// A shared source of random numbers.
#[derive(Clone)]
pub struct IdSource {
    generator: Arc<Mutex<RandomGenerator>>,
}

enum RandomGenerator {
    System,
    /// The state of a SplitMix64 generator (Steele, Lea, Flood 2014).
    Seeded(u64),
}

impl IdSource {
    /// Uses the random numbers of the operating system.
    #[must_use]
    pub fn system() -> Self {
        Self {
            generator: Arc::new(Mutex::new(RandomGenerator::System)),
        }
    }

    /// Returns the same numbers for the same seed. Only for tests and simulations.
    #[must_use]
    pub fn seeded(seed: u64) -> Self {
        Self {
            generator: Arc::new(Mutex::new(RandomGenerator::Seeded(seed))),
        }
    }

    /// Returns 64 random bits.
    ///
    /// # Panics
    /// Panics if the operating system provides no random numbers, because ids must not be predictable.
    #[must_use]
    pub fn draw(&self) -> u64 {
        match &mut *self.generator.lock() {
            RandomGenerator::System => match getrandom::u64() {
                Ok(bits) => bits,
                Err(error) => panic!("failed to get random numbers from the operating system: {error}"),
            },
            RandomGenerator::Seeded(state) => {
                *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
                let mut bits = *state;
                bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
                bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
                bits ^ (bits >> 31)
            }
        }
    }

    /// Returns a random id of 128 bits.
    #[must_use]
    pub fn draw_id(&self) -> [u8; 16] {
        let high = u128::from(self.draw());
        let low = u128::from(self.draw());
        ((high << 64) | low).to_be_bytes()
    }

    /// Returns a random duration between half of `duration` and `duration`.
    #[must_use]
    pub fn jitter(&self, duration: Duration) -> Duration {
        let half = duration / 2;
        let nanos = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX);
        half + Duration::from_nanos(self.draw() % nanos.max(1))
    }
}

impl std::fmt::Debug for IdSource {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("IdSource")
    }
}
