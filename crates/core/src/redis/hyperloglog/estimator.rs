//! Maps elements to registers, and registers to a count.
//!
//! The estimator is the improved one of Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches"
//! (arXiv:1702.01284). It needs only operations that IEEE 754 defines exactly, so all replicas agree.

use crate::bloom::murmur64a;

const INDEX_BITS: u32 = 14;
pub(super) const REGISTERS: usize = 1 << INDEX_BITS;
/// The rank of a hash without a set bit above its index.
pub(super) const RANK_MAX: u8 = (u64::BITS - INDEX_BITS + 1) as u8;
/// Part of Redis's format.
const SEED: u64 = 0xadc8_3b19;

/// The highest rank that each register has seen.
pub(super) type Registers = [u8; REGISTERS];
/// The number of registers with each rank.
pub(super) type RankCounts = [u32; 64];

/// An element's register, and its rank: the position of the lowest set bit in the rest of its hash.
pub(super) fn observe(element: &[u8]) -> (usize, u8) {
    let hash = murmur64a(element, SEED);
    (hash as usize % REGISTERS, ((hash >> INDEX_BITS).trailing_zeros() as u8 + 1).min(RANK_MAX))
}

pub(super) fn histogram(quads: impl Iterator<Item = [u8; 4]>) -> RankCounts {
    // Neighbours often have one rank. With four tables, an increment does not wait for the previous one.
    let mut tables = [[0u32; 64]; 4];
    for quad in quads {
        tables.iter_mut().zip(quad).for_each(|(table, rank)| table[usize::from(rank & 63)] += 1);
    }
    std::array::from_fn(|rank| tables.iter().map(|table| table[rank]).sum())
}

/// `None` if a rank is impossible.
pub(super) fn estimate(counts: &RankCounts) -> Option<i64> {
    let ([empty, middle @ .., full], impossible) =
        counts.split_first_chunk::<{ RANK_MAX as usize + 1 }>()?;
    if impossible.iter().any(|count| *count > 0) {
        return None;
    }
    let registers = REGISTERS as f64;
    let of_full = registers * tau(1.0 - f64::from(*full) / registers);
    let of_used = middle.iter().rev().fold(of_full, |sum, count| (sum + f64::from(*count)) / 2.0);
    let sum = of_used + registers * sigma(f64::from(*empty) / registers);
    Some((std::f64::consts::LOG2_E / 2.0 * registers * registers / sum).round() as i64)
}

/// Adds the terms for the weights 2, 4, 8 and so on. Both series converge long before the last.
fn series(first: f64, mut term: impl FnMut(f64) -> f64) -> f64 {
    (1..64).fold(first, |sum, k| sum + term((1u64 << k) as f64))
}

/// The correction for empty registers: x + Σ x^(2^k) 2^(k-1). For x = 1 it is so large that the count is 0.
fn sigma(x: f64) -> f64 {
    let mut power = x;
    series(x, |weight| {
        power *= power;
        power * weight / 2.0
    })
}

/// The correction for full registers: (1 - x - Σ (1 - x^(2^-k))² 2^-k) / 3.
fn tau(x: f64) -> f64 {
    let mut root = x;
    let sum = series(1.0 - x, |weight| {
        root = root.sqrt();
        -(1.0 - root) * (1.0 - root) / weight
    });
    sum / 3.0
}
