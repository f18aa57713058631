//! What each command does to the model.

use super::{Model, ModelEntry};
use crate::shard::keyspace::{NEVER, logical_bytes};
use crate::shard::machine::{decimal_sum, entry_bytes_max};
use crate::types::slot::slot_of;
use crate::types::{
    Answer, Append, Command, Condition, CopyKey, Deadline, Delete, Expire, ExpireCondition, Expiry,
    Found, GetRange, Keep, Level, Meta, Query, RaiseVersions, Refusal, Reply, RoutingEpoch, Set,
    SetLimit, SetRange, Transaction, TransactionStep, Value, ValueKind, Version,
};

/// Whether the size of the value that the step stores depends on stored data.
fn is_edit(step: &TransactionStep) -> bool {
    matches!(
        step.write(),
        Some(Command::Append(_) | Command::SetRange(_) | Command::Copy(_) | Command::Rename(_))
    )
}

/// The key that the step would store, whether or not it succeeds.
fn stored_key(step: &TransactionStep) -> Option<&[u8]> {
    match step.write()? {
        Command::Copy(copy) | Command::Rename(copy) => Some(&copy.to),
        Command::Delete(_)
        | Command::GetDelete(_)
        | Command::Expire(_)
        | Command::GetExpire(_)
        | Command::Renew(_)
        | Command::Unlock(_) => None,
        other => other.key().map(|key| &key[..]),
    }
}

impl Model {
    pub(super) fn execute(&mut self, command: &Command, version: u64) -> Reply {
        if command.keys().any(|key| !self.owned.contains(slot_of(key))) {
            return Reply::Refused(Refusal::NotOwner { epoch: RoutingEpoch(0) });
        }
        if self.meets_a_lock(command) {
            return Reply::Refused(Refusal::WrongKind);
        }
        match command {
            Command::Set(set) => self.set(set, version, false),
            Command::GetSet(set) => self.set(set, version, true),
            Command::Delete(delete) => self.delete(delete, version, false),
            Command::GetDelete(delete) => self.delete(delete, version, true),
            Command::Expire(expire) => self.expire(expire, version, false),
            Command::GetExpire(expire) => self.expire(expire, version, true),
            Command::Increment(increment) => {
                let old = self.value_or(&increment.key, "0");
                let text = String::from_utf8_lossy(&old.data).into_owned();
                let sum = match text.parse::<i64>() {
                    Ok(n) if n.to_string() == text => n.checked_add(increment.delta),
                    _ => return Reply::Refused(Refusal::NotInteger),
                };
                let Some(value) = sum else { return Reply::Refused(Refusal::Overflow) };
                let data = value.to_string().into();
                let value_of = Value { data, kind: old.kind };
                let version = Version(version);
                self.rewrite(&increment.key, value_of, version, increment.new_ttl_ms)
                    .unwrap_or(Reply::Integer { version, value })
            }
            Command::IncrementFloat(increment) => {
                let old = self.value_or(&increment.key, "0");
                // Its sums have tests of their own.
                let text = match decimal_sum(&old.data, &increment.delta) {
                    Ok(text) => text,
                    Err(refusal) => return Reply::Refused(refusal),
                };
                let value = Value { data: text.clone().into(), kind: old.kind };
                let version = Version(version);
                self.rewrite(&increment.key, value, version, increment.new_ttl_ms)
                    .unwrap_or(Reply::Float { version, text: text.into() })
            }
            Command::Append(Append { key, value, new_ttl_ms }) => {
                let old = self.value_or(key, "").data;
                self.splice(key, old.len(), value, version, *new_ttl_ms)
            }
            Command::SetRange(SetRange { key, offset, value, new_ttl_ms }) => {
                self.reap(key);
                if value.data.is_empty() {
                    return self.entries.get(&key[..]).map_or(Reply::NotFound, |e| Reply::Length {
                        version: Version(e.version),
                        value_bytes: e.value.data.len() as u64,
                    });
                }
                self.splice(key, *offset as usize, value, version, *new_ttl_ms)
            }
            Command::Copy(copy) => self.copy(copy, version, false),
            Command::Rename(copy) => self.copy(copy, version, true),
            Command::Transaction(transaction) => self.transaction(transaction, version),
            Command::Tick => {
                self.reap_due(1024);
                Reply::Done
            }
            Command::SetLimit(limit) => self.set_limit(limit),
            Command::RestorePiece(_) | Command::SetLevel(_) | Command::SetEviction(_) => {
                unreachable!("the random logs have none")
            }
            Command::RaiseVersions(raise) => self.raise_versions(raise),
            Command::Flush(flush) => self.flush(flush, version),
            other => self.of_locks(other, version),
        }
    }

    fn raise_versions(&mut self, raise: &RaiseVersions) -> Reply {
        self.version = self.version.max(raise.above.0);
        Reply::Done
    }

    fn set_limit(&mut self, limit: &SetLimit) -> Reply {
        self.bytes_max = limit.bytes_max;
        while self.bytes() > self.bytes_max && self.evict_one(None) {}
        Reply::Done
    }

    fn transaction(&mut self, transaction: &Transaction, version: u64) -> Reply {
        let mut keys: Vec<_> = transaction.watches.iter().map(|watch| &watch.key).collect();
        keys.extend(transaction.steps.iter().filter_map(TransactionStep::key));
        keys.extend(transaction.steps.iter().flat_map(TransactionStep::other_keys));
        if keys.into_iter().any(|key| !self.owned.contains(slot_of(key))) {
            return Reply::Refused(Refusal::NotOwner { epoch: RoutingEpoch(0) });
        }
        for (watch, at) in transaction.watches.iter().zip(0..) {
            let fails = self.fails(&watch.key, &watch.condition);
            let entry = self.entries.get(&watch.key[..]);
            let of_any = matches!(watch.condition, Condition::IfAbsent | Condition::IfVersion(_));
            if !of_any && entry.is_some_and(|e| e.lock) {
                return Reply::Refused(Refusal::WrongKind);
            }
            if fails || self.changed_since_watch(watch) {
                let current = entry.map(|e| Version(e.version));
                return Reply::Aborted { watch: at, current };
            }
        }
        let too_large = |step: &TransactionStep| match step {
            TransactionStep::Write(Command::Set(set) | Command::GetSet(set)) => {
                self.too_large(&set.key, set.value.data.len())
            }
            _ => None,
        };
        if let Some(refused) = transaction.steps.iter().find_map(too_large) {
            return refused;
        }
        self.run_steps(&transaction.steps, version)
    }

    fn run_steps(&mut self, steps: &[TransactionStep], version: u64) -> Reply {
        let checks_edits = self.level.has_atomic_size_refusals() && steps.iter().any(is_edit);
        let spares = self.level.has_eviction_after_transactions();
        let before = self.clone();
        self.evicts_later = spares || (checks_edits && steps.len() > 1);
        let mut replies = Vec::new();
        for (step, version) in steps.iter().zip(version..) {
            let reply = match step {
                TransactionStep::Write(command) => self.execute(command, version),
                TransactionStep::Read(query) => Reply::Read(Box::new(self.read(query))),
            };
            if checks_edits
                && is_edit(step)
                && matches!(reply, Reply::Refused(Refusal::TooLarge { .. }))
            {
                *self = before;
                return reply;
            }
            replies.push(reply);
        }
        if std::mem::take(&mut self.evicts_later) {
            let fits = |key: &&[u8]| {
                self.alive(key).is_some_and(|e| e.bytes(key) + self.lock_bytes() <= self.bytes_max)
            };
            let spared = steps.iter().rev().find_map(stored_key).filter(|key| spares && fits(key));
            self.evict_to_fit(0, spared);
        }
        Reply::Transaction(replies)
    }

    /// What a read of a key finds at this log time.
    pub fn read(&self, query: &Query) -> Answer {
        if query.key().is_some_and(|key| !self.owned.contains(slot_of(key))) {
            return Answer::NotOwner(RoutingEpoch(0));
        }
        let entry = query.key().and_then(|key| self.alive(key));
        let shown = matches!(query, Query::Get(_) | Query::GetRange(_));
        if shown && entry.is_some_and(|e| e.lock) {
            return Answer::WrongKind;
        }
        let ends = |e: &ModelEntry| (e.deadline_ms != NEVER).then_some(e.deadline_ms);
        match query {
            Query::Get(_) => Answer::Value(entry.map(|e| self.found(e))),
            Query::GetRange(GetRange { start, end, .. }) => Answer::Value(entry.map(|e| {
                let mut found = self.found(e);
                let len = found.value.data.len() as i64;
                let at = |i: i64| if i < 0 { (i + len).max(0) } else { i };
                let kept = (at(*start)..=at(*end)).filter(|i| *i < len);
                let both_negative = *start < 0 && *end < 0 && start > end;
                let data: Vec<u8> = kept.map(|i| found.value.data[i as usize]).collect();
                found.value.data = if both_negative { Vec::new().into() } else { data.into() };
                found
            })),
            Query::IdleTime(_) | Query::MarkUsed(_) => unreachable!("the model has no idle times"),
            Query::Inspect(_) | Query::Length(_) => Answer::Meta(entry.map(|e| Meta {
                version: Version(e.version),
                value_bytes: e.value.data.len() as u64,
                kind: e.value.kind,
                ttl_ms: ends(e).map(|at| at - self.log_time_ms),
                deadline: Deadline::new(e.deadline_ms, self.wall_offset_ms),
                frequency: None,
                saved_bytes: 0,
                collection: None,
            })),
            Query::Call(_) => unreachable!("the oracle of calls is Redis"),
            Query::ListLocks(_) => unreachable!("no transaction lists locks"),
            Query::LastChange(_) => unreachable!("the model has no log indexes"),
            Query::Scan(_) | Query::Size(_) => {
                let alive = self.entries.values().filter(|e| e.deadline_ms > self.log_time_ms);
                Answer::Size(alive.count() as u64)
            }
        }
    }

    pub(super) fn found(&self, entry: &ModelEntry) -> Found {
        let ends = entry.deadline_ms != NEVER;
        Found {
            value: entry.value.clone(),
            version: Version(entry.version),
            ttl_ms: ends.then(|| entry.deadline_ms - self.log_time_ms),
        }
    }

    fn largest_entry(&self) -> u64 {
        if self.level.has_large_keys() {
            return self.bytes_max / 2;
        }
        entry_bytes_max(self.first_bytes_max).min(self.bytes_max / 2)
    }

    pub(super) fn too_large(&self, key: &[u8], value_len: usize) -> Option<Reply> {
        let beside_locks = self.bytes_max - self.bytes_max / 100;
        let bytes_max = self.largest_entry().min(beside_locks.saturating_sub(self.lock_bytes()));
        let bytes = logical_bytes(key.len() + value_len);
        (bytes > bytes_max).then_some(Reply::Refused(Refusal::TooLarge { bytes, bytes_max }))
    }

    /// What has expired goes when it is looked at.
    pub(super) fn reap(&mut self, key: &[u8]) {
        if self.alive(key).is_none() && self.entries.contains_key(key) {
            self.forget(key);
        }
    }

    fn value_or(&mut self, key: &[u8], absent: &'static str) -> Value {
        self.reap(key);
        let absent = || Value { data: absent.into(), kind: ValueKind::Text };
        self.entries.get(key).map_or_else(absent, |e| e.value.clone())
    }

    /// Another value under the deadline the key has; the refusal if it is too large.
    fn rewrite(
        &mut self,
        key: &[u8],
        value: Value,
        version: Version,
        new_ttl_ms: Option<u64>,
    ) -> Option<Reply> {
        let refusal = self.too_large(key, value.data.len());
        if refusal.is_none() {
            let made = new_ttl_ms.map_or(NEVER, |ttl_ms| self.log_time_ms + ttl_ms);
            let deadline_ms = self.entries.get(key).map_or(made, |e| e.deadline_ms);
            let version = version.0;
            let kept = self.level >= Level::SIX;
            let plain =
                ModelEntry { value, deadline_ms, version, lock: false, filled: false, kept };
            self.put(key, plain);
        }
        refusal
    }

    /// Puts bytes at an offset, which may be the end.
    fn splice(
        &mut self,
        key: &[u8],
        offset: usize,
        value: &Value,
        version: u64,
        new_ttl_ms: Option<u64>,
    ) -> Reply {
        self.reap(key);
        let present = self.entries.get(key).map(|e| e.value.clone());
        let old_kind = present.as_ref().map_or(value.kind, |old| old.kind);
        let mut data = present.map_or(Vec::new(), |old| old.data.to_vec());
        let end = offset + value.data.len();
        data.resize(data.len().max(end), 0);
        data[offset..end].copy_from_slice(&value.data);
        let both = old_kind == ValueKind::Text && value.kind == ValueKind::Text;
        let text = both && std::str::from_utf8(&data).is_ok();
        let kind = if text { ValueKind::Text } else { ValueKind::Bytes };
        let value_bytes = data.len() as u64;
        let (version, value) = (Version(version), Value { data: data.into(), kind });
        self.rewrite(key, value, version, new_ttl_ms)
            .unwrap_or(Reply::Length { version, value_bytes })
    }

    /// Whether the condition fails.
    fn fails(&mut self, key: &[u8], condition: &Condition) -> bool {
        self.reap(key);
        let entry = self.entries.get(key);
        let (current, data) = (entry.map(|e| Version(e.version)), entry.map(|e| &e.value.data));
        !match condition {
            Condition::Always => true,
            Condition::IfAbsent => current.is_none(),
            Condition::IfPresent => current.is_some(),
            Condition::IfVersion(version) => current == Some(*version),
            Condition::IfValue(value) => data == Some(value),
            Condition::IfNotValue(value) => data != Some(value),
            Condition::IfDigest(_) | Condition::IfNotDigest(_) | Condition::WithPrevious => {
                unreachable!("the random logs have none")
            }
        }
    }

    pub(super) fn deadline(&self, expiry: Expiry, kept: u64) -> Result<u64, Reply> {
        Ok(match expiry {
            Expiry::Never => NEVER,
            Expiry::AfterMs(ms) => self.log_time_ms + ms,
            Expiry::AtMs(ms) => match self.wall_offset_ms {
                Some(wall_offset_ms) => (ms as i64 - wall_offset_ms).max(0) as u64,
                None => return Err(Reply::Refused(Refusal::NoWallTime)),
            },
            Expiry::Keep | Expiry::KeepOrAfterMs(_) => kept,
        })
    }

    fn set(&mut self, set: &Set, version: u64, get: bool) -> Reply {
        if let Some(reply) = self.too_large(&set.key, set.value.data.len()) {
            return reply;
        }
        let fails = self.fails(&set.key, &set.condition);
        let old = self.entries.get(&set.key[..]).map(|e| Box::new(self.found(e)));
        if fails {
            let current = old.as_ref().map(|old| old.version);
            return match get {
                true => Reply::NotSwapped { current: old },
                false => Reply::ConditionFailed { current },
            };
        }
        let made = match set.expiry {
            Expiry::KeepOrAfterMs(ttl_ms) => self.log_time_ms + ttl_ms,
            _ => NEVER,
        };
        let kept = self.entries.get(&set.key[..]).map_or(made, |e| e.deadline_ms);
        let deadline_ms = match self.deadline(set.expiry, kept) {
            Ok(deadline_ms) => deadline_ms,
            Err(refused) => return refused,
        };
        if deadline_ms > self.log_time_ms {
            let value = set.value.clone();
            let was_kept = self.entries.get(&set.key[..]).is_some_and(|e| e.kept);
            let kept = self.level >= Level::SIX
                && match set.keep {
                    Keep::ByWrite => {
                        value.data.len() <= 256 && (set.condition != Condition::Always || was_kept)
                    }
                    marked => marked == Keep::Always,
                };
            let entry =
                ModelEntry { value, deadline_ms, version, lock: false, filled: false, kept };
            self.put(&set.key, entry);
        } else {
            self.forget(&set.key);
            self.note(&set.key, version);
        }
        let version = Version(version);
        match get {
            true => Reply::Swapped { version, old },
            false => Reply::Set { version, created: old.is_none() },
        }
    }

    pub(super) fn put(&mut self, key: &[u8], entry: ModelEntry) {
        // What is overwritten is not removed.
        self.entries.remove(key);
        self.order.retain(|other| other != key);
        self.evict_to_fit(entry.bytes(key), None);
        self.entries.insert(key.to_vec(), entry);
        self.order.push(key.to_vec());
    }

    fn delete(&mut self, delete: &Delete, version: u64, get: bool) -> Reply {
        let fails = self.fails(&delete.key, &delete.condition);
        let old = self.entries.get(&delete.key[..]).map(|e| Box::new(self.found(e)));
        if fails {
            let current = old.as_ref().map(|old| old.version);
            return match get {
                true => Reply::NotSwapped { current: old },
                false => Reply::ConditionFailed { current },
            };
        }
        self.note(&delete.key, version);
        let Some(old) = old else { return Reply::NotFound };
        self.forget(&delete.key);
        if get { Reply::DeletedWithValue(old) } else { Reply::Deleted { version: old.version } }
    }

    fn copy(&mut self, copy: &CopyKey, version: u64, rename: bool) -> Reply {
        self.reap(&copy.key);
        let Some(from) = self.entries.get(&copy.key[..]).cloned() else { return Reply::NotFound };
        if self.fails(&copy.to, &copy.condition) {
            let current = self.entries.get(&copy.to[..]).map(|e| Version(e.version));
            return Reply::ConditionFailed { current };
        }
        if copy.key == copy.to {
            return Reply::Set { version: Version(from.version), created: false };
        }
        if let Some(refusal) = self.too_large(&copy.to, from.value.data.len()) {
            return refusal;
        }
        if rename {
            self.forget(&copy.key);
            self.note(&copy.key, version);
        }
        let created = !self.entries.contains_key(&copy.to[..]);
        self.put(&copy.to, ModelEntry { version, filled: false, ..from });
        Reply::Set { version: Version(version), created }
    }

    fn expire(&mut self, expire: &Expire, version: u64, get: bool) -> Reply {
        self.reap(&expire.key);
        let Some(entry) = self.entries.get(&expire.key[..]).cloned() else {
            return Reply::NotFound;
        };
        let kept = entry.deadline_ms;
        let new = match self.deadline(expire.expiry, kept) {
            Ok(new) => new,
            Err(refused) => return refused,
        };
        let allowed = match expire.condition {
            ExpireCondition::Always => true,
            ExpireCondition::IfNone => kept == NEVER,
            ExpireCondition::IfSome => kept != NEVER,
            ExpireCondition::IfLater => new > kept,
            ExpireCondition::IfEarlier => new < kept,
            ExpireCondition::IfSomeAndEarlier => kept != NEVER && new < kept,
        };
        if !allowed {
            return Reply::ConditionFailed { current: Some(Version(entry.version)) };
        }
        if new <= self.log_time_ms {
            let old = self.found(&entry);
            self.forget(&expire.key);
            self.note(&expire.key, version);
            return match get {
                true => Reply::DeletedWithValue(Box::new(old)),
                false => Reply::Deleted { version: old.version },
            };
        }
        let persists = expire.expiry == Expiry::Never && kept == NEVER;
        let kept_end = matches!(expire.expiry, Expiry::Keep | Expiry::KeepOrAfterMs(_));
        let same = kept_end || persists;
        let version = if same { entry.version } else { version };
        let entry = ModelEntry { deadline_ms: new, version, ..entry };
        let (now, deadline) = (self.found(&entry), Deadline::new(new, self.wall_offset_ms));
        self.entries.insert(expire.key.to_vec(), entry);
        self.promote(&expire.key);
        match get {
            true => Reply::ExpiresWithValue(Box::new(now)),
            false => Reply::Expires { version: Version(version), deadline },
        }
    }
}
