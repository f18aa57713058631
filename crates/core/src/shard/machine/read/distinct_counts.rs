//! Keeps the last estimates of HyperLogLogs, so that `PFCOUNT` reads the registers only after a change.
//!
//! Redis writes the estimate into the value. Here that would turn a read into a log entry.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use crate::shard::keyspace::EntryRef;
use crate::types::RespValue;

/// Keys share these places by their hashes (INV-8).
const PLACES: u32 = 1024;

#[derive(Debug)]
struct DistinctCount {
    /// The version and the data hash of the entry.
    of: (u64, u64),
    count: i64,
}

/// Not replicated: no reply and no charge depends on it (INV-3).
#[derive(Debug, Default)]
pub(in crate::shard::machine) struct DistinctCounts {
    /// std: reads share the machine, and hold this lock for one look-up.
    by_place: Mutex<BTreeMap<u32, DistinctCount>>,
}

impl DistinctCounts {
    /// The kept count of the entry, or the result of `estimate`.
    pub(in crate::shard::machine) fn get_or_estimate(
        &self,
        entry: &EntryRef<'_>,
        estimate: &dyn Fn() -> Result<i64, RespValue>,
    ) -> Result<i64, RespValue> {
        let (place, of) = (entry.hash() % PLACES, (entry.version, entry.data_hash()));
        let lock = || self.by_place.lock().unwrap_or_else(PoisonError::into_inner);
        let kept = lock().get(&place).filter(|kept| kept.of == of).map(|kept| kept.count);
        if let Some(count) = kept {
            return Ok(count);
        }
        let count = estimate()?;
        lock().insert(place, DistinctCount { of, count });
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::machine::tests::call_rows::{redis, timed_machine};
    use crate::types::RespValue::Integer;

    #[test]
    fn a_count_is_estimated_once_for_each_change() {
        // Sparse, and dense.
        for elements in [3, 3_000] {
            let mut machine = timed_machine(1 << 20);
            let elements = Vec::from_iter((0..elements).map(|n| n.to_string())).join(" ");
            redis(&mut machine, &format!("pfadd h {elements}"));
            // No estimate is negative, so this one can only come from the kept counts.
            let entry = machine.live_entry(b"h").unwrap();
            assert_eq!(machine.distinct_counts.get_or_estimate(&entry, &|| Ok(-1)), Ok(-1));
            assert_eq!(redis(&mut machine, "pfadd h 0"), Integer(0));
            assert_eq!(redis(&mut machine, "pfcount h"), Integer(-1));
            for change in ["pfadd h a b c d e f g h", "pfadd h i j k l m n o p", "del h"] {
                assert_eq!(redis(&mut machine, change), Integer(1));
                let uncached = redis(&mut machine, "pfcount h h");
                assert_eq!(redis(&mut machine, "pfcount h"), uncached, "{change}");
            }
        }
    }
}
