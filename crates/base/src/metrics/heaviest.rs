//! Sums by name, in bounded memory: the summary of Misra and Gries, with weights.
//!
//! A name with more than 1/512 of all weight is never lost. Its sum lacks what was added before it last entered the table,
//! which is at most that share.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::AddAssign;

const ROWS_MAX: usize = 1024;

/// A sum that can be ranked.
pub trait Weight: Copy + AddAssign {
    fn weight(&self) -> u64;
}

#[derive(Clone, Debug)]
pub struct Heaviest<K, V> {
    /// Each sum with its credit. Invariant: at most `ROWS_MAX`.
    rows: BTreeMap<K, (V, u64)>,
}

impl<K, V> Default for Heaviest<K, V> {
    fn default() -> Self {
        Heaviest { rows: BTreeMap::new() }
    }
}

impl<K: Ord, V: Weight> Heaviest<K, V> {
    /// `owned` makes the name of a new row.
    pub fn add_with<Q: Ord + ?Sized>(&mut self, name: &Q, more: V, owned: impl FnOnce() -> K)
    where
        K: Borrow<Q>,
    {
        if let Some((sum, credit)) = self.rows.get_mut(name) {
            *sum += more;
            *credit = credit.saturating_add(more.weight());
            return;
        }
        if self.rows.len() == ROWS_MAX {
            self.drop_lighter_half();
        }
        self.rows.insert(owned(), (more, more.weight()));
    }

    pub fn add(&mut self, name: &K, more: V)
    where
        K: Clone,
    {
        self.add_with(name, more, || name.clone());
    }

    /// The others pay the median, so that early rows cannot keep out a name that grows in small steps.
    #[cold]
    fn drop_lighter_half(&mut self) {
        let mut credits = Vec::from_iter(self.rows.values().map(|(_, credit)| *credit));
        let median = *credits.select_nth_unstable(ROWS_MAX / 2).1;
        self.rows.retain(|_, (_, credit)| {
            *credit = credit.saturating_sub(median);
            *credit > 0
        });
    }

    pub fn iter(&self) -> impl Iterator<Item = (&K, V)> {
        self.rows.iter().map(|(name, (sum, _))| (name, *sum))
    }
}

/// Adds up the rows of each name. The heaviest comes first.
pub fn ranked<K: Ord, V: Weight>(rows: impl IntoIterator<Item = (K, V)>) -> Vec<(K, V)> {
    let mut sums = BTreeMap::<K, V>::new();
    for (name, more) in rows {
        sums.entry(name).and_modify(|sum| *sum += more).or_insert(more);
    }
    let mut rows = Vec::from_iter(sums);
    rows.sort_by_key(|(_, sum)| Reverse(sum.weight()));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Weight for u64 {
        fn weight(&self) -> u64 {
            *self
        }
    }

    #[test]
    fn a_late_name_of_many_small_steps_is_found_among_heavier_ones() {
        let mut table = Heaviest::<u64, u64>::default();
        for name in 1..50_000 {
            table.add(&name, 20);
            if name > 25_000 {
                table.add(&0, 1);
            }
            assert!(table.rows.len() <= ROWS_MAX);
        }
        let (name, sum) = ranked(table.iter())[0];
        assert!(*name == 0 && (23_000..25_000).contains(&sum), "{name}: {sum}");
    }
}
