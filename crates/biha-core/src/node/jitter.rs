//! The random part of a node's delays. It comes from a seed, so that a simulation can be repeated.

use crate::Millis;

/// The state of the generator xorshift64* (Vigna 2016).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Jitter(u64);

impl Jitter {
    /// If the lower half of the seed is 0, every result is 0.
    pub fn new(seed: u64) -> Jitter {
        Jitter(if seed as u32 == 0 { 0 } else { seed | 1 })
    }

    /// A random delay that is shorter than `limit`.
    pub fn below(&mut self, limit: Millis) -> Millis {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) % limit.max(1)
    }
}
