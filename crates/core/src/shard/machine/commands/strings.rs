//! String commands: set, append and set a range.

use crate::redis::cause::Cause;
use crate::shard::keyspace::{EntryId, EntryParts, NEVER, ValueBytes};
use crate::shard::machine::budgets::work::ApplyWork;
use crate::shard::machine::{Machine, condition_holds, is_wrong_kind_for};
use crate::types::{Append, Expiry, Refusal, Reply, Set, SetRange, ValueKind, Version};

impl Machine {
    pub(super) fn set(&mut self, set: &Set, version: u64) -> Reply {
        match self.not_owned(&set.key) {
            Some(refusal) => Reply::Refused(refusal),
            None => self.set_owned(set, version),
        }
    }

    /// Applies a `Set` to a key whose slot is known to be owned.
    #[inline]
    pub(in crate::shard::machine) fn set_owned(&mut self, set: &Set, version: u64) -> Reply {
        match self.too_large(&set.key, set.value.plain_len()) {
            Some(refusal) => Reply::Refused(refusal),
            None => self.set_checked(set, version),
        }
    }

    /// Applies a `Set` whose slot is known to be owned, and whose value is known not to be too large.
    pub(super) fn set_checked(&mut self, set: &Set, version: u64) -> Reply {
        let hash = self.keyspace.hash_of(&set.key);
        let found = self.find_alive_hashed(hash, &set.key);
        let current = found.map(|id| self.keyspace.get(id));
        if current.is_some_and(|entry| is_wrong_kind_for(&entry, &set.condition)) {
            return Reply::Refused(Refusal::WrongKind);
        }
        if !condition_holds(&set.condition, current) {
            return Reply::ConditionFailed { current: current.map(|e| Version(e.version)) };
        }
        match self.put_set(set, hash, found, version) {
            Ok(()) => Reply::Set { version: Version(version), created: found.is_none() },
            Err(refusal) => Reply::Refused(refusal),
        }
    }

    /// A large old value is a handle on its allocation, not a copy.
    pub(super) fn get_set(&mut self, set: &Set, version: u64) -> Reply {
        if let Some(refusal) = self.check_put(&set.key, set.value.plain_len()) {
            return Reply::Refused(refusal);
        }
        let hash = self.keyspace.hash_of(&set.key);
        let found = self.find_alive_hashed(hash, &set.key);
        if self.wrong_kind(found) {
            return Reply::Refused(Refusal::WrongKind);
        }
        let old = found.map(|id| Box::new(self.found(id)));
        if !condition_holds(&set.condition, found.map(|id| self.keyspace.get(id))) {
            return Reply::NotSwapped { current: old };
        }
        match self.put_set(set, hash, found, version) {
            Ok(()) => Reply::Swapped { version: Version(version), old },
            Err(refusal) => Reply::Refused(refusal),
        }
    }

    /// Changes nothing if it is refused.
    fn put_set(
        &mut self,
        set: &Set,
        hash: u32,
        found: Option<EntryId>,
        version: u64,
    ) -> Result<(), Refusal> {
        self.if_recording(|recorder| recorder.cause = Cause::of_set(set.expiry));
        let kept_ms = match (found, set.expiry) {
            (Some(id), Expiry::Keep | Expiry::KeepOrAfterMs(_)) => {
                self.keyspace.get(id).deadline_ms
            }
            (None, Expiry::KeepOrAfterMs(ttl_ms)) => self.deadline_after(Some(ttl_ms)),
            _ => NEVER,
        };
        let deadline_ms = self.deadline(set.expiry, kept_ms)?;
        if deadline_ms <= self.log_time_ms {
            // The deadline has passed already: the key is absent from now on, as in Redis.
            if let Some(id) = found {
                self.remove(id);
            }
            self.note_removal(&set.key, version);
            return Ok(());
        }
        let parts = EntryParts {
            key: &set.key,
            value: &set.value.data,
            kind: set.value.kind,
            deadline_ms,
            version,
            is_kept: self.keeps_set(set, found),
        };
        if self.needs_pages(parts.value.len()) && !parts.kind.is_compressed() {
            self.put_paged(found, parts, None);
        } else {
            self.put_hashed(found, hash, parts);
        }
        Ok(())
    }

    pub(super) fn work_of_set<'a>(&self, set: &'a Set, work: &mut ApplyWork<'a>) {
        work.has_compressed |= set.value.kind.is_compressed();
        work.touch_paged(set.value.data.len());
        self.add_put(&set.key, set.value.plain_len(), &set.condition, work);
    }

    pub(super) fn append(&mut self, append: &Append, version: u64) -> Reply {
        if let Some(refusal) = self.not_owned(&append.key) {
            return Reply::Refused(refusal);
        }
        let found = self.find_alive(&append.key);
        if self.wrong_kind(found) {
            return Reply::Refused(Refusal::WrongKind);
        }
        let old_len = found.map_or(0, |id| self.keyspace.get(id).value_len());
        let value_len = old_len + append.value.data.len();
        if let Some(refusal) = self.too_large(&append.key, value_len) {
            return Reply::Refused(refusal);
        }
        if self.edits_chunks(value_len) {
            let Append { key, value, new_ttl_ms } = append.clone();
            let range = SetRange { key, offset: old_len as u64, value, new_ttl_ms };
            return self.set_paged_range(found, &range, value_len, version);
        }
        let (old, old_kind, deadline_ms) = match found.map(|id| self.keyspace.get(id)) {
            None => (ValueBytes::EMPTY, append.value.kind, self.deadline_after(append.new_ttl_ms)),
            Some(entry) => (entry.value_bytes(), entry.kind.plain(), entry.deadline_ms),
        };
        let both_text = (old_kind, append.value.kind) == (ValueKind::Text, ValueKind::Text);
        let kind = if both_text { ValueKind::Text } else { ValueKind::Bytes };
        let parts = EntryParts {
            key: &append.key,
            value: &old,
            kind,
            deadline_ms,
            version,
            is_kept: self.keeps_edited(),
        };
        let entry = self.keyspace.make_joined(parts, &[&append.value.data]);
        self.put(found, &entry.view());
        Reply::Length { version: Version(version), value_bytes: value_len as u64 }
    }

    pub(super) fn work_of_append<'a>(&self, append: &'a Append, work: &mut ApplyWork<'a>) {
        let (before, added) = (self.length(&append.key, work), append.value.data.len());
        self.add_edit(&append.key, before..before + added, added, work);
    }

    /// Empty data changes nothing and creates no key, as in Redis.
    pub(super) fn set_range(&mut self, range: &SetRange, version: u64) -> Reply {
        if let Some(refusal) = self.not_owned(&range.key) {
            return Reply::Refused(refusal);
        }
        let found = self.find_alive(&range.key);
        if self.wrong_kind(found) {
            return Reply::Refused(Refusal::WrongKind);
        }
        let entry = found.map(|id| self.keyspace.get(id));
        let data = &range.value.data;
        if data.is_empty() {
            return entry.map_or(Reply::NotFound, |entry| Reply::Length {
                version: Version(entry.version),
                value_bytes: entry.value_len() as u64,
            });
        }
        let offset = usize::try_from(range.offset).unwrap_or(usize::MAX);
        let old_len = entry.map_or(0, |entry| entry.value_len());
        let value_len = offset.saturating_add(data.len()).max(old_len);
        if let Some(refusal) = self.too_large(&range.key, value_len) {
            return Reply::Refused(refusal);
        }
        if self.edits_chunks(value_len) {
            return self.set_paged_range(found, range, value_len, version);
        }
        let (old, old_kind, deadline_ms) = match entry {
            None => (ValueBytes::EMPTY, range.value.kind, self.deadline_after(range.new_ttl_ms)),
            Some(entry) => (entry.value_bytes(), entry.kind.plain(), entry.deadline_ms),
        };
        let before = &old[..offset.min(old.len())];
        let zeros = vec![0; offset - before.len()];
        let behind = old.get(offset + data.len()..).unwrap_or_default();
        let both_text = (old_kind, range.value.kind) == (ValueKind::Text, ValueKind::Text);
        let parts = EntryParts {
            key: &range.key,
            value: before,
            kind: ValueKind::Bytes,
            deadline_ms,
            version,
            is_kept: self.keeps_edited(),
        };
        let mut entry = self.keyspace.make_joined(parts, &[&zeros, data, behind]);
        // An end of the range may have cut a character in two.
        if both_text && std::str::from_utf8(&entry.view().value_bytes()).is_ok() {
            entry.kind = ValueKind::Text;
        }
        self.put(found, &entry.view());
        Reply::Length { version: Version(version), value_bytes: value_len as u64 }
    }

    pub(super) fn work_of_set_range<'a>(&self, range: &'a SetRange, work: &mut ApplyWork<'a>) {
        let end = usize::try_from(range.offset).unwrap_or(usize::MAX);
        let end = end.saturating_add(range.value.data.len());
        let before = self.length(&range.key, work);
        // A value that is too long is refused, and only the existing value is touched.
        let length = if self.may_have_length(&range.key, end) { before.max(end) } else { before };
        self.add_edit(&range.key, before..length, range.value.data.len(), work);
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::machine::commands::tests::*;
    use crate::types::*;

    #[test]
    fn get_set_answers_what_was_there() {
        let mut machine = machine();
        let swap = |value, expiry, condition| Command::GetSet(set("k", value, expiry, condition));
        let first = run(&mut machine, swap("a", Expiry::AfterMs(50), Condition::Always));
        assert_eq!(first, Reply::Swapped { version: version(&machine, "k"), old: None });
        let old = Some(Box::new(found("a", version(&machine, "k"), Some(50))));
        let kept = run(&mut machine, swap("b", Expiry::Never, Condition::IfAbsent));
        assert_eq!(kept, Reply::NotSwapped { current: old.clone() });
        let second = run(&mut machine, swap("b", Expiry::Keep, Condition::IfPresent));
        assert_eq!(second, Reply::Swapped { version: version(&machine, "k"), old });
        assert_eq!(get(&machine, "k"), Some(found("b", version(&machine, "k"), Some(50))));
        let absent = Command::GetSet(set("x", "a", Expiry::Never, Condition::IfPresent));
        assert_eq!(run(&mut machine, absent), Reply::NotSwapped { current: None });
    }

    #[test]
    fn a_large_old_value_is_not_copied() {
        let mut machine = machine();
        run(&mut machine, put("k", &"v".repeat(1_000)));
        let before = get(&machine, "k").expect("it was set").value.data.as_ptr();
        let swap = Command::GetSet(set("k", "other", Expiry::Never, Condition::Always));
        let Reply::Swapped { old: Some(old), .. } = run(&mut machine, swap) else {
            panic!("it was present")
        };
        assert_eq!(old.value.data.as_ptr(), before);
    }

    #[test]
    fn get_set_with_a_deadline_that_has_come_deletes() {
        let mut machine = machine();
        run(&mut machine, put("k", "a"));
        let swap = Command::GetSet(set("k", "b", Expiry::AtMs(1), Condition::Always));
        assert!(matches!(run(&mut machine, swap), Reply::Swapped { old: Some(_), .. }));
        assert_eq!(get(&machine, "k"), None);
    }

    fn append(value: Value) -> Command {
        Command::Append(Append { key: "k".into(), value, new_ttl_ms: None })
    }

    #[test]
    fn an_absent_key_is_set_and_the_deadline_stays() {
        let mut machine = machine();
        run(&mut machine, append(text("")));
        assert_eq!(get(&machine, "k"), Some(found("", version(&machine, "k"), None)));
        run(&mut machine, Command::Set(set("k", "ab", Expiry::AfterMs(70), Condition::Always)));
        let reply = run(&mut machine, append(text("cd")));
        let after = version(&machine, "k");
        assert_eq!(reply, Reply::Length { version: after, value_bytes: 4 });
        assert_eq!(get(&machine, "k"), Some(found("abcd", after, Some(70))));
        let bytes = Value { data: vec![0xff].into(), kind: ValueKind::Bytes };
        run(&mut machine, append(bytes));
        let kind = get(&machine, "k").map(|found| found.value.kind);
        assert_eq!(kind, Some(ValueKind::Bytes), "not UTF-8 any more");
    }

    #[test]
    fn a_value_too_large_changes_nothing() {
        let mut machine = machine();
        let half = "v".repeat(usize::try_from(machine.largest_entry()).expect("small") / 2);
        run(&mut machine, append(text(&half)));
        let before = get(&machine, "k");
        let reply = run(&mut machine, append(text(&half)));
        assert!(matches!(reply, Reply::Refused(Refusal::TooLarge { .. })), "{reply:?}");
        assert_eq!(get(&machine, "k"), before);
    }

    fn set_range(offset: u64, value: &str) -> Command {
        Command::SetRange(SetRange {
            key: "k".into(),
            offset,
            value: text(value),
            new_ttl_ms: None,
        })
    }

    #[test]
    fn a_part_is_replaced_and_what_is_missing_is_zero() {
        let mut machine = machine();
        assert_eq!(run(&mut machine, set_range(3, "")), Reply::NotFound);
        assert_eq!(get(&machine, "k"), None, "nothing to put makes no key");
        run(&mut machine, set_range(2, "ab"));
        assert_eq!(get(&machine, "k"), Some(found("\0\0ab", version(&machine, "k"), None)));
        let value = set("k", "Hello World", Expiry::AfterMs(70), Condition::Always);
        run(&mut machine, Command::Set(value));
        let reply = run(&mut machine, set_range(6, "Redis"));
        let after = version(&machine, "k");
        assert_eq!(reply, Reply::Length { version: after, value_bytes: 11 });
        assert_eq!(get(&machine, "k"), Some(found("Hello Redis", after, Some(70))));
        run(&mut machine, set_range(0, "J"));
        run(&mut machine, set_range(10, "s!"));
        assert_eq!(get(&machine, "k").map(|f| f.value), Some(text("Jello Redis!")));
        let before = version(&machine, "k");
        let reply = run(&mut machine, set_range(1_000, ""));
        assert_eq!(reply, Reply::Length { version: before, value_bytes: 12 });
    }

    #[test]
    fn a_character_cut_in_two_makes_bytes_of_text() {
        let mut machine = machine();
        run(&mut machine, put("k", "aéb"));
        run(&mut machine, set_range(1, "x"));
        let value = get(&machine, "k").expect("it was set").value;
        assert_eq!((&value.data[..], value.kind), (&b"ax\xa9b"[..], ValueKind::Bytes));
    }

    #[test]
    fn an_offset_out_of_bounds_changes_nothing() {
        let mut machine = machine();
        run(&mut machine, put("k", "v"));
        for offset in [1 << 20, u64::MAX, u64::MAX - 1] {
            let reply = run(&mut machine, set_range(offset, "x"));
            assert!(matches!(reply, Reply::Refused(Refusal::TooLarge { .. })), "{reply:?}");
        }
        assert_eq!(get(&machine, "k").map(|f| f.value), Some(text("v")));
    }
}
