//! Read-only access to the machine: reads, metrics, and digests for comparing replicas.
//!
//! `scan.rs` lists and counts keys, and `refill.rs` answers a caller that may fill a key. `late_answer.rs` lets the
//! caller finish an answer outside the machine's lock. `idle_times.rs` knows when a key was last used. `stats.rs` has the metrics.
//! `decompressed.rs` serves repeated reads of a compressed string, and `distinct_counts.rs` those of a HyperLogLog.
//! `estimated_time.rs` lowers the TTLs of stale and bounded reads.

pub(super) mod decompressed;
pub(super) mod distinct_counts;
mod estimated_time;
mod idle_times;
pub(super) mod late_answer;
pub(super) mod refill;
mod scan;
mod stats;

use std::ops::Range;

use bytes::Bytes;

use self::late_answer::{LateAnswer, LateSink, part_of};
pub use self::stats::{DatabaseStats, MachineStats};
use super::Machine;
use super::prefetch::GROUP;
use crate::collection::{CollectionRef, StringValue};
use crate::shard::digest::{EntrySums, fold};
use crate::shard::keyspace::{EntryId, EntryRef, NEVER, VerifyCursor};
use crate::shard::migration::ownership::Ownership;
use crate::types::Level;
use crate::types::limits::LOCKS_BYTES_SHARE;
use crate::types::slot::slot_of;
use crate::types::{
    Answer, CollectionMeta, Deadline, Found, GetRange, Meta, Query, Refusal, Value, Version,
};

/// A log time (milliseconds) that the leader's clock has passed and that decides the answer. The caller proposes a
/// `Tick`, waits until it is applied, and reads again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Due(pub u64);

/// A call that reads less shares its time with the other queries, which spares it a look at the clock.
const TIMED_WORK_BYTES_MIN: usize = 2 * 1024;

/// Bytes from `start` to `end`, both included, of a value: `Query::GetRange`.
pub fn byte_range(len: usize, start: i64, end: i64) -> Range<usize> {
    let len = i64::try_from(len).expect("values are bounded");
    let from_end = |at: i64| if at < 0 { at.saturating_add(len).max(0) } else { at };
    // Two negative bounds in the wrong order give an empty range, even if both lie before the value.
    let nothing = start < 0 && end < 0 && start > end;
    let (start, end) = (from_end(start), from_end(end).min(len - 1));
    if nothing || start > end {
        return 0..0;
    }
    let at = |at: i64| usize::try_from(at).expect("between 0 and the length");
    at(start)..at(end) + 1
}

/// Copies the values into one buffer, and gives each answer its part. An empty one leaves its answer as it is.
fn copy_values(values: &[&[u8]], answers: &mut [Answer]) {
    let mut buffer = Bytes::from(values.concat());
    for (value, answer) in values.iter().zip(answers).filter(|(value, _)| !value.is_empty()) {
        let Answer::Value(Some(found)) = answer else { unreachable!("only a hit has a value") };
        found.value.data = buffer.split_to(value.len());
    }
}

impl Machine {
    /// Answers a read. A key is alive iff its deadline is after log time. `leader_now_ms` is the leader's clock; followers
    /// pass 0 and never see `Due`.
    ///
    /// # Errors
    /// `Due` if a deadline that decides the answer lies between log time and the leader's clock.
    pub fn read(&self, query: &Query, leader_now_ms: u64) -> Result<Answer, Due> {
        let id = query.key().and_then(|key| self.keyspace.find(self.keyspace.hash_of(key), key));
        if let Some(id) = id.filter(|_| query.is_use()) {
            self.keyspace.mark_used(id);
        }
        // INV-3: apply reads here too, and replicas have different idle times.
        if matches!(query, Query::IdleTime(_)) {
            let entry = self.entry_if_alive(id, leader_now_ms)?;
            return Ok(entry.map_or(Answer::Meta(None), |_| Answer::Size(0)));
        }
        self.answer_query(query, id, leader_now_ms, |entry, range| {
            match (self.string_of(entry), range) {
                (StringValue::Paged(string), Some(range)) => string.copy(range),
                (value, range) => part_of(value.into_bytes(), range),
            }
        })
    }

    /// Answers each query as `read` does. The small values of up to 16 neighbours share one buffer. `touch` gets the
    /// keys that were found and want a touch, with their hashes, some at a time. Once the calls have done the work of one log
    /// entry, further calls are `Deferred`.
    ///
    /// Cold and compressed values are left out: `late` is set to the answers that the caller must finish. Without
    /// `are_uses`, the keys stay idle.
    ///
    /// # Errors
    /// `Due` if a deadline that decides an answer lies between log time and the leader's clock.
    pub fn read_all_lazily(
        &self,
        queries: &[Query],
        leader_now_ms: u64,
        are_uses: bool,
        mut touch: impl FnMut(&[(u32, &[u8])]),
        late: &mut Vec<LateAnswer>,
    ) -> Result<Vec<Answer>, Due> {
        late.clear();
        let (mut answers, mut work) = (Vec::with_capacity(queries.len()), 0);
        for group in queries.chunks(GROUP) {
            let mut hashes = [0; GROUP];
            for (hash, query) in hashes.iter_mut().zip(group) {
                *hash = query.key().map_or(0, |key| self.keyspace.hash_of(key));
            }
            if group.len() > 1 {
                self.prefetch_group(&hashes[..group.len()]);
            }
            let (mut to_copy, first) = ([&[][..]; GROUP], answers.len());
            let (mut touches, mut touched) = ([(0, &[][..]); GROUP], 0);
            for ((query, hash), to_copy) in group.iter().zip(hashes).zip(&mut to_copy) {
                let sink = LateSink { index: answers.len(), late };
                if let Query::Call(call) = query
                    && self.serves(query)
                {
                    let (at, work_before) = (answers.len(), work);
                    answers.push(self.read_call_among(
                        call,
                        leader_now_ms,
                        are_uses,
                        &mut work,
                        &mut touch,
                        sink,
                    )?);
                    if work - work_before + answers[at].payload_bytes() >= TIMED_WORK_BYTES_MIN {
                        self.note_ran(at..at + 1);
                    }
                    continue;
                }
                let id = query.key().and_then(|key| self.keyspace.find(hash, key));
                if let Some(id) = id.filter(|_| are_uses && query.is_use()) {
                    self.keyspace.mark_used(id);
                }
                let answer = self.answer_query(query, id, leader_now_ms, |entry, range| {
                    if range.is_some() || entry.shared.is_some() || entry.kind.is_compressed() {
                        return sink.value_of(entry, range);
                    }
                    *to_copy = entry.inline_value();
                    Bytes::new()
                })?;
                if let (Some(id), Some(key), Some(true)) = (id, query.key(), answer.hit())
                    && self.entry_wants_touch(id)
                {
                    touches[touched] = (hash, key);
                    touched += 1;
                }
                if matches!(query, Query::Scan(_) | Query::Size(_) | Query::ListLocks(_)) {
                    self.note_ran(answers.len()..answers.len() + 1);
                }
                answers.push(answer);
            }
            copy_values(&to_copy[..group.len()], &mut answers[first..]);
            if touched > 0 {
                touch(&touches[..touched]);
            }
        }
        Ok(answers)
    }

    /// `id` is the entry of the query's key, dead or alive. `value_of` gives the plain value, or a range of it.
    #[inline]
    fn answer_query<'a>(
        &'a self,
        query: &Query,
        id: Option<EntryId>,
        leader_now_ms: u64,
        value_of: impl FnOnce(&EntryRef<'a>, Option<Range<usize>>) -> Bytes,
    ) -> Result<Answer, Due> {
        if !self.serves(query) {
            return Ok(Answer::NotOwner(self.ownership.epoch()));
        }
        match query {
            Query::Get(_) => {
                let entry = self.entry_if_alive(id, leader_now_ms)?;
                if entry.is_some_and(|entry| !entry.is_string()) {
                    return Ok(Answer::WrongKind);
                }
                Ok(Answer::Value(
                    entry.map(|e| self.to_found(&e, value_of(&e, None), leader_now_ms)),
                ))
            }
            Query::GetRange(GetRange { start, end, .. }) => {
                let entry = self.entry_if_alive(id, leader_now_ms)?;
                if entry.is_some_and(|entry| !entry.is_string()) {
                    return Ok(Answer::WrongKind);
                }
                Ok(Answer::Value(entry.map(|entry| {
                    let range = byte_range(entry.value_len(), *start, *end);
                    self.to_found(&entry, value_of(&entry, Some(range)), leader_now_ms)
                })))
            }
            Query::Inspect(_) | Query::Length(_) => {
                let entry = self.entry_if_alive(id, leader_now_ms)?;
                // The expiry of a field changes the version.
                self.check_inner_times(entry.and_then(|entry| entry.tree()), None, leader_now_ms)?;
                Ok(Answer::Meta(entry.map(|entry| Meta {
                    version: Version(entry.version),
                    value_bytes: entry.value_len().max(entry.tree_bytes()) as u64,
                    collection: entry.collection().map(|value| self.collection_meta(query, value)),
                    kind: entry.kind.plain(),
                    ttl_ms: self.ttl_ms(&entry, leader_now_ms),
                    deadline: Deadline::new(entry.deadline_ms, self.wall_offset_ms),
                    frequency: id.and_then(|id| self.order.frequency(&self.keyspace, id)),
                    saved_bytes: entry.saved_bytes() as u32,
                })))
            }
            Query::IdleTime(_) => {
                let entry = self.entry_if_alive(id, leader_now_ms)?;
                Ok(entry.map_or(Answer::Meta(None), |_| self.idle_time(id)))
            }
            Query::MarkUsed(report) => Ok(self.mark_reported(report)),
            Query::Scan(scan) => self.scan(scan, leader_now_ms).map(Answer::Keys),
            Query::Size(size) => self.size(size, leader_now_ms).map(Answer::Size),
            Query::ListLocks(list) => self.list_locks(list, leader_now_ms).map(Answer::Locks),
            Query::Call(call) => self.read_call(call, leader_now_ms),
            Query::LastChange(keys) => Ok(Answer::Size(self.last_change(keys))),
        }
    }

    /// The encoding of a small value depends on each of its elements, and only `OBJECT ENCODING` needs it.
    fn collection_meta(&self, query: &Query, value: CollectionRef<'_>) -> CollectionMeta {
        let of = value.collection_type();
        match query {
            Query::Inspect(_) if self.level.has_brief_metadata() => {
                CollectionMeta::without_encoding(of)
            }
            _ => CollectionMeta::new(of, value.encoding()),
        }
    }

    #[inline]
    pub(super) fn lookup(
        &self,
        key: &[u8],
        leader_now_ms: u64,
    ) -> Result<Option<EntryRef<'_>>, Due> {
        self.entry_if_alive(self.keyspace.find(self.keyspace.hash_of(key), key), leader_now_ms)
    }

    /// The entry of a key that is alive by log time.
    #[inline]
    pub(super) fn live_entry(&self, key: &[u8]) -> Option<EntryRef<'_>> {
        self.entry(key).filter(|entry| entry.is_alive(self.log_time_ms))
    }

    #[inline(always)]
    fn entry_if_alive(
        &self,
        id: Option<EntryId>,
        leader_now_ms: u64,
    ) -> Result<Option<EntryRef<'_>>, Due> {
        let Some(entry) = id.map(|id| self.keyspace.get(id)) else { return Ok(None) };
        self.alive(&entry, leader_now_ms).map(|alive| alive.then_some(entry))
    }

    #[inline]
    pub(super) fn alive(&self, entry: &EntryRef<'_>, leader_now_ms: u64) -> Result<bool, Due> {
        let expires_ms = entry.expires_ms();
        if expires_ms <= self.log_time_ms {
            return Ok(false);
        }
        if expires_ms <= leader_now_ms {
            return Err(Due(expires_ms));
        }
        Ok(true)
    }

    #[inline]
    pub(super) fn to_found(&self, entry: &EntryRef<'_>, data: Bytes, leader_now_ms: u64) -> Found {
        Found {
            value: Value { data, kind: entry.kind.plain() },
            version: Version(entry.version),
            ttl_ms: self.ttl_ms(entry, leader_now_ms),
        }
    }

    /// By the leader's clock, because log time stands still while nothing is written. The next leader may report a little
    /// more.
    fn ttl_ms(&self, entry: &EntryRef<'_>, leader_now_ms: u64) -> Option<u64> {
        let expires = entry.deadline_ms != NEVER;
        expires.then(|| entry.deadline_ms - self.log_time_ms.max(leader_now_ms))
    }

    /// The hash to log as a touch after a read of `key`, if the policy wants one.
    pub fn wants_touch(&self, key: &[u8]) -> Option<u32> {
        let hash = self.keyspace.hash_of(key);
        self.entry_wants_touch(self.keyspace.find(hash, key)?).then_some(hash)
    }

    #[inline]
    pub(super) fn entry_wants_touch(&self, id: EntryId) -> bool {
        let entry = self.keyspace.get(id);
        entry.is_alive(self.log_time_ms)
            && !entry.is_lock()
            && self.order.wants_touch(&self.keyspace, id)
    }

    /// Log time, milliseconds since the group began.
    pub fn log_time_ms(&self) -> u64 {
        self.log_time_ms
    }

    /// Wall time less log time, milliseconds, if the group knows it.
    pub fn wall_offset_ms(&self) -> Option<i64> {
        self.wall_offset_ms
    }

    /// The earliest deadline of any entry, field or remembered message, milliseconds of log time. It may have passed, except
    /// on a follower, which keeps such entries.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        if self.is_follower() {
            self.deadlines.first_after(self.log_time_ms)
        } else {
            self.deadlines.first().into_iter().chain(self.next_message_reaping_ms()).min()
        }
    }

    /// The seed of `hash_of`.
    pub fn hash_seed(&self) -> u64 {
        self.keyspace.seed()
    }

    /// Limit of logical bytes.
    pub fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    /// Logical bytes held.
    pub fn bytes(&self) -> u64 {
        self.keyspace.bytes()
    }

    /// Logical bytes received from other shards, or prepared, and not served yet. See `charged_bytes`.
    pub fn staged_bytes(&self) -> u64 {
        self.stagings.values().map(|staging| staging.bytes()).sum::<u64>()
            + self.uploads.bytes()
            + self.prepared_growth().bytes
    }

    /// Whether slots are migrating here.
    pub fn is_staging(&self) -> bool {
        !self.stagings.is_empty()
    }

    /// The smallest limit that leaves capacity for values: locks are never evicted.
    pub fn bytes_max_least(&self) -> u64 {
        LOCKS_BYTES_SHARE * self.keyspace.locks().1
    }

    pub fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// The refusal for a read of a key whose slot is not served here.
    pub fn refuse_key_read(&self, key: &[u8]) -> Option<Refusal> {
        self.not_owned(key)
    }

    fn serves(&self, query: &Query) -> bool {
        let owned = self.ownership.owned();
        match query {
            Query::Scan(scan) => {
                owned.contains_all(&scan.slots) && !self.has_incomplete(&scan.slots)
            }
            Query::Size(size) => owned.contains_all(&size.slots),
            Query::ListLocks(list) => owned.contains_all(&list.slots),
            Query::Call(call) => call.keys.iter().all(|key| self.serves_slot(slot_of(key))),
            of_one_key => of_one_key.key().is_none_or(|key| self.serves_slot(slot_of(key))),
        }
    }

    /// Hash of the whole replicated state, recency order and sessions included (INV-3).
    pub fn digest(&self) -> u64 {
        self.digest_with(EntrySums::default())
    }

    /// The digest of a machine that also holds these entries.
    #[inline(always)]
    pub(in crate::shard) fn digest_with(&self, others: EntrySums) -> u64 {
        let of_level_1 = fold(&[
            self.content_digest.wrapping_add(others.content_digest),
            self.order_digest.wrapping_add(others.order_digest),
            self.retries.digest(),
            self.removals.digest().wrapping_add(self.popped.digest()),
            self.log_time_ms,
            u64::from(self.wall_offset_ms.is_some()),
            self.wall_offset_ms.unwrap_or(0).cast_unsigned(),
            self.bytes_max,
            self.keyspace.seed(),
            self.keyspace.bytes() + others.bytes,
            self.order.tick(),
            self.version,
            self.ownership.digest(),
            self.stagings.iter().fold(0, |hash, (id, s)| fold(&[hash, id.0, s.digest()])),
        ]);
        if self.level == Level::ONE {
            of_level_1
        } else {
            self.feed.lease.fold_into(fold(&[
                of_level_1,
                (self.script_clock.0 << u8::BITS) | u64::from(self.level.0),
                (self.order.digest().wrapping_add(self.batches.digest()))
                    .wrapping_add(self.removed_keys.digest()),
                self.copy.digest(self.uploads.digest()).wrapping_add(self.assembly.digest()),
            ]))
        }
    }

    /// Entries evicted, and expired and reaped, since this replica started.
    pub fn removed(&self) -> (u64, u64) {
        (self.evictions, self.expirations)
    }

    /// Checks some entries for corrupted memory: see `Keyspace::verify`.
    ///
    /// # Errors
    /// The first corrupted entry.
    pub fn verify(
        &self,
        from: impl Into<VerifyCursor>,
        bytes_max: usize,
    ) -> Result<Option<VerifyCursor>, EntryId> {
        self.keyspace.verify(from.into(), bytes_max)
    }

    /// The number of slab ids, used or free. A full pass of `verify` covers all of them.
    pub fn places(&self) -> EntryId {
        self.keyspace.ids_end()
    }

    /// For tests: flips bits of a value without a log entry. False if the key is absent.
    #[cfg(feature = "testing")]
    pub fn damage(&mut self, key: &[u8], bits: u8) -> bool {
        let found = self.keyspace.find(self.keyspace.hash_of(key), key);
        found.map(|id| self.keyspace.damage(id, bits)).is_some()
    }

    /// For tests: changes the eviction order without a log entry.
    #[cfg(feature = "testing")]
    pub fn touch_unlogged(&mut self, hashes: &[u32]) {
        hashes.iter().for_each(|hash| self.touch(*hash));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::machine::tests::{apply, at, config, set};
    use crate::types::{Condition, Expiry, Get, Inspect};

    /// The examples in the documentation of `GETRANGE`, and ranges outside the string.
    #[test]
    fn ranges_are_those_of_redis() {
        let text = "This is a string";
        let part = |start, end| &text[byte_range(text.len(), start, end)];
        assert_eq!(part(0, 3), "This");
        assert_eq!(part(-3, -1), "ing");
        assert_eq!(part(0, -1), text);
        assert_eq!(part(10, 100), "string");
        assert_eq!(part(100, 200), "");
        assert_eq!(part(5, 3), "");
        assert_eq!(part(-1, -3), "");
        assert_eq!(part(-100, 3), "This");
        assert_eq!(part(-200, -100), "T");
        assert_eq!(part(-100, -200), "");
        assert_eq!(part(i64::MIN, i64::MAX), text);
        assert_eq!(byte_range(0, 0, -1), 0..0);
    }

    #[test]
    fn reads_together_answer_and_touch_as_each_alone() {
        let mut machine = Machine::new(config(1 << 24));
        let write = |n: usize| {
            let expiry = [Expiry::Never, Expiry::AfterMs(10), Expiry::AfterMs(99)][n % 3];
            let value = n.to_string().repeat([0, 1, 30, 160, 700][n % 5]);
            set(&n.to_string(), &value, expiry, Condition::Always)
        };
        apply(&mut machine, &at(1, (0..200).map(write).collect()));
        apply(&mut machine, &at(50, Vec::new()));
        let queries = Vec::from_iter((0..500).map(|n| {
            let key = Bytes::from((n * 13 % 230).to_string());
            match n % 7 {
                0 => Query::Inspect(Inspect { key }),
                1 => Query::GetRange(GetRange { key, start: 1, end: -2 }),
                _ => Query::Get(Get { key }),
            }
        }));
        for queries in [1, 2, 16, 17, 500].into_iter().flat_map(|count| queries.chunks(count)) {
            for now_ms in [0, 60, 100] {
                let mut touched = Vec::new();
                let all = machine.read_all(queries, now_ms, |keys| {
                    touched.extend(keys.iter().map(|(hash, key)| (*hash, key.to_vec())));
                });
                assert_eq!(all, queries.iter().map(|query| machine.read(query, now_ms)).collect());
                let keys = queries.iter().filter_map(Query::key);
                let wanted = keys.filter_map(|key| Some((machine.wants_touch(key)?, key.to_vec())));
                assert!(all.is_err() || wanted.eq(touched));
            }
        }
    }
}
