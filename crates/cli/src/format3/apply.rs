//! What the commands of format 3 did to the keys. Replies are not built. A command returns only the bytes of the value
//! in its reply, because a transaction skipped steps past a limit on them.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftcache_core::shard::machine::decimal_sum;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Value, ValueKind};

use super::log_entry::{
    Ends, ExpireGuard, Guard, KeyOp, OldBatch, OldCommand, OldFill, OldRequestId, Watched,
};
use super::shard_state::{
    LARGE_BYTES, NEVER, OldEntry, REFILL_BYTES, Role, ShardState, logical_bytes,
};

const KEY_BYTES_MAX: usize = 4 * 1024;
const VALUE_BYTES_MAX: usize = 1024 * 1024;
const TRANSACTION_REPLY_BYTES_MAX: usize = 2 * 1024 * 1024;
const TRANSACTION_WORK_BYTES_MAX: usize = 64 * 1024 * 1024;
const AGE_STEP_MS_MAX: u64 = 1_000;
/// Expired entries that each log entry reaps, beside two for each write.
const REAP_STEP: usize = 32;
/// Expired entries that are reaped before a lock is refused.
const LOCKS_REAPED: usize = 1024;

enum Refused {
    /// A retry gets the same refusal.
    Finally,
    /// The request id is not remembered, so a retry is applied.
    ForNow,
}

/// The bytes of the value in the reply.
type Shown = Result<usize, Refused>;

fn require(condition: bool) -> Result<(), Refused> {
    if condition { Ok(()) } else { Err(Refused::Finally) }
}

fn holds(guard: Guard, found: Option<&OldEntry>) -> bool {
    match guard {
        Guard::Always => true,
        Guard::IfAbsent => found.is_none(),
        Guard::IfPresent => found.is_some(),
        Guard::IfVersion(version) => found.is_some_and(|entry| entry.version == version),
    }
}

fn value_len(found: Option<&OldEntry>) -> usize {
    found.map_or(0, |entry| entry.value.data.len())
}

impl ShardState {
    pub(super) fn apply(&mut self, index: u64, batch: &OldBatch) {
        self.age_ms += batch.stamp_ms.saturating_sub(self.log_time_ms).min(AGE_STEP_MS_MAX);
        self.log_time_ms = self.log_time_ms.max(batch.stamp_ms);
        let positions: usize = batch.writes.iter().map(|(_, command)| command.positions()).sum();
        self.reap(REAP_STEP + 2 * positions);
        batch.touches.iter().for_each(|hash| self.touch(*hash));
        let mut version = self.first_version(index);
        for (id, command) in &batch.writes {
            self.write(id.as_ref(), command, version);
            version += command.positions() as u64;
        }
        self.requests.iter_mut().for_each(|memory| memory.trim(self.age_ms));
    }

    fn write(&mut self, id: Option<&OldRequestId>, command: &OldCommand, version: u64) {
        let mut slots: Vec<_> = command.keys().into_iter().map(|key| slot_of(key)).collect();
        slots.sort_unstable();
        slots.dedup();
        let is_owned = slots.iter().all(|slot| self.owned.contains(*slot));
        let slots: Vec<u16> = slots.into_iter().map(|slot| slot.0).collect();
        let is_new = id.is_none_or(|id| {
            self.requests[usize::from(id.of_caller)].is_new(id, &slots, self.age_ms)
        });
        if !is_new || !is_owned {
            return;
        }
        let is_final = !matches!(self.execute(command, version), Err(Refused::ForNow));
        if let Some(id) = id.filter(|_| is_final) {
            self.requests[usize::from(id.of_caller)].remember(id, slots, self.age_ms);
        }
    }

    fn execute(&mut self, command: &OldCommand, version: u64) -> Shown {
        match command {
            OldCommand::Key(key, op) => return self.execute_op(key, op, version),
            OldCommand::Transaction { watches, steps } => self.transact(watches, steps, version)?,
            OldCommand::Tick => {}
            OldCommand::SetLimit(bytes_max) => {
                self.bytes_max = *bytes_max;
                while self.keys.bytes > self.bytes_max && self.evict_one() {}
            }
            OldCommand::Flush => self.flush(version),
        }
        Ok(0)
    }

    fn execute_op(&mut self, key: &Bytes, op: &KeyOp, version: u64) -> Shown {
        let shown_if = |returns: &bool, shown| if *returns { shown } else { 0 };
        match op {
            KeyOp::Set { value, ends, guard, returns } => {
                self.check_size(key, value.data.len())?;
                let found = self.find_value(key)?;
                if holds(*guard, found.as_ref()) {
                    let kept_ms = found.as_ref().map_or(NEVER, |entry| entry.deadline_ms);
                    let (value, deadline_ms) = (value.clone(), self.deadline(*ends, kept_ms));
                    self.store(key, OldEntry { value, deadline_ms, version, role: Role::Plain });
                }
                Ok(shown_if(returns, value_len(found.as_ref())))
            }
            KeyOp::Delete { guard, returns } => {
                let found = self.find_value(key)?;
                if holds(*guard, found.as_ref()) {
                    self.delete(key, version);
                }
                Ok(shown_if(returns, value_len(found.as_ref())))
            }
            KeyOp::Expire { ends, guard, returns } => {
                Ok(shown_if(returns, self.expire(key, *ends, *guard, version)?))
            }
            KeyOp::Increment(delta) => self
                .count(key, version, |old| add(old, *delta).map(|sum| sum.to_string()))
                .map(|_| 0),
            KeyOp::IncrementFloat(delta) => {
                self.count(key, version, |old| decimal_sum(old, delta).ok())
            }
            KeyOp::Append(value) => self.splice(key, None, value, version),
            KeyOp::SetRange { offset, value } => self.splice(key, Some(*offset), value, version),
            KeyOp::Copy { to, guard, renames } => self.copy(key, to, *guard, *renames, version),
            KeyOp::Lock { owner, ttl_ms, locks_max } => {
                self.lock(key, owner, *ttl_ms, *locks_max, version)
            }
            KeyOp::Renew { owner, token, ttl_ms } => self.renew(key, owner, *token, *ttl_ms),
            KeyOp::Unlock { owner, token } => self.renew(key, owner, *token, 0),
            KeyOp::Fill(fill) => self.fill(key, fill, version),
            KeyOp::Read { start, end } => {
                let found = self.peek_alive(key).filter(|entry| !entry.is_lock());
                Ok(range_len(value_len(found), *start, *end))
            }
            KeyOp::Inspect => Ok(0),
        }
    }

    /// Commands on values refuse a lock.
    fn find_value(&mut self, key: &[u8]) -> Result<Option<OldEntry>, Refused> {
        let found = self.find_alive(key);
        require(!found.as_ref().is_some_and(OldEntry::is_lock))?;
        Ok(found)
    }

    fn check_size(&self, key: &[u8], value_len: usize) -> Result<(), Refused> {
        require(value_len <= VALUE_BYTES_MAX)?;
        let limit = self.bytes_max;
        let value_len_max = (limit / 64).min(VALUE_BYTES_MAX as u64) as usize;
        let beside_locks = (limit - limit / 100).saturating_sub(self.keys.lock_bytes);
        let bytes_max =
            logical_bytes(KEY_BYTES_MAX + value_len_max).min(limit / 2).min(beside_locks);
        require(logical_bytes(key.len() + value_len) <= bytes_max)
    }

    fn deadline(&self, ends: Ends, kept_ms: u64) -> u64 {
        match ends {
            Ends::Never => NEVER,
            Ends::AfterMs(ttl_ms) => self.log_time_ms.saturating_add(ttl_ms),
            Ends::AtMs(deadline_ms) => deadline_ms,
            Ends::Keep => kept_ms,
        }
    }

    /// A deadline in the past deletes the key.
    fn store(&mut self, key: &[u8], entry: OldEntry) {
        if entry.deadline_ms <= self.log_time_ms {
            self.delete(key, entry.version);
        } else {
            self.put(key, entry);
        }
    }

    fn expire(&mut self, key: &Bytes, ends: Ends, guard: ExpireGuard, version: u64) -> Shown {
        let entry = self.find_value(key)?.ok_or(Refused::Finally)?;
        let (kept_ms, shown) = (entry.deadline_ms, entry.value.data.len());
        let deadline_ms = self.deadline(ends, kept_ms);
        require(match guard {
            ExpireGuard::Always => true,
            ExpireGuard::IfNone => kept_ms == NEVER,
            ExpireGuard::IfSome => kept_ms != NEVER,
            ExpireGuard::IfLater => deadline_ms > kept_ms,
            ExpireGuard::IfEarlier => deadline_ms < kept_ms,
            ExpireGuard::IfSomeAndEarlier => kept_ms != NEVER && deadline_ms < kept_ms,
        })?;
        if ends == Ends::Keep || (ends == Ends::Never && kept_ms == NEVER) {
            self.promote(key);
        } else {
            self.store(key, OldEntry { deadline_ms, version, ..entry });
        }
        Ok(shown)
    }

    /// Replaces a number by `sum` of it. An absent key counts from 0 and becomes text.
    fn count(&mut self, key: &[u8], version: u64, sum: impl Fn(&[u8]) -> Option<String>) -> Shown {
        let zero = Value { data: Bytes::from_static(b"0"), kind: ValueKind::Text };
        let (old, deadline_ms) =
            self.find_value(key)?.map_or((zero, NEVER), |entry| (entry.value, entry.deadline_ms));
        let text = sum(&old.data).ok_or(Refused::Finally)?;
        let shown = text.len();
        self.check_size(key, shown)?;
        let value = Value { data: text.into(), kind: old.kind };
        self.put(key, OldEntry { value, deadline_ms, version, role: Role::Plain });
        Ok(shown)
    }

    /// `SETRANGE` at an offset, `APPEND` without.
    fn splice(&mut self, key: &[u8], offset: Option<usize>, new: &Value, version: u64) -> Shown {
        let empty = Value { data: Bytes::new(), kind: new.kind };
        let (old, deadline_ms) =
            self.find_value(key)?.map_or((empty, NEVER), |entry| (entry.value, entry.deadline_ms));
        require(offset.is_none() || !new.data.is_empty())?;
        let start = offset.unwrap_or(old.data.len());
        let end = start.saturating_add(new.data.len());
        self.check_size(key, end.max(old.data.len()))?;
        let mut data = old.data.to_vec();
        data.resize(end.max(data.len()), 0);
        data[start..end].copy_from_slice(&new.data);
        let is_text = (old.kind, new.kind) == (ValueKind::Text, ValueKind::Text)
            && (offset.is_none() || std::str::from_utf8(&data).is_ok());
        let kind = if is_text { ValueKind::Text } else { ValueKind::Bytes };
        let value = Value { data: data.into(), kind };
        self.put(key, OldEntry { value, deadline_ms, version, role: Role::Plain });
        Ok(0)
    }

    fn copy(&mut self, key: &[u8], to: &[u8], guard: Guard, renames: bool, version: u64) -> Shown {
        let entry = self.find_alive(key).ok_or(Refused::Finally)?;
        let target = self.find_value(to)?;
        require(!entry.is_lock() && holds(guard, target.as_ref()) && key != to)?;
        self.check_size(to, entry.value.data.len())?;
        if renames {
            self.delete(key, version);
        }
        self.put(to, OldEntry { version, role: Role::Plain, ..entry });
        Ok(0)
    }

    fn lock(&mut self, key: &[u8], owner: &Bytes, ttl_ms: u64, max: u64, version: u64) -> Shown {
        if let Some(entry) = self.find_alive(key) {
            return self.renew(key, owner, entry.version, ttl_ms);
        }
        require(ttl_ms > 0)?;
        let bytes = logical_bytes(key.len() + owner.len());
        let is_full = |state: &ShardState| {
            state.keys.locks >= max || state.keys.lock_bytes + bytes > state.bytes_max / 4
        };
        if is_full(self) {
            self.reap(LOCKS_REAPED);
        }
        if is_full(self) {
            return Err(Refused::ForNow);
        }
        self.check_size(key, owner.len())?;
        let value = Value { data: owner.clone(), kind: ValueKind::Bytes };
        let deadline_ms = self.log_time_ms.saturating_add(ttl_ms);
        self.put(key, OldEntry { value, deadline_ms, version, role: Role::Lock });
        Ok(0)
    }

    /// No time to live releases the lock.
    fn renew(&mut self, key: &[u8], owner: &Bytes, token: u64, ttl_ms: u64) -> Shown {
        let entry = self.find_alive(key).ok_or(Refused::Finally)?;
        require(entry.is_lock() && entry.version == token && entry.value.data == *owner)?;
        self.store(key, OldEntry { deadline_ms: self.log_time_ms.saturating_add(ttl_ms), ..entry });
        Ok(0)
    }

    fn fill(&mut self, key: &[u8], fill: &OldFill, version: u64) -> Shown {
        self.check_size(key, fill.value.data.len() + REFILL_BYTES)?;
        let written = self.find_value(key)?.map_or(0, |entry| entry.version);
        require(fill.since.is_some_and(|since| written.max(self.last_removal(key)) <= since))?;
        let deadline_ms = self.deadline(fill.ends, NEVER);
        let soft_ms = fill.soft_ms.map_or(NEVER, |ms| self.log_time_ms.saturating_add(ms));
        let cost_ms = u32::try_from(fill.cost_ms).unwrap_or(u32::MAX);
        let role = Role::Filled { soft_ms: soft_ms.min(deadline_ms), cost_ms };
        self.store(key, OldEntry { value: fill.value.clone(), deadline_ms, version, role });
        Ok(0)
    }

    fn transact(
        &mut self,
        watches: &[(Bytes, Watched)],
        steps: &[(Bytes, KeyOp)],
        version: u64,
    ) -> Result<(), Refused> {
        for (key, watched) in watches {
            let current = self.find_alive(key).map(|entry| entry.version);
            require(match *watched {
                Watched::Absent => current.is_none(),
                Watched::Version(version) => current == Some(version),
                Watched::AbsentSince(since) => current.is_none() && self.last_removal(key) <= since,
            })?;
        }
        let mut work = TransactionWork { state: self, bytes: 0, lengths: BTreeMap::new() };
        steps.iter().for_each(|(key, op)| work.add(key, op));
        require(steps.len() <= 1 || work.bytes <= TRANSACTION_WORK_BYTES_MAX)?;
        let mut reply_bytes = 0;
        for ((key, op), version) in steps.iter().zip(version..) {
            let expected = match op {
                KeyOp::Set { returns: true, .. }
                | KeyOp::Delete { returns: true, .. }
                | KeyOp::Expire { returns: true, .. }
                | KeyOp::Read { .. } => value_len(self.keys.get(key)),
                _ => 0,
            };
            if expected == 0 || reply_bytes + expected <= TRANSACTION_REPLY_BYTES_MAX {
                // A refused step shows no value, and the later steps still run.
                reply_bytes += self.execute_op(key, op, version).unwrap_or(0);
            }
        }
        Ok(())
    }
}

/// The sum, if `text` is an integer in the only form that Redis accepts.
fn add(text: &[u8], delta: i64) -> Option<i64> {
    let old: i64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    old.checked_add(delta).filter(|_| old.to_string().as_bytes() == text)
}

/// The length of the reply to `GETRANGE`.
fn range_len(len: usize, start: i64, end: i64) -> usize {
    if start < 0 && end < 0 && start > end {
        return 0;
    }
    let len = len as i64;
    let from_end = |at: i64| if at < 0 { at.saturating_add(len).max(0) } else { at };
    usize::try_from(from_end(end).min(len - 1) + 1 - from_end(start)).unwrap_or(0)
}

/// The estimate of large values that a transaction touches, by which it was refused as a whole.
struct TransactionWork<'a> {
    state: &'a ShardState,
    bytes: usize,
    /// The lengths of values after the steps so far.
    lengths: BTreeMap<&'a Bytes, usize>,
}

impl<'a> TransactionWork<'a> {
    fn add(&mut self, key: &'a Bytes, op: &'a KeyOp) {
        let before = self.length(key);
        match op {
            KeyOp::Set { value, guard, .. } => self.replace(key, value.data.len(), *guard),
            KeyOp::Fill(fill) => self.replace(key, fill.value.data.len(), Guard::IfPresent),
            KeyOp::Delete { guard, .. } => self.replace(key, 0, *guard),
            KeyOp::Append(value) => self.grow(key, before + value.data.len()),
            KeyOp::SetRange { offset, value } => {
                let end = offset.saturating_add(value.data.len());
                self.grow(key, if end > VALUE_BYTES_MAX { before } else { before.max(end) });
            }
            KeyOp::Increment(_) | KeyOp::IncrementFloat(_) | KeyOp::Expire { .. } => {
                self.touch(before);
            }
            KeyOp::Copy { to, guard, renames } => {
                self.touch(before);
                self.replace(to, before, *guard);
                if *renames {
                    self.replace(key, 0, *guard);
                }
            }
            KeyOp::Lock { .. }
            | KeyOp::Renew { .. }
            | KeyOp::Unlock { .. }
            | KeyOp::Read { .. }
            | KeyOp::Inspect => {}
        }
    }

    fn length(&self, key: &Bytes) -> usize {
        let stored = || value_len(self.state.peek_alive(key).filter(|_| self.state.keys.large > 0));
        self.lengths.get(key).copied().unwrap_or_else(stored)
    }

    fn touch(&mut self, length: usize) {
        if length > LARGE_BYTES {
            self.bytes = self.bytes.saturating_add(length);
        }
    }

    fn grow(&mut self, key: &'a Bytes, length: usize) {
        self.touch(length);
        if length <= VALUE_BYTES_MAX {
            self.lengths.insert(key, length);
        }
    }

    fn replace(&mut self, key: &'a Bytes, length: usize, guard: Guard) {
        let before = self.length(key);
        self.touch(before);
        let length = if guard == Guard::Always { length } else { length.max(before) };
        let matters = before.max(length) > LARGE_BYTES || self.lengths.contains_key(key);
        if length <= VALUE_BYTES_MAX && matters {
            self.lengths.insert(key, length);
        }
    }
}
