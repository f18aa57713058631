//! Request ids for the batches of queues, so that a batch that is sent again refills no queue that workers have emptied (INV-6).
//!
//! If the shard has forgotten the reply, an absent queue counts as different. Nodes of 0.1.5 ignore the id.

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::limits::SESSION_REPLIES_MAX;

/// One session serves many requests, because a shard remembers only so many sessions.
#[derive(Default)]
pub(super) struct RequestIds {
    /// 0 before the first id.
    session: u128,
    next: u64,
    /// No lower sequence is sent again. Invariant: at most `SESSION_REPLIES_MAX` below `next`.
    oldest: u64,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct BatchId {
    session: u128,
    sequence: u64,
    first_sent: Option<Instant>,
}

impl RequestIds {
    pub fn issue(&mut self) -> BatchId {
        if self.session == 0 || self.next - self.oldest == SESSION_REPLIES_MAX as u64 {
            *self = RequestIds { session: rand::random::<u128>().max(1), ..Self::default() };
        }
        self.next += 1;
        BatchId { session: self.session, sequence: self.next - 1, first_sent: None }
    }

    /// Call it when no issued id can be sent again.
    pub fn release_all(&mut self) {
        self.oldest = self.next;
    }
}

impl BatchId {
    /// The value of `REQUEST_ID_METADATA` for an attempt that is sent now.
    pub fn attempt(&mut self) -> String {
        let age = self.first_sent.map(|first| format!(" {}", millis(now() - first) + 1));
        self.first_sent.get_or_insert_with(now);
        format!("{} {}{}", self.session, self.sequence, age.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_ends_before_an_unanswered_id_leaves_its_window() {
        let mut ids = RequestIds::default();
        let session = ids.issue().session;
        ids.release_all();
        assert!((0..SESSION_REPLIES_MAX).all(|_| ids.issue().session == session));
        assert_ne!(ids.issue().session, session);
    }
}
