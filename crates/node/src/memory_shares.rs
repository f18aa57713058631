//! Divides the memory limit of a node with a tier. `docs/internals/architecture.md` lists all shares.

use crate::config::Config;
use crate::memory_guard;

/// Stands in for a limit that the system does not report.
const LIMIT_ASSUMED: u64 = 1 << 30;

/// In bytes, for all replicas together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MemoryShares {
    /// Values that could spill.
    pub(crate) values: u64,
    /// Log entries that have not spilled.
    pub(crate) logs: u64,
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
        MemoryShares { values, logs: (limit / 32).min(values / 8) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_shrink_with_the_values_but_do_not_grow_with_them() {
        let mut config = Config::default();
        config.memory.process_max = 512 << 20;
        for (configured, values, logs) in [(0, 128, 16), (8, 8, 1), (300, 300, 16)] {
            config.tier.memory_max = configured << 20;
            let expected = MemoryShares { values: values << 20, logs: logs << 20 };
            assert_eq!(MemoryShares::of(&config), expected);
        }
    }
}
