//! Look-ups for a caller that may fill a key.

use bytes::Bytes;

use crate::shard::keyspace::{EntryRef, NEVER, Refill};
use crate::shard::machine::{Due, Machine};
use crate::shard::tiered::StoredValue;
use crate::types::Found;

/// The result of such a look-up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refillable {
    Absent,
    /// The key holds a lock or a collection.
    WrongKind,
    Value(Refilled),
}

/// A value and when it is to be filled again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refilled {
    pub found: Found,
    /// Milliseconds since it became stale; `None` if it is not.
    pub stale_ms: Option<u64>,
    /// Milliseconds until it becomes stale or expires; `None` if never.
    pub fresh_ms: Option<u64>,
    /// How long it took to compute, milliseconds; 0 if it was not filled.
    pub cost_ms: u32,
}

impl Machine {
    /// The hash under which the watcher is notified of changes to a key.
    pub fn hash_of(&self, key: &[u8]) -> u32 {
        self.keyspace.hash_of(key)
    }

    /// Looks a key up for a caller that may fill it. A cold or compressed value comes separately; its data is left empty.
    ///
    /// # Errors
    /// Fails as `read` does.
    pub fn refillable_lazily(
        &self,
        key: &[u8],
        leader_now_ms: u64,
    ) -> Result<(Refillable, Option<StoredValue>), Due> {
        let mut late = None;
        let refillable = self.refillable_with(key, leader_now_ms, |entry| {
            let value = entry.read_value();
            if value.is_ready() {
                return value.into_stored();
            }
            late = Some(value);
            Bytes::new()
        })?;
        Ok((refillable, late))
    }

    pub(in crate::shard::machine) fn refillable_with(
        &self,
        key: &[u8],
        leader_now_ms: u64,
        value_of: impl FnOnce(&EntryRef<'_>) -> Bytes,
    ) -> Result<Refillable, Due> {
        let Some(entry) = self.lookup(key, leader_now_ms)? else { return Ok(Refillable::Absent) };
        if !entry.is_string() {
            return Ok(Refillable::WrongKind);
        }
        let at_ms = self.log_time_ms.max(leader_now_ms);
        let plain = Refill { soft_ms: entry.deadline_ms, cost_ms: 0 };
        let Refill { soft_ms, cost_ms } = entry.refill().unwrap_or(plain);
        Ok(Refillable::Value(Refilled {
            found: self.to_found(&entry, value_of(&entry), leader_now_ms),
            stale_ms: (soft_ms <= at_ms).then(|| at_ms - soft_ms),
            fresh_ms: (soft_ms != NEVER).then(|| soft_ms.saturating_sub(at_ms)),
            cost_ms,
        }))
    }
}
