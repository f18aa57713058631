//! The memory for partial and queued commands, over all Redis connections (INV-8).

use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_base::metrics::Metrics;

/// Bytes that each connection may hold outside `resp.buffers_size_max`, so that large commands shut out no small one.
pub(super) const FREE_BYTES: usize = 64 * 1024;
/// The part of those that is not counted at all.
const UNCOUNTED_BYTES: usize = 8 * 1024;
/// The rest of them, over all connections, may be so many times `resp.buffers_size_max`.
const SMALL_FACTOR: usize = 4;
const SMALL_BYTES_MIN: usize = 32 << 20;

/// The budgets that all connections share.
#[derive(Clone, Debug)]
pub(super) struct BufferBudgets {
    /// What a connection holds up to `FREE_BYTES`.
    small: ByteBudget,
    /// What it holds above that.
    large: ByteBudget,
}

/// The buffers of one connection.
#[derive(Debug)]
pub(super) struct ReservedBuffers {
    small: ReservedBytes,
    large: ReservedBytes,
}

impl BufferBudgets {
    pub(super) fn new(bytes_max: usize, metrics: &Metrics) -> Self {
        let small_bytes_max = (SMALL_FACTOR * bytes_max).max(SMALL_BYTES_MIN);
        BufferBudgets {
            large: metrics.budgets.named("resp_buffers", bytes_max),
            small: metrics.budgets.named("resp_small_buffers", small_bytes_max),
        }
    }

    /// The reservation of a connection that holds nothing yet.
    pub(super) fn reservation(&self) -> ReservedBuffers {
        ReservedBuffers { small: self.small.reservation(), large: self.large.reservation() }
    }
}

impl ReservedBuffers {
    /// Sets the bytes that the connection holds. Returns false if a budget is exceeded: the connection must not grow its
    /// buffers then.
    pub(super) fn hold(&mut self, bytes: usize) -> bool {
        if bytes <= UNCOUNTED_BYTES && self.small.bytes() == 0 {
            return true;
        }
        self.small.resize(bytes.min(FREE_BYTES).saturating_sub(UNCOUNTED_BYTES));
        self.large.resize(bytes.saturating_sub(FREE_BYTES));
        fits(&self.small) && fits(&self.large)
    }

    /// Whether half of each budget stays free after `bytes` more. Optional reads stop there, because a full budget closes
    /// the connections that have a partial command.
    pub(super) fn leaves_half_free(&self, bytes: usize) -> bool {
        let budgets = [self.small.budget(), self.large.budget()];
        budgets.iter().all(|budget| budget.allows(2 * (budget.used() + bytes)))
    }

    /// The name and the limit in force of the budget that has refused the connection.
    pub(super) fn exceeded_limit(&self) -> (&'static str, usize) {
        let (what, held) =
            match self.large.bytes() == 0 || (fits(&self.large) && !fits(&self.small)) {
                true => ("memory for short partial commands (memory.process_max)", &self.small),
                false => ("memory for partial commands (resp.buffers_size_max)", &self.large),
            };
        (what, held.budget().limit())
    }
}

fn fits(held: &ReservedBytes) -> bool {
    held.bytes() == 0 || held.budget().allows(held.budget().used())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_connections_share_one_number() {
        let budgets = BufferBudgets::new(100_000, &Metrics::new());
        let [mut one, mut other] = [(); 2].map(|()| budgets.reservation());
        assert!(one.hold(FREE_BYTES + 60_000));
        assert!(other.hold(FREE_BYTES), "what every connection has is free");
        assert!(!other.hold(FREE_BYTES + 60_000));
        assert!(!one.hold(FREE_BYTES + 50_000), "together still too much");
        drop(other);
        assert!(one.hold(FREE_BYTES + 60_000));
        assert!(one.hold(0));
        assert_eq!([budgets.small.used(), budgets.large.used()], [0, 0]);
    }

    #[test]
    fn small_buffers_do_not_multiply_with_the_connections() {
        let budgets = BufferBudgets::new(100_000, &Metrics::new());
        let mut connections = Vec::from_iter((0..10_000).map(|_| budgets.reservation()));
        let holding = connections.iter_mut().map(|one| one.hold(FREE_BYTES)).take_while(|ok| *ok);
        assert_eq!(holding.count(), SMALL_BYTES_MIN / (FREE_BYTES - UNCOUNTED_BYTES));
        assert_eq!(connections[0].exceeded_limit().1, SMALL_BYTES_MIN);
        assert!(budgets.reservation().hold(UNCOUNTED_BYTES));
    }
}
