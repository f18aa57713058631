//! Tells a leader when to reap expired keys and fields with ticks (docs/adr/0007-eviction-and-expiry.md).
//!
//! An entry reaps a bounded amount before its writes. Where that may not suffice, ticks come first, so that no write is
//! refused and no key is evicted for the room of expired ones. Nothing here is a rule of apply.

use crate::shard::machine::capacity::evict::Footprint;
use crate::shard::machine::{Machine, REAP_STEP};
use crate::types::limits::ENTRY_OVERHEAD_BYTES;
use crate::types::{Write, positions};

/// Expired keys that fill one part in this many of the limit are worth a tick, however few they are.
const BACKLOG_SHARE: u64 = 64;
/// Expired keys whose sizes `frees_down_to` adds up.
const COUNTED_KEYS_MAX: usize = 4_096;

/// The room that a leader's next entry needs.
#[derive(Clone, Copy, Debug)]
pub struct RoomDemand {
    /// Logical bytes that it and the entries in flight add at most.
    pub growth: u64,
    /// Its room is decided before apply has reaped for it: on an overlay, or by a wait for quota.
    pub is_decided_early: bool,
}

impl RoomDemand {
    fn footprint(self) -> Footprint {
        Footprint::in_memory(self.growth, self.growth.div_ceil(ENTRY_OVERHEAD_BYTES))
    }
}

impl Machine {
    /// Whether the shard has deadlines, and may have to evict or refuse for this demand.
    pub fn may_need_reaping(&self, demand: RoomDemand) -> bool {
        let needed = || self.charged_footprint().zip(demand.footprint(), u64::saturating_add);
        self.deadlines.first().is_some()
            && !self.is_follower()
            && !needed().fits(self.footprint_max())
    }

    /// Whether a tick must precede the entry of these units, for what has expired at `log_time_ms`.
    pub fn needs_reaping<'a>(
        &self,
        demand: RoomDemand,
        units: impl Iterator<Item = &'a [Write]> + Clone,
        log_time_ms: u64,
    ) -> bool {
        if !self.may_need_reaping(demand) {
            return false;
        }
        let protected = self.protected().plus(self.staged_footprint());
        let may_refuse = self.eviction().policy.protects_keys()
            && !protected.zip(demand.footprint(), u64::saturating_add).fits(self.footprint_max());
        // An eviction takes expired keys first, but no expired fields.
        let keys_reaped = match demand.is_decided_early && may_refuse {
            true => 0,
            false => REAP_STEP + 2 * units.clone().map(positions).sum::<usize>(),
        };
        self.has_more_expired_keys(keys_reaped, log_time_ms)
            || match demand.is_decided_early {
                true => self.hash_to_reap(log_time_ms).is_some(),
                false => self.has_field_backlog(log_time_ms, units.flatten()),
            }
    }

    /// Whether a tick at `log_time_ms` would reap a key, a field or a remembered message.
    pub fn has_expired(&self, log_time_ms: u64) -> bool {
        !self.is_follower()
            && (self.has_more_expired_keys(0, log_time_ms)
                || self.hash_to_reap(log_time_ms).is_some()
                || self.stream_to_reap(log_time_ms).is_some())
    }

    /// Whether so much has expired at `log_time_ms` that other shards may need its room.
    pub fn has_expired_backlog(&self, log_time_ms: u64) -> bool {
        let first_keys = self.deadlines.due(log_time_ms).take(REAP_STEP);
        let bytes: u64 = first_keys.map(|id| self.keyspace.get(id).bytes()).sum();
        self.has_expired(log_time_ms)
            && (bytes > self.bytes_max / BACKLOG_SHARE
                || self.has_more_expired_keys(REAP_STEP, log_time_ms)
                || self.has_field_backlog(log_time_ms, std::iter::empty()))
    }

    /// Whether the shard holds at most `bytes_max` logical bytes without the keys that have expired at `log_time_ms`.
    pub fn frees_down_to(&self, bytes_max: u64, log_time_ms: u64) -> bool {
        let mut bytes = self.bytes() + self.staged_bytes();
        for (count, id) in self.deadlines.due(log_time_ms).enumerate() {
            if bytes <= bytes_max || count == COUNTED_KEYS_MAX {
                // In doubt, a wait is better than a refusal, but worse than an eviction.
                let refuses = self.eviction().policy.protects_keys() && !self.spares_kept_keys();
                return bytes <= bytes_max || refuses;
            }
            bytes = bytes.saturating_sub(self.keyspace.get(id).bytes());
        }
        bytes <= bytes_max
    }

    /// False if the locks of a prepared batch keep a tick from reaping any.
    fn has_more_expired_keys(&self, count: usize, log_time_ms: u64) -> bool {
        self.deadlines.due(log_time_ms).nth(count).is_some()
            && (self.prepared().is_none() || self.unlocked_due(log_time_ms).is_some())
    }
}
