//! The memory for partial and queued commands, over all Redis connections (INV-8).
//!
//! A connection that finds it full waits (INV-10). Partial commands could then wait for each other, so a few connections of
//! each `BudgetClass` at a time may finish theirs above the limit. Slow senders then hold up only their own class.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::byte_budget::{BudgetClass, ByteBudget, ReservedBytes};
use raftcache_base::metrics::Metrics;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes that each connection may hold outside `resp.buffers_size_max`, so that large commands shut out no small one.
pub(super) const FREE_BYTES: usize = 64 * 1024;
/// The part of those that is not counted at all.
const UNCOUNTED_BYTES: usize = 8 * 1024;
/// The rest of them, over all connections, may be so many times `resp.buffers_size_max`.
const SMALL_FACTOR: usize = 4;
const SMALL_BYTES_MIN: usize = 32 << 20;
/// Connections of a class that may exceed the budgets. Each takes up to 4 MiB; larger commands reserve spare memory.
const OVERDRAFTS_MAX: usize = 2;
/// How often a connection that waits looks at a budget again.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The budgets that all connections share.
#[derive(Clone, Debug)]
pub(super) struct BufferBudgets {
    /// What a connection holds up to `FREE_BYTES`, and the backlogs of clients that read no replies yet.
    pub(super) small: ByteBudget,
    /// What it holds above that.
    large: ByteBudget,
    overdrafts: [Arc<Semaphore>; BudgetClass::COUNT],
}

/// The right to read on although a budget is exceeded.
#[derive(Debug)]
pub(super) struct BufferOverdraft {
    _permit: OwnedSemaphorePermit,
    peak_bytes: usize,
}

impl BufferOverdraft {
    /// Whether the command has run, now that the connection holds `bytes`. The next one may have begun.
    pub(super) fn is_repaid(&mut self, bytes: usize) -> bool {
        self.peak_bytes = self.peak_bytes.max(bytes);
        bytes <= self.peak_bytes / 2
    }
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
            overdrafts: std::array::from_fn(|_| Arc::new(Semaphore::new(OVERDRAFTS_MAX))),
        }
    }

    /// Waits for an overdraft of `class`, in order of arrival. `None` once there is much room without one.
    pub(super) async fn wait_for_room(
        &self,
        held: &ReservedBuffers,
        class: BudgetClass,
    ) -> Option<BufferOverdraft> {
        let has_room = async {
            while !held.leaves_half_free(0) {
                tokio::time::sleep(RECHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            permit = Arc::clone(&self.overdrafts[class.index()]).acquire_owned() => {
                Some(BufferOverdraft { _permit: permit.expect("it is never closed"), peak_bytes: 0 })
            }
            () = has_room => None,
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

    /// Whether half of each budget stays free after `bytes` more. Optional reads stop there, because a full budget holds
    /// up the connections that have a partial command.
    pub(super) fn leaves_half_free(&self, bytes: usize) -> bool {
        let budgets = [self.small.budget(), self.large.budget()];
        budgets.iter().all(|budget| budget.allows(2 * (budget.used() + bytes)))
    }

    /// Whether so many connections hold input that each should read only what is not counted.
    pub(super) fn is_crowded(&self) -> bool {
        !self.small.budget().allows(2 * self.small.budget().used())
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
        assert!(connections[0].is_crowded());
        assert!(budgets.reservation().hold(UNCOUNTED_BYTES));
    }
}
