//! The remaining times of a read that any replica may answer.
//!
//! Log time alone decides which keys it finds, and stands still while nothing is written. So its TTLs count from the
//! replica's own estimate of log time.

use std::sync::atomic::Ordering;

use crate::redis::call::TimeUse;
use crate::redis::command_table::call_row;
use crate::shard::machine::{Due, Machine};
use crate::types::{Answer, Found, Meta, Query};

/// Bounds the effect of a wrong clock. A shard with deadlines logs a tick within 11 s.
const LEAD_MS_MAX: u64 = 12_000;

fn names_fields(query: &Query) -> bool {
    let Query::Call(call) = query else { return false };
    call_row(call.id).is_some_and(|row| row.time_use == TimeUse::NamedFields)
}

impl Machine {
    /// Runs `read`, which answers the queries at log time, and lowers their TTLs by the lead of `estimate_ms`. A key that was
    /// found keeps a millisecond.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn read_with_estimate(
        &self,
        queries: &[Query],
        estimate_ms: u64,
        read: impl FnOnce() -> Result<Vec<Answer>, Due>,
    ) -> Result<Vec<Answer>, Due> {
        let lead_ms = estimate_ms.saturating_sub(self.log_time_ms).min(LEAD_MS_MAX);
        if queries.iter().any(names_fields) {
            self.budget.leader_now_ms.fetch_max(self.log_time_ms + lead_ms, Ordering::Relaxed);
        }
        let mut answers = read()?;
        for answer in &mut answers {
            if let Answer::Value(Some(Found { ttl_ms: Some(ttl_ms), .. }))
            | Answer::Meta(Some(Meta { ttl_ms: Some(ttl_ms), .. })) = answer
            {
                *ttl_ms = ttl_ms.saturating_sub(lead_ms).max(1);
            }
        }
        Ok(answers)
    }
}
