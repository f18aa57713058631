//! The pauses of a Redis client's request that a limit has refused (INV-10).

use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::metrics::client_waits::{ClientWait, ClientWaits};
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::Resource;

/// The first pauses are shorter than the retry hint of other protocols, whose callers may be any number.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(160));
/// Enough for the memory guard to evict, and for a leader with a full disk to hand over.
const SHORTAGE_WAIT: Duration = Duration::from_secs(3);
/// A refusal after so long without one begins a new shortage.
const SHORTAGE_FORGOTTEN: Duration = Duration::from_secs(30);

/// Counts a request as waiting until dropped.
#[derive(Debug)]
pub(crate) struct RoomWait<'a> {
    backoff: Backoff,
    _counted: ClientWait<'a>,
}

impl<'a> RoomWait<'a> {
    pub(crate) fn new(waits: &'a ClientWaits, what: Resource) -> Self {
        RoomWait { backoff: BACKOFF, _counted: waits.begin(what.label()) }
    }

    pub(crate) async fn pause(&mut self) {
        tokio::time::sleep(self.backoff.pause()).await;
    }

    /// Takes the shortest pause, and so retries ahead of the others.
    pub(crate) async fn pause_briefly(&mut self) {
        self.backoff.reset();
        self.pause().await;
    }
}

/// A lack of memory or disk space, as a node's requests meet it. They wait only at its beginning. If it lasts, they get
/// the error at once, as from Redis.
#[derive(Debug, Default)]
pub(crate) struct SpaceShortage {
    /// The first and the last refusal. parking_lot: held for moments.
    refusals: Mutex<Option<(Instant, Instant)>>,
}

impl SpaceShortage {
    /// Records a refusal, and returns whether its request should wait.
    pub(crate) fn is_new(&self) -> bool {
        let at = now();
        let mut refusals = self.refusals.lock();
        let recent = refusals.filter(|(_, last)| at < *last + SHORTAGE_FORGOTTEN);
        let first = recent.map_or(at, |(first, _)| first);
        *refusals = Some((first, at));
        at < first + SHORTAGE_WAIT
    }

    /// A request that waited for space has passed.
    pub(crate) fn end(&self) {
        *self.refusals.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_wait_only_at_the_beginning_of_a_shortage() {
        let shortage = SpaceShortage::default();
        assert!(shortage.is_new());
        for _ in 0..20 {
            advance(SHORTAGE_WAIT).await;
            assert!(!shortage.is_new());
        }
        advance(SHORTAGE_FORGOTTEN).await;
        assert!(shortage.is_new());
        advance(SHORTAGE_WAIT).await;
        shortage.end();
        assert!(shortage.is_new());
    }
}
