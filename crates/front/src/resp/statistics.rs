//! The error counts of `INFO`, and its totals since `CONFIG RESETSTAT`.
//!
//! Prometheus needs counters that only grow. So a reset notes their values, and `INFO` subtracts those.

use std::collections::BTreeMap;

/// Scripts can make up any number of error codes, of any length (INV-8). Further ones count only in the total.
const CODES_MAX: usize = 128;
const CODE_BYTES_MAX: usize = 32;

/// Connections, commands, expirations, evictions, hits and misses.
pub(super) type InfoTotals = [u64; 7];

#[derive(Debug, Default)]
pub(super) struct InfoStatistics {
    pub(super) totals_at_reset: InfoTotals,
    pub(super) errors: u64,
    pub(super) errors_by_code: BTreeMap<String, u64>,
}

impl InfoStatistics {
    pub(super) fn count_error(&mut self, text: &str) {
        self.errors += 1;
        let fits_info = |code: &&str| {
            (1..=CODE_BYTES_MAX).contains(&code.len())
                && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
        };
        let code = text.split_once(' ').map(|(code, _)| code).filter(fits_info).unwrap_or("ERR");
        if let Some(count) = self.errors_by_code.get_mut(code) {
            *count += 1;
        } else if self.errors_by_code.len() < CODES_MAX {
            self.errors_by_code.insert(code.to_owned(), 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn made_up_codes_are_bounded_and_cannot_forge_fields() {
        let mut statistics = InfoStatistics::default();
        statistics.count_error("a\r\nrole:slave x");
        (0..999).for_each(|code| statistics.count_error(&format!("E{code} x")));
        assert_eq!((statistics.errors, statistics.errors_by_code.len()), (1_000, CODES_MAX));
        assert_eq!(statistics.errors_by_code["ERR"], 1);
    }
}
