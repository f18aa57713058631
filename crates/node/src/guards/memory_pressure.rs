//! Decides how a node answers its memory use: it first shrinks its logs, then has its shards evict, and refuses last.

use std::time::Duration;

use raftcache_base::runtime::clock::Instant;

/// Percent of the limit below which the pressure ends, above which logs shrink, and above which shards evict.
const RELAX_PERCENT: u64 = 80;
const SHRINK_PERCENT: u64 = 85;
const EVICT_PERCENT: u64 = 90;
/// Evictions free memory for new entries, but return few pages to the system. So below the limit, another cut needs
/// growth by this fraction of the limit.
const GROWTH_DIVISOR: u64 = 64;
/// Half of each quota.
const CUT_SIXTEENTHS_MAX: u8 = 8;
/// A cut takes effect in about this time.
const CUT_INTERVAL: Duration = Duration::from_millis(500);
const RELAX_INTERVAL: Duration = Duration::from_secs(10);
/// Resident pages may be mostly free. So up to this use, cuts are also taken back, but slowly.
const RETRY_PERCENT: u64 = 95;
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryPressure {
    limit: u64,
    pub(crate) shrinks_logs: bool,
    /// The part of their quotas that the node's shards give up.
    pub(crate) cut_sixteenths: u8,
    pub(crate) refuses: bool,
    /// Memory use at the last cut.
    cut_bytes: u64,
    cut_at: Instant,
    /// Since then the cut is unchanged, and the use at most `RETRY_PERCENT`.
    steady_since: Instant,
}

impl MemoryPressure {
    pub(crate) fn new(limit: u64, at: Instant) -> Self {
        let (shrinks_logs, cut_sixteenths, refuses, cut_bytes) = Default::default();
        MemoryPressure {
            limit,
            shrinks_logs,
            cut_sixteenths,
            refuses,
            cut_bytes,
            cut_at: at,
            steady_since: at,
        }
    }

    /// The shards evict once less memory than this is free. So buffers do not borrow it.
    pub(crate) fn margin_bytes(&self) -> u64 {
        self.limit / 100 * (100 - EVICT_PERCENT)
    }

    /// Large requests and fragmentation hold `transient_bytes` of `bytes`. They end soon, so nothing is evicted for them.
    pub(crate) fn observe(&mut self, bytes: u64, transient_bytes: u64, at: Instant) {
        let (limit, lasting) = (self.limit, bytes.saturating_sub(transient_bytes));
        let percent = |percent| limit / 100 * percent;
        self.refuses = bytes > limit;
        self.shrinks_logs =
            bytes > percent(if self.shrinks_logs { RELAX_PERCENT } else { SHRINK_PERCENT });
        let cut_above = percent(EVICT_PERCENT).max(self.cut_bytes + limit / GROWTH_DIVISOR);
        if lasting > cut_above.min(limit) && at >= self.cut_at {
            self.cut_sixteenths = (self.cut_sixteenths + 1).min(CUT_SIXTEENTHS_MAX);
            (self.cut_bytes, self.cut_at) = (lasting, at + CUT_INTERVAL);
            self.steady_since = at;
        }
        if lasting > percent(RETRY_PERCENT) {
            self.steady_since = at;
        }
        let interval =
            if lasting > percent(RELAX_PERCENT) { RETRY_INTERVAL } else { RELAX_INTERVAL };
        if at >= self.steady_since + interval {
            self.cut_sixteenths = self.cut_sixteenths.saturating_sub(1);
            (self.cut_bytes, self.steady_since) = (self.cut_bytes.min(lasting), at);
        }
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock::now;

    use super::*;

    #[test]
    fn a_node_shrinks_then_evicts_then_refuses() {
        let mut at = now();
        let mut pressure = MemoryPressure::new(1_000, at);
        let mut after = |seconds, bytes, transient_bytes| {
            for _ in 0..seconds {
                at += Duration::from_secs(1);
                pressure.observe(bytes, transient_bytes, at);
            }
            (pressure.shrinks_logs, pressure.cut_sixteenths, pressure.refuses)
        };
        assert_eq!(after(5, 840, 0), (false, 0, false));
        assert_eq!(after(5, 860, 0), (true, 0, false));
        assert_eq!(after(5, 990, 100), (true, 0, false), "a large request evicts nothing");
        assert_eq!(after(5, 910, 0), (true, 1, false), "one cut has ended the growth");
        assert_eq!(after(5, 930, 0), (true, 2, false));
        assert_eq!(after(20, 1_001, 0), (true, 8, true));
        assert_eq!(after(90, 960, 0), (true, 8, false));
        assert_eq!(after(60, 920, 0), (true, 7, false));
        assert_eq!(after(10, 700, 0), (false, 6, false));
        assert_eq!(after(70, 700, 0), (false, 0, false));
    }
}
