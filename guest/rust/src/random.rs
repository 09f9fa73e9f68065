//! Random numbers from the log entry: the same on every replica, because they are computed from the
//! entry's entropy.
//!
//! Each number is SipHash-2-4 (Aumasson and Bernstein, "SipHash: a fast short-input PRF", 2012) of its stream and its
//! position there, with the entropy as the key. So no number reveals another one, or the entropy. But anyone who can
//! read the log can compute them all.

use crate::Context;

/// A sequence of random numbers; see [`Command::random`](crate::Command::random).
#[derive(Clone, Debug)]
pub struct Random {
    entropy: (u64, u64),
    stream: u64,
    /// Number of earlier draws.
    position: u64,
}

impl Random {
    /// The stream of `getrandom` in a write. Those of `Command::random` count from 0.
    #[cfg(telegraft_build)]
    pub(crate) const STREAM_OF_WRITES: u64 = u64::MAX;
    /// The same in a read. On hosts before 0.7.0, a read has the entropy of the newest write.
    #[cfg(telegraft_build)]
    pub(crate) const STREAM_OF_READS: u64 = u64::MAX - 1;
    /// The stream of ids.
    pub(crate) const STREAM_OF_IDS: u64 = u64::MAX - 2;

    /// The sequence with number `stream` of an entry. Equal contexts and streams give equal numbers; different ones
    /// give unrelated numbers.
    pub fn new(context: &Context, stream: u64) -> Self {
        Self { entropy: context.entropy, stream, position: 0 }
    }

    /// Returns 64 random bits.
    pub fn draw(&mut self) -> u64 {
        let drawn = sip_hash(self.entropy, self.stream, self.position);
        self.position += 1;
        drawn
    }

    /// Returns a uniformly distributed number from 0 to `bound` - 1; 0 for a `bound` of 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        // The high half of a 128-bit product; drawn again if the low half is in the range that
        // would bias the result (Lemire, "Fast Random Integer Generation in an Interval", 2019).
        let surplus = bound.wrapping_neg().checked_rem(bound).unwrap_or(0);
        loop {
            let product = u128::from(self.draw()) * u128::from(bound);
            if product as u64 >= surplus {
                return (product >> 64) as u64;
            }
        }
    }

    /// Fills `bytes` with random bytes.
    pub fn fill(&mut self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            let drawn = self.draw().to_le_bytes();
            chunk.copy_from_slice(&drawn[..chunk.len()]);
        }
    }

    /// Chooses one of `items`; `None` if there are none.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(self.below(items.len() as u64) as usize)
    }

    /// Shuffles `items`.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last as u64 + 1) as usize);
        }
    }
}

/// SipHash-2-4 of a message of two little-endian words.
fn sip_hash(key: (u64, u64), first_word: u64, second_word: u64) -> u64 {
    /// The last word of a message has its length in bytes as its highest byte.
    const LAST_WORD: u64 = 16 << 56;
    let mut state = [
        key.0 ^ 0x736f_6d65_7073_6575,
        key.1 ^ 0x646f_7261_6e64_6f6d,
        key.0 ^ 0x6c79_6765_6e65_7261,
        key.1 ^ 0x7465_6462_7974_6573,
    ];
    for word in [first_word, second_word, LAST_WORD] {
        state[3] ^= word;
        state = sip_round(sip_round(state));
        state[0] ^= word;
    }
    state[2] ^= 0xff;
    for _ in 0..4 {
        state = sip_round(state);
    }
    state[0] ^ state[1] ^ state[2] ^ state[3]
}

#[inline]
fn sip_round(state: [u64; 4]) -> [u64; 4] {
    let [mut v0, mut v1, mut v2, mut v3] = state;
    v0 = v0.wrapping_add(v1);
    v1 = v1.rotate_left(13) ^ v0;
    v0 = v0.rotate_left(32);
    v2 = v2.wrapping_add(v3);
    v3 = v3.rotate_left(16) ^ v2;
    v0 = v0.wrapping_add(v3);
    v3 = v3.rotate_left(21) ^ v0;
    v2 = v2.wrapping_add(v1);
    v1 = v1.rotate_left(17) ^ v2;
    v2 = v2.rotate_left(32);
    [v0, v1, v2, v3]
}

/// A 64-bit finalizer: every input bit affects every output bit (the constants are those of splitmix64). It can be
/// inverted, so it only serves to make the entropy of native tests.
#[cfg(feature = "sqlite")]
pub(crate) fn mix(mut bits: u64) -> u64 {
    bits ^= bits >> 30;
    bits = bits.wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits ^= bits >> 27;
    bits = bits.wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random(entropy: (u64, u64), stream: u64) -> Random {
        Random::new(&Context { index: 1, time_us: 1, entropy, caller: None }, stream)
    }

    #[test]
    #[expect(deprecated, reason = "it is the standard library's only hasher that is specified to be SipHash-2-4")]
    fn each_number_is_the_keyed_hash_of_its_stream_and_its_position() {
        use std::hash::{Hasher as _, SipHasher};

        for (entropy, stream) in [((0, 0), 0), ((1, u64::MAX), 7), ((0x0123_4567_89ab_cdef, 2), u64::MAX)] {
            let mut random = random(entropy, stream);
            for position in 0..3 {
                let mut hasher = SipHasher::new_with_keys(entropy.0, entropy.1);
                hasher.write(&[stream, position].map(u64::to_le_bytes).concat());
                assert_eq!(random.draw(), hasher.finish());
            }
        }
    }

    #[test]
    fn equal_entries_draw_equal_numbers_and_others_do_not() {
        let drawn = |entropy, stream| {
            let mut random = random(entropy, stream);
            [random.draw(), random.draw(), random.draw()]
        };
        assert_eq!(drawn((1, 2), 0), drawn((1, 2), 0));
        let mut all = vec![drawn((0, 0), 0), drawn((2, 1), 0)];
        all.extend((0..8).map(|stream| drawn((1, 2), stream)));
        all.extend((0..64).flat_map(|bit| [drawn((1 ^ (1 << bit), 2), 9), drawn((1, 2 ^ (1 << bit)), 9)]));
        let different: std::collections::BTreeSet<_> = all.iter().flatten().collect();
        assert_eq!(different.len(), 3 * all.len());
    }

    #[test]
    fn numbers_below_a_bound_are_all_drawn_about_equally_often() {
        let mut random = random((7, 7), 0);
        let mut counts = [0_u32; 6];
        for _ in 0..60_000 {
            counts[random.below(6) as usize] += 1;
        }
        // Six standard deviations.
        assert!(counts.iter().all(|count| (9_450..10_550).contains(count)), "{counts:?}");
        assert!((0..1_000).all(|_| random.below(u64::MAX / 2 + 2) < u64::MAX / 2 + 2));
        assert_eq!((random.below(1), random.below(0)), (0, 0));
    }

    #[test]
    fn fill_pick_and_shuffle() {
        let mut random = random((1, 1), 3);
        let mut bytes = [0; 21];
        random.fill(&mut bytes);
        assert!(bytes.windows(5).all(|five| five != [0; 5]), "{bytes:?}");
        assert_eq!(random.pick::<u8>(&[]), None);
        let mut picked: Vec<u8> = (0..200).filter_map(|_| random.pick(&[1, 2, 3]).copied()).collect();
        picked.sort_unstable();
        picked.dedup();
        assert_eq!(picked, [1, 2, 3]);
        let mut items: Vec<u32> = (0..50).collect();
        random.shuffle(&mut items);
        assert_ne!(items, (0..50).collect::<Vec<_>>());
        items.sort_unstable();
        assert_eq!(items, (0..50).collect::<Vec<_>>());
    }
}
