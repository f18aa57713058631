//! The error counts of `INFO`, and its totals since `CONFIG RESETSTAT`.
//!
//! Prometheus needs counters that only grow. So a reset notes their values, and `INFO` subtracts those.
//!
//! `usage.rs` counts the calls and the time of each command, and `rate.rs` has the recent command rate. `samples.rs` has
//! the peaks and the rates in bytes.

pub(super) mod rate;
pub(super) mod samples;
pub(super) mod usage;

use std::collections::BTreeMap;

use raftcache_core::collection::RelocationCounts;
use raftcache_service::key_census::KeyEvents;

use super::clients::survey::TrafficTotals;

/// Scripts can make up any number of error codes, of any length (INV-8). Further ones count only in the total.
const CODES_MAX: usize = 128;
const CODE_BYTES_MAX: usize = 32;

#[derive(Debug, Default)]
pub(super) struct InfoTotals {
    /// Connections, commands, refused connections and reclaimed ones.
    pub(super) clients: [u64; 4],
    pub(super) traffic: TrafficTotals,
    /// Received and sent.
    pub(super) peer_bytes: [u64; 2],
    pub(super) defrag: RelocationCounts,
    pub(super) defrag_ms: u64,
    pub(super) cluster_events: KeyEvents,
    pub(super) node_events: KeyEvents,
}

#[derive(Debug, Default)]
pub(super) struct InfoStatistics {
    pub(super) totals_at_reset: InfoTotals,
    pub(super) errors: ErrorCounts,
}

/// Error replies of one batch, or of all clients.
#[derive(Debug, Default)]
pub(super) struct ErrorCounts {
    pub(super) total: u64,
    pub(super) by_code: BTreeMap<String, u64>,
}

impl ErrorCounts {
    #[cold]
    pub(super) fn count(&mut self, text: &str) {
        self.total += 1;
        let fits_info = |code: &&str| {
            (1..=CODE_BYTES_MAX).contains(&code.len())
                && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
        };
        let code = text.split_once(' ').map(|(code, _)| code).filter(fits_info).unwrap_or("ERR");
        self.add_code(code, 1);
    }

    pub(super) fn add(&mut self, other: &ErrorCounts) {
        self.total += other.total;
        other.by_code.iter().for_each(|(code, count)| self.add_code(code, *count));
    }

    fn add_code(&mut self, code: &str, count: u64) {
        if let Some(known) = self.by_code.get_mut(code) {
            *known += count;
        } else if self.by_code.len() < CODES_MAX {
            self.by_code.insert(code.to_owned(), count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn made_up_codes_are_bounded_and_cannot_forge_fields() {
        let (mut all, mut batch) = (ErrorCounts::default(), ErrorCounts::default());
        all.count("a\r\nrole:slave x");
        (0..999).for_each(|code| batch.count(&format!("E{code} x")));
        all.add(&batch);
        assert_eq!((all.total, all.by_code.len()), (1_000, CODES_MAX));
        assert_eq!(all.by_code["ERR"], 1);
    }
}
