//! Tells a full shard that quota is about to be offered (docs/adr/0020-quotas.md).
//!
//! The room of expired keys shows in the routing table only after their leader has reaped and reported them. This node's
//! replicas of the other shards show it at once, so a write can wait for it instead of evicting or failing.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::machine::Machine;

use crate::replica::Replica;

/// A full shard spends one look at a donor in this time, on average.
const LOOK_INTERVAL: Duration = Duration::from_millis(2);
/// Writes wait no longer for a donor that has room and does not offer it.
const OFFER_WAIT_MAX: Duration = Duration::from_secs(2);
/// An older replica may be catching up, and then says nothing about its shard.
const AGE_MS_MAX: u64 = 1_000;

/// This node's replica of another shard, which offers no quota yet.
#[derive(Clone, Debug)]
pub struct Donor {
    pub replica: Replica<Machine>,
    /// Its leader offers a step once the shard holds at most these logical bytes.
    pub offers_at: u64,
}

impl PartialEq for Donor {
    fn eq(&self, other: &Self) -> bool {
        self.replica.key() == other.replica.key() && self.offers_at == other.offers_at
    }
}

impl Donor {
    fn will_offer(&self) -> bool {
        let Some(now_us) = self.replica.clock().estimate_us() else { return false };
        let has_room = |machine: &Machine| {
            // A leader keeps the gap that the eviction of a large key has left.
            let gap = if machine.removed().0 > 0 { machine.largest_key_quota() } else { 0 };
            !machine.is_follower()
                && machine.frees_down_to(self.offers_at.saturating_sub(gap), now_us / 1_000)
        };
        self.replica.try_with_machine(has_room) == Some(true)
            && self.replica.age_ms().is_some_and(|age_ms| age_ms <= AGE_MS_MAX)
    }
}

/// One batcher's view of its donors.
#[derive(Debug)]
pub(super) struct DonorWatch {
    donors: Arc<[Donor]>,
    look_at: Instant,
    /// Since when each look has found a donor with room.
    room_since: Option<Instant>,
}

impl DonorWatch {
    pub(super) fn new() -> Self {
        DonorWatch { donors: Arc::default(), look_at: now(), room_since: None }
    }

    pub(super) fn replace(&mut self, donors: Arc<[Donor]>) {
        self.room_since.take_if(|_| donors.is_empty());
        self.donors = donors;
        self.look_at = now();
    }

    /// Looks at the donors, if that is due. The caller must hold no machine's lock: two batchers could deadlock.
    pub(super) fn look(&mut self) {
        if self.donors.is_empty() || now() < self.look_at {
            return;
        }
        self.look_at = now() + LOOK_INTERVAL * self.donors.len() as u32;
        let has_room = self.donors.iter().any(Donor::will_offer);
        self.room_since = has_room.then(|| self.room_since.unwrap_or_else(now));
    }

    /// The time of the next look, if an offer is expected.
    pub(super) fn expects_offer(&self) -> Option<Instant> {
        self.room_since.filter(|since| since.elapsed() < OFFER_WAIT_MAX).map(|_| self.look_at)
    }
}
