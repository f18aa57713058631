//! Remembers which keys may expire in the cluster while a write to them is still on its way.

use std::collections::{BTreeMap, HashSet};

use raftcache_core::rdb::RdbType;
use xxhash_rust::xxh3::xxh3_128;

use super::followed_keys::SourceKey;
use crate::redis_import::rdb_file::RdbKey;

/// They fill a table of 272 MiB. Beyond it, every key counts as volatile.
const MARKS_MAX: usize = 14_000_000;

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::redis_import) enum Volatility {
    #[default]
    None,
    Key,
    /// Fields of a hash, and with the last of them the key.
    Fields,
}

impl Volatility {
    pub fn of(key: &RdbKey) -> Self {
        use RdbType::{HashListpackWithDeadlines, HashWithDeadlines, ValkeyHashWithDeadlines};
        match key.value {
            Ok((HashWithDeadlines | HashListpackWithDeadlines | ValkeyHashWithDeadlines, _)) => {
                Self::Fields
            }
            _ if key.expire_at_ms.is_some() => Self::Key,
            _ => Self::None,
        }
    }
}

/// It errs only towards more volatility, which costs a check.
#[derive(Default)]
pub(super) struct VolatileKeys {
    /// For each database, hashes of names. The lowest bit is set for `Fields`.
    marks: BTreeMap<u32, HashSet<u128>>,
    count: usize,
    floor: Volatility,
}

impl VolatileKeys {
    pub fn at_least(floor: Volatility) -> Self {
        VolatileKeys { floor, ..Self::default() }
    }

    pub fn get(&self, key: &SourceKey) -> Volatility {
        let hash = xxh3_128(&key.name);
        match self.marks.get(&key.database) {
            Some(marks) if marks.contains(&(hash | 1)) => Volatility::Fields,
            Some(marks) if marks.contains(&(hash & !1)) => Volatility::Key,
            _ => self.floor,
        }
    }

    pub fn raise(&mut self, database: u32, name: &[u8], to: Volatility) {
        if to > self.floor {
            let mark = (xxh3_128(name) & !1) | u128::from(to == Volatility::Fields);
            self.count += usize::from(self.marks.entry(database).or_default().insert(mark));
            if self.count > MARKS_MAX {
                *self = Self::at_least(Volatility::Fields);
            }
        }
    }

    pub fn forget(&mut self, key: &SourceKey) {
        if let Some(marks) = self.marks.get_mut(&key.database) {
            let hash = xxh3_128(&key.name);
            self.count -=
                usize::from(marks.remove(&(hash | 1))) + usize::from(marks.remove(&(hash & !1)));
        }
    }

    pub fn flush(&mut self, database: u32) {
        self.count -= self.marks.remove(&database).map_or(0, |marks| marks.len());
    }

    pub fn swap(&mut self, a: u32, b: u32) {
        for (to, marks) in [(b, self.marks.remove(&a)), (a, self.marks.remove(&b))] {
            self.marks.extend(marks.map(|marks| (to, marks)));
        }
    }
}
