//! The figures of a machine for metrics and `INFO`.

use crate::shard::machine::Machine;
use crate::types::Database;

/// Counters and gauges of a machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MachineStats {
    /// Cache entries held, those that expired and are not yet reaped included.
    pub keys: u64,
    /// The cache entries among `keys` that have a deadline.
    pub keys_with_deadline: u64,
    /// Their average time to live, milliseconds.
    pub ttl_average_ms: u64,
    /// Logical bytes held.
    pub bytes: u64,
    /// The part of `bytes` in collections, locks and kept strings.
    pub kept_bytes: u64,
    /// Bytes by which compressed values are shorter than their plain form.
    pub saved_bytes: u64,
    /// Limit of logical bytes.
    pub bytes_max: u64,
    /// Cache entries evicted since this replica started; not replicated.
    pub evictions: u64,
    /// Cache entries expired and reaped since this replica started; not replicated.
    pub expirations: u64,
    /// Touches that found a key since this replica started; not replicated.
    pub touches: u64,
    /// Sessions remembered.
    pub sessions: u64,
    /// Hashes of idempotency keys and other ids with a fingerprint.
    pub caller_ids: u64,
    /// Logical bytes of both, values in remembered replies included.
    pub session_bytes: u64,
    /// Locks held, those that expired and are not yet reaped included.
    pub locks: u64,
    /// Log time, milliseconds.
    pub log_time_ms: u64,
}

/// The entries of one database in a machine, counted as in `MachineStats`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DatabaseStats {
    pub database: Database,
    pub keys: u64,
    pub keys_with_deadline: u64,
    pub ttl_average_ms: u64,
}

impl Machine {
    /// The databases that have entries, in order.
    pub fn database_stats(&self) -> Vec<DatabaseStats> {
        let stats = Database::all().map(|database| {
            let totals = self.keyspace.totals(database);
            let average_ms = totals.deadlines_ms.checked_div(totals.keys_with_deadline as u128);
            let average_ms = u64::try_from(average_ms.unwrap_or(0)).unwrap_or(u64::MAX);
            DatabaseStats {
                database,
                keys: totals.keys as u64,
                keys_with_deadline: totals.keys_with_deadline as u64,
                ttl_average_ms: average_ms.saturating_sub(self.log_time_ms),
            }
        });
        stats.filter(|stats| stats.keys > 0).collect()
    }

    pub fn stats(&self) -> MachineStats {
        MachineStats {
            keys: self.keyspace.len() as u64,
            keys_with_deadline: self.deadlines.len() as u64,
            ttl_average_ms: self.deadlines.average_ttl_ms(self.log_time_ms),
            bytes: self.keyspace.bytes(),
            kept_bytes: self.kept_bytes(),
            saved_bytes: self.keyspace.saved_bytes(),
            bytes_max: self.bytes_max,
            evictions: self.evictions,
            expirations: self.expirations,
            touches: self.touches,
            sessions: self.retries.len() as u64,
            caller_ids: self.retries.caller_ids.count() as u64,
            session_bytes: self.retries.bytes() as u64,
            locks: self.keyspace.locks().0 as u64,
            log_time_ms: self.log_time_ms,
        }
    }
}
