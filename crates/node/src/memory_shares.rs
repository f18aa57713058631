//! Divides the memory limit of a node. `docs/internals/architecture.md` lists all shares.

use raftcache_core::testing::tiny;

use crate::config::Config;
use crate::memory_guard;

/// Stands in for a limit that the system does not report.
const LIMIT_ASSUMED: u64 = 1 << 30;
/// What a node needs beside twice its data.
const FIXED_BYTES: u64 = 128 << 20;
/// The logs' part of that.
const FIXED_LOG_BYTES: u64 = 8 << 20;
/// Makes simulated logs spill, and their replicas drop the machine before they load a snapshot.
const TINY_LOG_BYTES: u64 = 4 << 10;
const SPARE_BYTES_MIN: u64 = 16 << 20;

/// In bytes, for all replicas together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MemoryShares {
    /// Values that could spill, with a tier.
    pub(crate) values: u64,
    /// Log entries that have not spilled. Without a tier, snapshots may hold as much outdated data.
    pub(crate) logs: u64,
    /// Large requests and replies.
    pub(crate) spare: u64,
}

impl MemoryShares {
    pub(crate) fn of(config: &Config) -> Self {
        let limit = match memory_guard::limit(config.memory.process_max) {
            0 => LIMIT_ASSUMED,
            known => known,
        };
        let values = match config.tier.memory_max {
            0 => limit / 4,
            configured => configured,
        };
        let logs = match config.tier.is_on() {
            true => (limit / 32).min(values / 8),
            false if tiny::is_enabled() => TINY_LOG_BYTES,
            false => limit / 32 + FIXED_LOG_BYTES.min(limit / 16),
        };
        let spare = (limit.saturating_sub(FIXED_BYTES) / 5).max(SPARE_BYTES_MIN);
        MemoryShares { values, logs, spare }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_shrink_with_the_values_but_do_not_grow_with_them() {
        let mut config = Config::default();
        config.memory.process_max = 512 << 20;
        assert_eq!(MemoryShares::of(&config).logs, 24 << 20);
        config.tier.dir = "/tier".into();
        for (configured, values, logs) in [(0, 128, 16), (8, 8, 1), (300, 300, 16)] {
            config.tier.memory_max = configured << 20;
            let expected =
                MemoryShares { values: values << 20, logs: logs << 20, spare: (384 << 20) / 5 };
            assert_eq!(MemoryShares::of(&config), expected);
        }
    }
}
