//! Maps an item to its bits, by double hashing.

/// The seed of an item's first hash. Part of Redis's format.
pub const SEED: u64 = 0xc6a4_a793_5bd1_e995;

/// Austin Appleby's MurmurHash64A, over little-endian words.
#[inline]
pub(crate) fn murmur64a(data: &[u8], seed: u64) -> u64 {
    let multiply = |bits: u64| bits.wrapping_mul(0xc6a4_a793_5bd1_e995);
    let fold = |bits: u64| bits ^ (bits >> 47);
    let (words, tail) = data.as_chunks();
    let mut hash = seed ^ multiply(data.len() as u64);
    for word in words {
        hash = multiply(hash ^ multiply(fold(multiply(u64::from_le_bytes(*word)))));
    }
    if !tail.is_empty() {
        hash =
            multiply(hash ^ tail.iter().rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte)));
    }
    fold(multiply(fold(hash)))
}

#[derive(Clone, Copy)]
pub(super) struct ItemHash {
    first: u64,
    step: u64,
}

impl ItemHash {
    pub fn of(item: &[u8]) -> Self {
        let first = murmur64a(item, SEED);
        ItemHash { first, step: murmur64a(item, first) }
    }

    /// The item's positions in a link of `bits`, which is not 0.
    pub fn positions(self, hashes: u32, bits: u64) -> impl Iterator<Item = u64> {
        (0..u64::from(hashes))
            .map(move |n| self.first.wrapping_add(n.wrapping_mul(self.step)) % bits)
    }
}
