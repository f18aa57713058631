//! Random elements for `SPOP`, `SRANDMEMBER`, `HRANDFIELD` and `ZRANDMEMBER`.
//!
//! Every replica runs `SPOP`, so the ranks that a seed gives are part of the log format.

use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::arguments::{magnitude, negatable};
use super::call::View;
use super::parse::{is, syntax_error};
use crate::types::RespValue;

/// Parses `count [keyword]`. Returns the count, and whether the keyword is present.
pub(super) fn parse(args: &[Bytes], keyword: &str) -> Result<(i64, bool), RespValue> {
    let (count, rest) = args.split_first().ok_or_else(syntax_error)?;
    let count = negatable(count)?;
    match rest {
        [] => Ok((count, false)),
        [word] if is(word, keyword) && count.abs() <= i64::MAX / 2 => Ok((count, true)),
        [word] if is(word, keyword) => Err(RespValue::error("ERR value is out of range")),
        _ => Err(syntax_error()),
    }
}

/// A seed for `ranks`, from replicated state.
pub(super) fn seed(db: &dyn View) -> u64 {
    db.random_below(u32::MAX as usize) as u64
}

/// Charges the scratch memory of `ranks`.
pub(super) fn charge(view: &dyn View, len: usize, count: i64) -> Result<(), RespValue> {
    /// One entry of the shuffle's map.
    const SWAP_BYTES: usize = 32;
    let swaps = usize::try_from(count).ok().filter(|count| *count < len).unwrap_or(0);
    view.charge_scratch(swaps * SWAP_BYTES)
}

/// Uniform ranks below `len`. A positive `count` gives distinct ranks, and all in order if it is `len` or more. A
/// negative one allows repeats and is not bounded by `len`, so the caller charges the reply for each rank.
pub(super) fn ranks(seed: u64, len: usize, count: i64) -> impl ExactSizeIterator<Item = usize> {
    let total = if count < 0 && len > 0 { magnitude(count) } else { magnitude(count).min(len) };
    // A Fisher-Yates shuffle that stores only the positions that were swapped.
    let mut swapped = BTreeMap::new();
    (0..total).map(move |at| {
        let random = xxh3_64_with_seed(&(at as u64).to_le_bytes(), seed);
        let below = |bound: usize| (random % bound as u64) as usize;
        if count < 0 || total == 1 {
            return below(len);
        }
        if total == len {
            return at;
        }
        let (chosen, displaced) = (at + below(len - at), swapped.get(&at).copied().unwrap_or(at));
        swapped.insert(chosen, displaced).unwrap_or(chosen)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn distinct_ranks_are_uniform() {
        let mut drawn = [0; 10];
        for seed in 0..2_000 {
            let picked: BTreeSet<usize> = ranks(seed, 10, 5).collect();
            assert_eq!(picked.len(), 5);
            picked.into_iter().for_each(|rank| drawn[rank] += 1);
        }
        assert!(drawn.iter().all(|times| (900..1_100).contains(times)), "{drawn:?}");
    }

    #[test]
    fn only_a_negative_count_exceeds_the_length() {
        assert_eq!(Vec::from_iter(ranks(1, 3, i64::MAX)), [0, 1, 2]);
        assert_eq!(Vec::from_iter(ranks(1, 1, -3)), [0, 0, 0]);
        assert_eq!(ranks(1, 0, -3).len(), 0);
    }
}
