//! Count, logical size and digest of a run of elements. All of it is a rule of level 2.
//!
//! The digest is the sum of `hash(element) * base^rank` modulo a prime. So the summaries of two runs give that of
//! both, wherever the cut is. Only lists need the rank; the other types have the base 1.

use crate::types::CollectionType;

const PRIME: u64 = (1 << 61) - 1;
const LIST_BASE: u64 = 0x1e37_79b9_7f4a_7c15;
/// By Fermat's little theorem.
const LIST_BASE_INVERSE: u64 = raise(LIST_BASE, PRIME - 2);

/// `sum` is below twice the prime.
const fn reduce(sum: u64) -> u64 {
    if sum >= PRIME { sum - PRIME } else { sum }
}

const fn multiply(a: u64, b: u64) -> u64 {
    let product = a as u128 * b as u128;
    reduce((product as u64 & PRIME) + (product >> 61) as u64)
}

const fn raise(mut base: u64, mut exponent: u64) -> u64 {
    let mut result = 1;
    while exponent > 0 {
        if exponent & 1 == 1 {
            result = multiply(result, base);
        }
        base = multiply(base, base);
        exponent >>= 1;
    }
    result
}

/// Logical size of elements whose keys and values have `payload_bytes` together: exact for one element, an upper
/// bound for several. The eighth stands for spare capacity and the allocator's rounding.
pub fn logical_bytes(collection_type: CollectionType, elements: u64, payload_bytes: u64) -> u64 {
    let padded = payload_bytes + payload_bytes / 8;
    match collection_type {
        // A short member lies in both trees. They share a long one.
        CollectionType::SortedSet => padded + (padded + 28 * elements).min(100 * elements),
        // A long element has an allocation of its own.
        _ => padded + 18 * elements + 48 * elements.min(payload_bytes / 255),
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunSummary {
    pub len: usize,
    pub bytes: u64,
    pub digest: u64,
    /// `base^len`.
    power: u64,
}

impl RunSummary {
    pub const EMPTY: Self = RunSummary { len: 0, bytes: 0, digest: 0, power: 1 };

    pub fn of_element(collection_type: CollectionType, payload_bytes: usize, hash: u64) -> Self {
        RunSummary {
            len: 1,
            bytes: logical_bytes(collection_type, 1, payload_bytes as u64),
            digest: reduce(hash >> 3),
            power: if collection_type == CollectionType::List { LIST_BASE } else { 1 },
        }
    }

    pub fn followed_by(self, next: Self) -> Self {
        RunSummary {
            len: self.len + next.len,
            bytes: self.bytes + next.bytes,
            digest: reduce(self.digest + multiply(self.power, next.digest)),
            power: multiply(self.power, next.power),
        }
    }

    pub fn without_prefix(self, prefix: Self) -> Self {
        let inverse = prefix.inverse_power();
        RunSummary {
            len: self.len - prefix.len,
            bytes: self.bytes - prefix.bytes,
            digest: multiply(reduce(self.digest + PRIME - prefix.digest), inverse),
            power: multiply(self.power, inverse),
        }
    }

    pub fn without_suffix(self, suffix: Self) -> Self {
        let power = multiply(self.power, suffix.inverse_power());
        RunSummary {
            len: self.len - suffix.len,
            bytes: self.bytes - suffix.bytes,
            digest: reduce(self.digest + PRIME - multiply(power, suffix.digest)),
            power,
        }
    }

    /// Follows an element whose digest changes, but not its size. Not for lists.
    pub fn replace_digest(&mut self, old: u64, new: u64) {
        self.digest = reduce(reduce(self.digest + PRIME - old) + new);
    }

    fn inverse_power(self) -> u64 {
        if self.power == 1 { 1 } else { raise(LIST_BASE_INVERSE, self.len as u64) }
    }
}
