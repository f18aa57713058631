//! The idempotency keys and request ids of callers, from level 6 on (INV-6, docs/adr/0006-remembered-replies.md).
//!
//! These ids come in any order, so each is remembered by itself, for `SESSION_IDLE_MS_MAX` after its last use
//! (`clock.rs`). A short hash says that it was applied (`hashes.rs`). The newest also have their reply
//! (`recent_replies.rs`). A reply that is long or pinned lies in a session of its own instead, which `retry_memory`
//! keeps. Ids travel in snapshots (`section.rs`) and with their slots (`migration.rs`).
//!
//! - An id with more than eight hashes gets one wide hash, or a loader of large batches would fill every shard. That
//!   hash can refuse a part of a batch that was never applied, so a young id keeps its exact slots.
//! - An idempotency key is hashed with its operation, because no shard could refuse its reuse for another shard's key.
//! - The limit is 3 MiB and half of the shard's logged size, up to 4 million hashes and 7 MiB of replies. It does not
//!   follow the quota, because a limit that falls pushes ids out.
//! - A lookup asks the sessions too, so a retry may cross an upgrade from level 5.

mod clock;
mod hashes;
mod migration;
mod recent_replies;
mod section;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use self::clock::IdTime;
use self::clock::{KEPT_MS_MAX, TICK_MS};
pub use self::hashes::NARROW_SLOTS_MAX;
use self::hashes::{BUCKETS, IdHashes, SlotHash, bucket_of};
use self::migration::OutgoingIds;
use self::recent_replies::{PAGES, RecentReplies, RecentReply, page_of};
pub use self::section::{IdSection, RECORD_CALLER_IDS, ids_record};
use super::session::{RetryStatus, Slots};
use crate::shard::digest::fold;
use crate::types::limits::{
    CALLER_IDS_BASE_BYTES, CALLER_IDS_MAX, RECENT_REPLIES_BYTES_MAX, RECENT_REPLY_BYTES_MAX,
    SESSION_IDLE_MS_MAX,
};
use crate::types::reply::STEP_REPLY_BYTES;
use crate::types::reply::reply_record::{get_reply, put_reply};
use crate::types::{BudgetShare, IdempotencyKey, Refusal, Reply, RequestId, SlotSet};

const BUCKETS_PER_PAGE: usize = BUCKETS / PAGES;
/// The sweep visits each bucket once a tick.
const SWEEP_MS: u64 = TICK_MS / BUCKETS as u64;

/// The replies get one part in this many of the table's memory, and the hashes the rest.
const REPLIES_SHARE: usize = 5;

// With enough memory, one share takes 6,000 new ids a second for ever.
const _: () = assert!(6 * KEPT_MS_MAX <= CALLER_IDS_MAX as u64);
const _: () = assert!(RECENT_REPLY_BYTES_MAX < CALLER_IDS_BASE_BYTES / REPLIES_SHARE / PAGES / 2);

/// The same in all groups, because ids migrate.
pub fn id_hash(id: RequestId) -> u64 {
    xxh3_64_with_seed(&id.session.to_le_bytes(), fold(&[id.sequence]))
}

/// What the table can say of an id that it does not know.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Horizon {
    /// Every id that was dropped was last used before this time.
    forgotten: IdTime,
    /// Until this time, such ids may have been remembered in the callers' sessions, as level 5 does.
    in_sessions_until: IdTime,
    /// It changes only between log entries, so that the scripts of one entry see the same.
    is_full: bool,
}

#[derive(Debug, Default)]
pub struct CallerIds {
    hashes: IdHashes,
    replies: RecentReplies,
    horizon: Horizon,
    budget: BudgetShare,
    /// The memory of one share; `None` for no limit of its own.
    share_bytes: Option<usize>,
    outgoing: Option<Box<OutgoingIds>>,
    /// A buffer that is kept for its capacity.
    encoded: BytesMut,
}

impl CallerIds {
    pub fn set_budget(&mut self, budget: BudgetShare) {
        self.budget = budget;
    }

    /// Sizes one share of the table for a shard of `data_bytes`, so that a small node stays within its memory (INV-8).
    #[inline]
    pub fn fit_to(&mut self, data_bytes: u64) {
        let half = usize::try_from(data_bytes / 2).unwrap_or(usize::MAX);
        self.share_bytes = Some(half.saturating_add(CALLER_IDS_BASE_BYTES));
    }

    /// The number of hashes.
    pub fn count(&self) -> usize {
        self.hashes.len()
    }

    /// Logical bytes.
    pub fn bytes(&self) -> usize {
        self.hashes.len() * size_of::<SlotHash>() + self.replies.bytes()
    }

    /// 0 for an unused table, as the levels without one need.
    pub fn digest(&self) -> u64 {
        let Horizon { forgotten, in_sessions_until, is_full } = self.horizon;
        let (hashes, replies) = (self.hashes.digest(), self.replies.digest());
        let all = [hashes, replies, forgotten.0, in_sessions_until.0, is_full.into()];
        if all == [0; 5] { 0 } else { fold(&all) }
    }

    /// What the recent replies say of a write; `New` if they have nothing. `hash` is that of its id.
    pub fn recent_status(&self, hash: u64, key: &IdempotencyKey, slots: &Slots) -> RetryStatus {
        if self.hashes.of(hash).is_empty() {
            return RetryStatus::New;
        }
        let mut same_id = self.replies.page(page_of(hash)).filter(|reply| reply.hash == hash);
        let status = same_id.find_map(|reply| {
            if key.fingerprint.is_some_and(|given| given.get() != reply.fingerprint) {
                return Some(RetryStatus::Refused(Refusal::RequestIdReused));
            }
            (reply.part == key.part).then(|| {
                let decoded = get_reply(&mut Bytes::copy_from_slice(reply.encoded)).ok();
                let first = decoded.filter(|_| reply.slots == slots.digest() as u32);
                first.map_or(RetryStatus::Forgotten, RetryStatus::Duplicate)
            })
        });
        status.unwrap_or(RetryStatus::New)
    }

    /// Whether a write under this id was applied in one of these slots.
    pub fn was_applied(&self, hash: u64, slots: &Slots) -> bool {
        let is_in = |one: &SlotHash| one.slot().map_or(Slots::All, Slots::One).intersects(slots);
        self.hashes.of(hash).iter().any(is_in)
    }

    /// The status of an id without a hash, given its `IdempotencyKey::age_ms_max`.
    pub fn status_of_unknown(&self, age_ms_max: Option<u64>, now: IdTime) -> RetryStatus {
        match age_ms_max {
            Some(ms) if now.before(ms) < self.horizon.forgotten => RetryStatus::Forgotten,
            // Only callers that state no age depend on all of the ten minutes.
            Some(ms) if self.horizon.is_full && ms >= SESSION_IDLE_MS_MAX - 1 => {
                RetryStatus::Refused(Refusal::RequestIdsFull { limit: self.count_max() as u64 })
            }
            _ => RetryStatus::New,
        }
    }

    /// Remembers that a write was applied. Of a write over shards, only the slots among `own` are noted.
    pub fn insert(&mut self, hash: u64, slots: &Slots, own: Option<&SlotSet>, now: IdTime) {
        if *slots == Slots::All {
            self.put_hash(bucket_of(hash), SlotHash::new(hash, None, now.tick()));
        }
        for slot in slots.as_slice().iter().filter(|s| own.is_none_or(|own| own.contains(**s))) {
            self.put_hash(bucket_of(hash), SlotHash::new(hash, Some(*slot), now.tick()));
        }
    }

    /// Starts the time of a known id again.
    pub fn touch(&mut self, hash: u64, now: IdTime) {
        let older = self.hashes.of(hash).iter().filter(|one| one.tick() != now.tick());
        for one in Vec::from_iter(older.copied()) {
            self.put_hash(bucket_of(hash), one.with_tick(now.tick()));
        }
    }

    fn put_hash(&mut self, bucket: usize, hash: SlotHash) {
        self.hashes.insert(bucket, hash);
        if let Some(outgoing) = &mut self.outgoing {
            outgoing.on_hash(bucket, hash);
        }
    }

    /// Keeps the reply to a write after `insert`. False if it is too long.
    pub fn keep_reply(
        &mut self,
        key: &IdempotencyKey,
        slots: &Slots,
        reply: &Reply,
        now: IdTime,
    ) -> bool {
        // A step takes at least one byte.
        if reply.payload_bytes() > STEP_REPLY_BYTES * RECENT_REPLY_BYTES_MAX {
            return false;
        }
        self.encoded.clear();
        put_reply(&mut self.encoded, reply);
        if self.encoded.len() > RECENT_REPLY_BYTES_MAX {
            return false;
        }
        let recent = RecentReply {
            hash: id_hash(key.id),
            fingerprint: key.fingerprint.map_or(0, |fingerprint| fingerprint.get()),
            slots: slots.digest() as u32,
            part: key.part,
            tick: now.tick(),
            encoded: &self.encoded,
        };
        let page_bytes_max = self.page_bytes_max();
        self.replies.push(recent, page_bytes_max);
        if let Some(outgoing) = &mut self.outgoing {
            outgoing.on_reply(recent, self.hashes.of(recent.hash));
        }
        true
    }

    /// Drops the expired ids of the buckets whose turn has come since `before`, and widens the old ones.
    pub fn expire(&mut self, before: IdTime, now: IdTime) {
        if self.bytes() == 0 {
            return;
        }
        for step in (before.0 / SWEEP_MS..now.0 / SWEEP_MS).take(BUCKETS) {
            let bucket = step as usize % BUCKETS;
            self.forget(bucket, now, |tick| now.has_expired(tick));
            self.hashes.widen(bucket, now);
            if bucket.is_multiple_of(BUCKETS_PER_PAGE) {
                self.replies.expire(bucket / BUCKETS_PER_PAGE, now);
            }
        }
    }

    /// Called after each log entry. Callers that state their age are never refused, so they can push out the oldest ids.
    pub fn trim(&mut self, now: IdTime) {
        let count_max = self.count_max();
        while self.hashes.len() > count_max + count_max / 4 {
            let all = self.hashes.shared().flat_map(|(_, hashes)| hashes.iter());
            let oldest = all.map(|one| one.tick()).max_by_key(|tick| now.ticks_since(*tick));
            (0..BUCKETS).for_each(|bucket| self.forget(bucket, now, |tick| Some(tick) == oldest));
        }
        self.horizon.is_full = self.hashes.len() >= count_max;
    }

    fn forget(&mut self, bucket: usize, now: IdTime, goes: impl Fn(u8) -> bool) {
        let ticks = self.hashes.bucket(bucket).iter().map(|one| one.tick());
        if let Some(used) = ticks.filter(|tick| goes(*tick)).map(|tick| now.end_of(tick)).max() {
            self.forget_before(IdTime(used.0 + 1));
            self.hashes.remove(bucket, |one| goes(one.tick()));
        }
    }

    /// Notes that ids which were last used before this time may be lost.
    pub fn forget_before(&mut self, time: IdTime) {
        self.horizon.forgotten = self.horizon.forgotten.max(time);
    }

    /// Notes that the callers' sessions may hold ids which were used until this time.
    pub fn expect_in_sessions(&mut self, until: IdTime) {
        self.horizon.in_sessions_until = self.horizon.in_sessions_until.max(until);
    }

    /// Notes that sessions which were last used before this time were dropped.
    pub fn on_sessions_forgotten(&mut self, time: IdTime) {
        self.forget_before(time.min(self.horizon.in_sessions_until));
    }

    fn count_max(&self) -> usize {
        let bytes = self.share_bytes.unwrap_or(usize::MAX) / REPLIES_SHARE * (REPLIES_SHARE - 1);
        self.budget.scale(CALLER_IDS_MAX.min(bytes / size_of::<SlotHash>()))
    }

    fn page_bytes_max(&self) -> usize {
        let bytes = self.share_bytes.unwrap_or(usize::MAX) / REPLIES_SHARE;
        self.budget.scale(RECENT_REPLIES_BYTES_MAX.min(bytes)) / PAGES
    }

    /// The table as it is now, for a snapshot. It copies no id.
    pub fn export(&self) -> VecDeque<IdSection> {
        let horizon = Some(self.horizon).filter(|horizon| *horizon != Horizon::default());
        let hashes = self.hashes.shared().flat_map(|(at, all)| IdSection::of_hashes(at, all));
        let replies = self.replies.shared().map(|page| IdSection::Replies(Arc::clone(page)));
        horizon.map(IdSection::Horizon).into_iter().chain(hashes).chain(replies).collect()
    }

    /// Adds a section of `export`.
    pub fn import(&mut self, section: &IdSection, now: IdTime) {
        match section {
            IdSection::Horizon(horizon) => self.horizon = *horizon,
            IdSection::Hashes(bucket, hashes) => self.hashes.merge(*bucket, hashes, now),
            // A page may have been filled under a larger budget.
            IdSection::Replies(records) => {
                RecentReply::all(records).for_each(|reply| self.replies.push(reply, usize::MAX));
            }
        }
    }
}

#[cfg(test)]
mod tests;
