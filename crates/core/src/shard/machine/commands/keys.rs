//! Commands on keys: delete, and copy or rename within the shard, keeping the deadline (Redis's `COPY`, `RENAME`
//! and `RENAMENX`).

use crate::redis::cause::Cause;
use crate::shard::machine::budgets::call_budget::collection_too_large;
use crate::shard::machine::budgets::work::ApplyWork;
use crate::shard::machine::{Machine, condition_holds};
use crate::types::{CopyKey, Database, Delete, Refusal, Reply, Version};

impl Machine {
    pub(super) fn delete(&mut self, delete: &Delete, version: u64) -> Reply {
        if let Some(refusal) = self.check_key(&delete.key) {
            return Reply::Refused(refusal);
        }
        let found = self.find_alive(&delete.key);
        if self.wrong_kind_for(found, &delete.condition) {
            return Reply::Refused(Refusal::WrongKind);
        }
        let current = found.map(|id| self.keyspace.get(id));
        let current_version = current.map(|e| Version(e.version));
        if !condition_holds(&delete.condition, current) {
            return Reply::ConditionFailed { current: current_version };
        }
        self.note_removal(&delete.key, version);
        match (found, current_version) {
            (Some(id), Some(version)) => {
                self.remove(id);
                Reply::Deleted { version }
            }
            _ => Reply::NotFound,
        }
    }

    /// The value is a handle on its allocation, not a copy.
    pub(super) fn get_delete(&mut self, delete: &Delete, version: u64) -> Reply {
        if let Some(refusal) = self.check_key(&delete.key) {
            return Reply::Refused(refusal);
        }
        let id = self.find_alive(&delete.key);
        if self.wrong_kind(id) {
            return Reply::Refused(Refusal::WrongKind);
        }
        let found = id.map(|id| Box::new(self.found(id)));
        if !condition_holds(&delete.condition, id.map(|id| self.keyspace.get(id))) {
            return Reply::NotSwapped { current: found };
        }
        self.note_removal(&delete.key, version);
        match (id, found) {
            (Some(id), Some(found)) => {
                self.remove(id);
                Reply::DeletedWithValue(found)
            }
            _ => Reply::NotFound,
        }
    }

    pub(super) fn copy(&mut self, copy: &CopyKey, version: u64) -> Reply {
        self.put_copy(copy, version, false)
    }

    pub(super) fn rename(&mut self, copy: &CopyKey, version: u64) -> Reply {
        self.put_copy(copy, version, true)
    }

    /// Copies the value, because key and value are one allocation: it takes time in proportion to it,
    /// which `FLAT_VALUE_BYTES_MAX` bounds. A tree shares its pages with the copy.
    fn put_copy(&mut self, copy: &CopyKey, version: u64, rename: bool) -> Reply {
        let refusal = self.not_owned(&copy.key).or_else(|| self.not_owned(&copy.to));
        if let Some(refusal) = refusal {
            return Reply::Refused(refusal);
        }
        let Some(from) = self.find_alive(&copy.key) else { return Reply::NotFound };
        let to = self.find_alive(&copy.to);
        if self.keyspace.get(from).is_lock() || self.wrong_kind_for(to, &copy.condition) {
            return Reply::Refused(Refusal::WrongKind);
        }
        let current = to.map(|id| self.keyspace.get(id));
        if !condition_holds(&copy.condition, current) {
            return Reply::ConditionFailed { current: current.map(|e| Version(e.version)) };
        }
        let entry = self.keyspace.get(from);
        if to == Some(from) {
            return Reply::Set { version: Version(entry.version), created: false };
        }
        let too_large = match entry.collection() {
            Some(value) => self.check_key(&copy.to).or_else(|| {
                collection_too_large(&copy.to, value.logical_bytes(), self.collection_bytes_max())
            }),
            None => self.too_large(&copy.to, entry.value_len()),
        };
        if let Some(refusal) = too_large {
            return Reply::Refused(refusal);
        }
        let entry = entry.renamed(self.keyspace.seed(), &copy.to, version);
        let is_move = Database::of(&copy.key) != Database::of(&copy.to);
        let (leaves, arrives) = if is_move {
            (Cause::MOVE_FROM, Cause::MOVE_TO)
        } else {
            (Cause::RENAME_FROM, Cause::RENAME_TO)
        };
        self.feed_cause(if rename { arrives } else { Cause::COPY_TO });
        if rename {
            self.remove_for(from, Some(leaves));
            self.note_removal(&copy.key, version);
            self.garbage.spare_tree_of(&entry.view());
        }
        self.popped.remove(&copy.to);
        self.put(to, &entry.view());
        Reply::Set { version: Version(version), created: to.is_none() }
    }

    pub(super) fn work_of_copy<'a>(&self, copy: &'a CopyKey, work: &mut ApplyWork<'a>) {
        let length = self.length(&copy.key, work);
        work.touch_flat(length);
        self.add_put(&copy.to, length, &copy.condition, work);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::machine::MachineConfig;
    use crate::shard::machine::commands::tests::*;
    use crate::shard::machine::tests::config;
    use crate::types::slot::slot_of;
    use crate::types::*;

    #[test]
    fn get_delete_answers_what_was_there_and_is_gone() {
        let mut machine = machine();
        let take = |condition| Command::GetDelete(Delete { key: "k".into(), condition });
        assert_eq!(run(&mut machine, take(Condition::Always)), Reply::NotFound);
        run(&mut machine, put("k", "a"));
        let held = Box::new(found("a", version(&machine, "k"), None));
        let other = take(Condition::IfVersion(Version(1)));
        assert_eq!(run(&mut machine, other), Reply::NotSwapped { current: Some(held.clone()) });
        let same = take(Condition::IfVersion(held.version));
        assert_eq!(run(&mut machine, same), Reply::DeletedWithValue(held));
        assert_eq!(get(&machine, "k"), None);
        let gone = take(Condition::IfPresent);
        assert_eq!(run(&mut machine, gone), Reply::NotSwapped { current: None });
    }

    fn names(to: &'static str, condition: Condition) -> CopyKey {
        CopyKey { key: "k".into(), to: to.into(), condition }
    }

    fn rename(to: &'static str, condition: Condition) -> Command {
        Command::Rename(names(to, condition))
    }

    #[test]
    fn a_copy_has_value_and_deadline_and_a_version_of_its_own() {
        let mut machine = machine();
        let copy = |condition| Command::Copy(names("to", condition));
        assert_eq!(run(&mut machine, copy(Condition::Always)), Reply::NotFound);
        run(&mut machine, Command::Set(set("k", "v", Expiry::AfterMs(70), Condition::Always)));
        let from = get(&machine, "k");
        let reply = run(&mut machine, copy(Condition::IfAbsent));
        let to = version(&machine, "to");
        assert_eq!(reply, Reply::Set { version: to, created: true });
        assert_eq!(get(&machine, "to"), Some(found("v", to, Some(70))));
        assert_eq!(get(&machine, "k"), from);
        let failed = Reply::ConditionFailed { current: Some(to) };
        assert_eq!(run(&mut machine, copy(Condition::IfAbsent)), failed);
        run(&mut machine, put("k", "other"));
        run(&mut machine, copy(Condition::Always));
        assert_eq!(get(&machine, "to"), Some(found("other", version(&machine, "to"), None)));
    }

    #[test]
    fn a_renamed_key_is_gone() {
        let mut machine = machine();
        assert_eq!(run(&mut machine, rename("to", Condition::Always)), Reply::NotFound);
        run(&mut machine, put("k", "v"));
        run(&mut machine, put("to", "old"));
        let failed = Reply::ConditionFailed { current: Some(version(&machine, "to")) };
        assert_eq!(run(&mut machine, rename("to", Condition::IfAbsent)), failed);
        run(&mut machine, rename("to", Condition::Always));
        assert_eq!(get(&machine, "k"), None);
        assert_eq!(get(&machine, "to"), Some(found("v", version(&machine, "to"), None)));
    }

    #[test]
    fn to_itself_nothing_changes() {
        let mut machine = machine();
        run(&mut machine, put("k", "v"));
        let before = get(&machine, "k");
        let version = version(&machine, "k");
        let same = run(&mut machine, rename("k", Condition::Always));
        assert_eq!(same, Reply::Set { version, created: false });
        let absent = run(&mut machine, rename("k", Condition::IfAbsent));
        assert_eq!(absent, Reply::ConditionFailed { current: Some(version) });
        assert_eq!(get(&machine, "k"), before);
    }

    #[test]
    fn both_keys_must_be_owned() {
        let owned = [slot_of(b"k")].into_iter().collect();
        let mut machine = Machine::new(MachineConfig { owned, ..config(1 << 20) });
        run(&mut machine, put("k", "v"));
        let before = get(&machine, "k");
        let alone = run(&mut machine, rename("other", Condition::Always));
        assert!(matches!(alone, Reply::Refused(Refusal::NotOwner { .. })), "{alone:?}");
        let steps = vec![
            TransactionStep::Write(put("k", "w")),
            TransactionStep::Write(rename("x", Condition::Always)),
        ];
        let among = Command::Transaction(Transaction::new(Vec::new(), steps));
        let among = run(&mut machine, among);
        assert!(matches!(among, Reply::Refused(Refusal::NotOwner { .. })), "{among:?}");
        assert_eq!(get(&machine, "k"), before);
    }

    /// A longer key may make an entry too large that was not.
    #[test]
    fn a_copy_too_large_changes_nothing() {
        let mut machine = machine();
        let long: &'static str = Box::leak("t".repeat(4_096).into_boxed_str());
        let most = usize::try_from(machine.largest_entry()).expect("small") - 100;
        run(&mut machine, put("k", &"v".repeat(most)));
        let before = get(&machine, "k");
        let reply = run(&mut machine, rename(long, Condition::Always));
        assert!(matches!(reply, Reply::Refused(Refusal::TooLarge { .. })), "{reply:?}");
        assert_eq!(get(&machine, "k"), before);
    }
}
