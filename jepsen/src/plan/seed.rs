//! Reproducible randomness, with many independent streams derived from one seed.
//!
//! Each component of a run derives its own stream from the seed and its name, so drawing more numbers in one does not
//! affect the others. The generator is xoshiro256**, seeded with SplitMix64.
//!
//! # Invariants
//! * The same seed and name give the same numbers on every machine and in every version.

use remuda_testbed::split_mix;

/// The seed of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Seed(pub(crate) u64);

/// A deterministic random number generator for one component of a run.
#[derive(Debug, Clone)]
pub(crate) struct RandomStream {
    state: [u64; 4],
}

impl Seed {
    /// Returns the random stream for the component named `part`.
    pub(crate) fn stream(self, part: &str) -> RandomStream {
        // Hash the name with FNV-1a, so that the streams are unrelated.
        let named = part
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3));
        let mut at = self.0 ^ named;
        RandomStream { state: std::array::from_fn(|_| split_mix(&mut at)) }
    }
}

impl RandomStream {
    /// Returns the next random number.
    pub(crate) fn next(&mut self) -> u64 {
        let [a, b, c, d] = self.state;
        let result = b.wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let c = c ^ a;
        let d = d ^ b;
        self.state = [a ^ d, b ^ c, c ^ (b << 17), d.rotate_left(45)];
        result
    }

    /// Returns a random number below `bound`, which must not be zero. The bias of at most `bound / 2^64` is negligible.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the bound must be positive");
        let wide = u128::from(self.next()) * u128::from(bound);
        u64::try_from(wide >> 64).expect("the upper half of a u128 fits in a u64")
    }

    /// Returns a random index into a collection of the given length.
    pub(crate) fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("a number below a usize fits in a usize")
    }

    /// Returns a random number from `low` to `high`, inclusive.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns `true` with a probability of `per_mille` in 1000.
    pub(crate) fn chance(&mut self, per_mille: u32) -> bool {
        self.below(1000) < u64::from(per_mille)
    }

    /// Returns a random element of `from`.
    pub(crate) fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.index(from.len())]
    }

    /// Returns a random element of `from`, with a probability proportional to its weight.
    pub(crate) fn weighted<'a, T>(&mut self, from: &'a [(u32, T)]) -> &'a T {
        let total: u64 = from.iter().map(|(weight, _)| u64::from(*weight)).sum();
        let mut left = self.below(total);
        for (weight, what) in from {
            if left < u64::from(*weight) {
                return what;
            }
            left -= u64::from(*weight);
        }
        unreachable!("what was drawn is below the sum of the weights")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_deterministic_and_independent() {
        let draw = |seed: u64, part: &str| {
            let mut stream = Seed(seed).stream(part);
            (0..8).map(|_| stream.next()).collect::<Vec<_>>()
        };
        assert_eq!(draw(7, "links"), draw(7, "links"));
        assert_ne!(draw(7, "links"), draw(7, "nemesis"));
        assert_ne!(draw(7, "links"), draw(8, "links"));
    }

    #[test]
    fn weights_are_kept() {
        let mut stream = Seed(1).stream("weights");
        let rare = (0..10_000).filter(|_| *stream.weighted(&[(9, false), (1, true)])).count();
        assert!((800..1_200).contains(&rare), "{rare} hits in 10000 draws with a probability of 0.1");
        assert!((0..1000).all(|_| stream.between(3, 5) >= 3));
        assert!((0..1000).any(|_| stream.between(3, 5) == 5));
    }
}
