//! Sizes the frames for the reads of a request that did not fit one frame.

use raftcache_base::reply_budget::{ANSWER_OVERHEAD_BYTES, ReplyBudget};
use raftcache_core::types::Error;

use crate::request::reply_sizes::Reservation;

/// Bytes of values that one request asks for at once. A longer value goes alone.
const ROUND_BYTES_MAX: usize = 2 * 1024 * 1024;

/// What earlier frames have shown about the remaining reads of a request.
#[derive(Debug, Default)]
pub(crate) struct UnansweredReads {
    /// The last known length of each value, in order; empty if none is known.
    sizes: Vec<usize>,
    /// A read needed the peer's disk.
    pub(super) is_cold: bool,
}

impl UnansweredReads {
    pub(crate) fn has_sizes(&self) -> bool {
        !self.sizes.is_empty()
    }

    /// Returns how many reads the next frame takes, and the reservation for their values. Needs `has_sizes`.
    ///
    /// # Errors
    /// The first value does not fit the budget.
    pub(super) fn reserve(&self, budget: &ReplyBudget) -> Result<(usize, Reservation), Error> {
        let mut bytes = 0_usize;
        let fitting = self.sizes.iter().take_while(|size| {
            bytes = bytes.saturating_add(**size);
            bytes <= ROUND_BYTES_MAX
        });
        let (mut count, uncounted) = (fitting.count(), budget.clone().waiting());
        while count > 1 {
            match Reservation::new(&uncounted, self.sizes[..count].iter().sum()) {
                Ok(reservation) => return Ok((count, reservation)),
                Err(_) => count /= 2,
            }
        }
        Ok((1, Reservation::new(budget, self.sizes[0])?))
    }

    /// Forgets the first `answered` reads. `deferred` has the bytes that the next ones would have taken in the frame.
    pub(super) fn advance(&mut self, answered: usize, deferred: &[u64]) {
        if self.sizes.is_empty() && deferred.is_empty() {
            return;
        }
        let value_bytes = |bytes: &u64| {
            usize::try_from(*bytes).unwrap_or(usize::MAX).saturating_sub(ANSWER_OVERHEAD_BYTES)
        };
        let later = self.sizes.iter().copied().skip(answered + deferred.len());
        self.sizes = deferred.iter().map(value_bytes).chain(later).collect();
    }
}
