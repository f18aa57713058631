//! Names the keys that are followed from one master.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftcache_core::text::glob;
use raftcache_core::types::database::DATABASES;
use raftcache_core::types::slot::slot_of;

/// Ordered so that keys which one transaction of a cluster can read are neighbours.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::redis_import) struct SourceKey {
    pub database: u32,
    pub slot: u16,
    pub name: Bytes,
}

impl SourceKey {
    pub fn new(database: u32, name: &Bytes) -> Self {
        SourceKey { database, slot: slot_of(name).0, name: name.clone() }
    }
}

#[derive(Clone, Debug)]
pub(super) struct FollowedKeys {
    pub pattern: String,
    /// `None` for all.
    pub database: Option<u32>,
    /// First and last slots. Empty unless the source is a cluster.
    pub slots: BTreeSet<(i64, i64)>,
}

impl FollowedKeys {
    pub fn has_database(&self, database: u32) -> bool {
        self.database.is_none_or(|only| only == database)
    }

    /// The followed databases that raftcache has.
    pub fn databases(&self) -> impl Iterator<Item = u32> {
        (0..DATABASES as u32).filter(|database| self.has_database(*database))
    }

    pub fn has_slot_of(&self, name: &[u8]) -> bool {
        self.slots.is_empty() || {
            let slot = i64::from(slot_of(name).0);
            self.slots.range(..=(slot, i64::MAX)).next_back().is_some_and(|(_, last)| slot <= *last)
        }
    }

    /// Whatever the key's slot.
    pub fn selects(&self, database: u32, name: &[u8]) -> bool {
        self.has_database(database)
            && (self.pattern == "*" || glob::matches(self.pattern.as_bytes(), name).0)
    }
}
