//! `Transaction`: several operations on one shard, applied atomically.

use crate::shard::keyspace::NEVER;
use crate::shard::machine::budgets::trial::Fit;
use crate::shard::machine::step_runner::{AtLimit, BESIDE_LOCK, LockCheck, StepsRun, run_steps};
use crate::shard::machine::{Machine, condition_holds};
use crate::testing::probe::{Probe, reached};
use crate::types::commands::TransactionMode;
use crate::types::{
    CallOrigin, Command, Condition, Delete, Expire, Get, Query, Refusal, Reply, Set, Transaction,
    TransactionStep, Version,
};

impl Machine {
    /// Step `i` gets version `version + i`. Refused as a whole, before anything is changed, if a slot is not owned
    /// here, a value is too large to be set, the steps would block the shard for too long, or one meets a limit
    /// (`AtLimit`). Aborted if a watched key has changed. Undone by a trial, so no step of it changes this machine.
    pub(super) fn transaction(&mut self, transaction: &Transaction, version: u64) -> Reply {
        match transaction.keys().find_map(|key| self.not_owned(key)) {
            Some(refusal) => Reply::Refused(refusal),
            None => self.transaction_owned(transaction, version, Fit::Certain),
        }
    }

    /// Applies a transaction (see `transaction`) whose slots are all known to be owned. No step changes that.
    pub(in crate::shard::machine) fn transaction_owned(
        &mut self,
        transaction: &Transaction,
        version: u64,
        fit: Fit,
    ) -> Reply {
        if let Some(reply) = self.check_owned_transaction(transaction) {
            return reply;
        }
        let steps = &transaction.steps[..];
        let has_calls = steps.iter().any(|step| step.call().is_some());
        let Some(at_limit) = self.at_limit_of(transaction, has_calls) else {
            return Reply::Refused(Refusal::EntryFull);
        };
        let is_atomic = at_limit != AtLimit::Pause;
        let checks_edits = is_atomic
            && transaction.mode == TransactionMode::Atomic
            && self.level.has_atomic_size_refusals()
            && steps.iter().any(TransactionStep::is_edit);
        let run =
            |machine: &mut Machine| machine.apply_steps(steps, version, at_limit, checks_edits);
        let needs_trial = match at_limit {
            _ if fit == Fit::Uncertain || (checks_edits && steps.len() > 1) => true,
            AtLimit::Refuse => steps.len() > 1 && !self.calls_surely_fit(steps),
            AtLimit::RefuseFirst(count) => !self.steps_surely_fit(&steps[..count]),
            AtLimit::Undo => self.may_fail_after_write(steps) || !self.steps_surely_fit(steps),
            AtLimit::Pause => false,
        };
        let undoes = at_limit == AtLimit::Undo;
        let undone = |replies: &[Reply]| undoes.then(|| Reply::undone(steps, replies)).flatten();
        let mut trial_work = 0;
        if needs_trial {
            let mut failed = None;
            let attempt = |copy: &mut Machine| match is_atomic {
                true => copy.charge_trial(steps).err().or_else(|| {
                    let ran = run(copy);
                    failed = undone(&ran.replies);
                    ran.stopped
                }),
                false => run(copy).stopped.and(None),
            };
            let tried = self.trial(transaction.keys(), fit, attempt);
            if let Some(reply) = failed {
                return reply;
            }
            match tried {
                Ok(work) => trial_work = work,
                Err(refusal) => return Reply::Refused(self.or_needs_long(refusal)),
            }
        }
        // An eviction between the steps could make them do more than in the trial.
        let StepsRun { mut replies, stopped, .. } =
            self.run_and_evict(transaction, has_calls || needs_trial, run);
        // Only now, so that a pipeline pauses where its trial did.
        self.budget.entry_work += trial_work;
        match stopped {
            None if needs_trial => {}
            // No write has run before a step that failed.
            None => return undone(&replies).unwrap_or(Reply::Transaction(replies)),
            Some(_) if !is_atomic => {
                replies.resize(steps.len(), Reply::Refused(Refusal::EntryFull))
            }
            Some(refusal) if replies.is_empty() => {
                return Reply::Refused(self.or_needs_long(refusal));
            }
            Some(refusal) => replies.resize(steps.len(), Reply::Refused(refusal)),
        }
        Reply::Transaction(replies)
    }

    /// `None` if the log entry has no room for the transaction.
    #[inline]
    fn at_limit_of(&self, transaction: &Transaction, has_calls: bool) -> Option<AtLimit> {
        let steps = &transaction.steps[..];
        let mut calls = steps.iter().filter_map(TransactionStep::call);
        Some(match has_calls {
            true if self.budget.is_entry_full() => return None,
            true if calls.all(|call| call.origin == CallOrigin::Pipeline) => AtLimit::Pause,
            true => AtLimit::Refuse,
            false if self.budget.is_memory_full() && steps.iter().any(TransactionStep::is_edit) => {
                return None;
            }
            false if transaction.mode == TransactionMode::AllOrNothing => AtLimit::Undo,
            false if !self.level.has_large_requests() => AtLimit::RefuseFirst(0),
            false if self.may_go_long() => AtLimit::RefuseFirst(steps.len()),
            false if transaction.mode == TransactionMode::Batch => AtLimit::RefuseFirst(0),
            false => {
                let last_write = steps.iter().rposition(|step| step.write().is_some());
                AtLimit::RefuseFirst(last_write.map_or(0, |at| at + 1))
            }
        })
    }

    /// Whether a step behind the first write may have an `UndoCause`.
    fn may_fail_after_write(&self, steps: &[TransactionStep]) -> bool {
        let mut later = steps.iter().skip_while(|step| step.write().is_none());
        let first = later.next().and_then(TransactionStep::write);
        // After any other write, its key holds a string or nothing.
        let changes_kind =
            matches!(first, Some(Command::Lock(_) | Command::Copy(_) | Command::Rename(_)));
        later.any(|step| match step {
            _ if changes_kind => true,
            TransactionStep::Read(Query::Inspect(_)) => false,
            TransactionStep::Read(Query::Get(Get { key })) => {
                self.live_entry(key).is_some_and(|entry| !entry.is_string())
            }
            TransactionStep::Write(
                Command::Set(Set { key, expiry, condition: Condition::Always, .. })
                | Command::Expire(Expire { key, expiry, .. }),
            ) => self.is_lock(key) || self.deadline(*expiry, NEVER).is_err(),
            TransactionStep::Write(Command::Delete(Delete {
                key,
                condition: Condition::Always,
            })) => self.is_lock(key),
            _ => true,
        })
    }

    /// Runs the steps. From level 4 on, an atomic transaction always evicts afterwards, so that the `DEL` of an old key pays
    /// for the `SET` of a new one. It spares the key that it has stored last, as that command would alone.
    #[inline]
    fn run_and_evict(
        &mut self,
        transaction: &Transaction,
        evicts_after: bool,
        run: impl FnOnce(&mut Machine) -> StepsRun,
    ) -> StepsRun {
        if !self.level.has_eviction_after_transactions() || !transaction.mode.is_atomic() {
            return if evicts_after { self.evicting_after(run) } else { run(self) };
        }
        let stored = self.spared_key(transaction.steps.iter().filter_map(TransactionStep::write));
        self.evicting_others_after(stored.map(|key| &key[..]), run)
    }

    fn apply_steps(
        &mut self,
        steps: &[TransactionStep],
        first_version: u64,
        at_limit: AtLimit,
        checks_edits: bool,
    ) -> StepsRun {
        self.budget.request_work = 0;
        self.budget.request_memory = self.budget.trial_memory;
        self.budget.stored_strings.clear();
        let mut next_version = first_version;
        // The sizes of all `Set`s were checked. Only a new lock leaves less room for a value.
        let lock_bytes = self.keyspace.locks().1;
        let mut lock_check = LockCheck::default();
        run_steps(steps, at_limit, |step, reply_bytes| {
            let version = next_version;
            next_version += 1;
            if self.has_locks() {
                let remaining = &steps[(version - first_version) as usize..];
                if lock_check.refuses(remaining, |command| Ok(self.has_lock(command)))? {
                    return Ok(BESIDE_LOCK);
                }
            }
            match step {
                // Its reply carries no value.
                TransactionStep::Write(Command::Set(set))
                    if self.keyspace.locks().1 <= lock_bytes =>
                {
                    Ok(self.set_checked(set, version))
                }
                _ if at_limit == AtLimit::Pause
                    && step.call().is_some()
                    && self.budget.is_entry_full() =>
                {
                    Err(Refusal::EntryFull)
                }
                _ if checks_edits && step.is_edit() => {
                    match self.atomic_step(step, version, reply_bytes) {
                        Reply::Refused(refusal @ Refusal::TooLarge { .. }) => Err(refusal),
                        reply => Ok(reply),
                    }
                }
                _ => Ok(self.step(step, version, reply_bytes)),
            }
        })
    }

    /// The reply of a transaction that is refused or aborted as a whole.
    pub(in crate::shard::machine) fn check_transaction(
        &mut self,
        transaction: &Transaction,
    ) -> Option<Reply> {
        if let Some(refusal) = transaction.keys().find_map(|key| self.not_owned(key)) {
            return Some(Reply::Refused(refusal));
        }
        self.check_owned_transaction(transaction)
    }

    fn check_owned_transaction(&mut self, transaction: &Transaction) -> Option<Reply> {
        for (watch, at) in transaction.watches.iter().zip(0..) {
            let found = self.find_alive(&watch.key);
            let of_any = matches!(watch.condition, Condition::IfAbsent | Condition::IfVersion(_));
            if !of_any && self.wrong_kind_for(found, &watch.condition) {
                return Some(Reply::Refused(Refusal::WrongKind));
            }
            let current = found.map(|id| self.keyspace.get(id));
            let is_outdated = matches!(watch.condition, Condition::IfVersion(_))
                && current.is_some_and(|entry| entry.has_expired_field(self.log_time_ms));
            if !condition_holds(&watch.condition, current)
                || is_outdated
                || self.changed_since_watch(watch)
            {
                reached(Probe::TransactionAborted);
                let current = current.map(|entry| Version(entry.version));
                return Some(Reply::Aborted { watch: at, current });
            }
        }
        // A transaction sets all of its keys or none.
        let too_large = |step: &TransactionStep| match step {
            TransactionStep::Write(Command::Set(set) | Command::GetSet(set)) => {
                self.too_large(&set.key, set.value.plain_len())
            }
            _ => None,
        };
        if let Some(refusal) = transaction.steps.iter().find_map(too_large) {
            return Some(Reply::Refused(refusal));
        }
        let work = self.work_of(transaction);
        let (bytes, bytes_max) = (work as u64, self.budget_limits().work_bytes as u64);
        if bytes > bytes_max && (transaction.steps.len() > 1 || self.level.has_large_requests()) {
            let refusal = Refusal::TooMuchWork { bytes, bytes_max };
            return Some(Reply::Refused(self.or_needs_long(refusal)));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::machine::MachineConfig;
    use crate::shard::machine::commands::tests::*;
    use crate::shard::machine::tests::{config, config_at, with_lowest_limits};
    use crate::types::Watch;
    use crate::types::limits::{
        FLAT_VALUE_BYTES_MAX, TRANSACTION_REPLY_BYTES_MAX, TRANSACTION_WORK_BYTES_MAX,
    };
    use crate::types::slot::slot_of;
    use crate::types::{Answer, CopyKey, Expiry, Increment, Level};

    fn read(key: &'static str) -> TransactionStep {
        TransactionStep::Read(Query::Get(Get { key: key.into() }))
    }

    fn transaction(watches: Vec<Watch>, steps: Vec<TransactionStep>) -> Command {
        Command::Transaction(Transaction::new(watches, steps))
    }

    fn value(reply: &Reply) -> Option<String> {
        let Reply::Read(answer) = reply else { panic!("{reply:?}") };
        let Answer::Value(found) = answer.as_ref() else { panic!("{answer:?}") };
        found.as_ref().map(|found| String::from_utf8_lossy(&found.value.data).into_owned())
    }

    #[test]
    fn steps_see_those_before_and_fail_alone() {
        let mut machine = machine();
        run(&mut machine, put("text", "abc"));
        let steps = vec![
            TransactionStep::Write(put("a", "1")),
            TransactionStep::Write(Command::Increment(Increment {
                key: "text".into(),
                delta: 1,
                new_ttl_ms: None,
            })),
            TransactionStep::Write(Command::Increment(Increment {
                key: "a".into(),
                delta: 1,
                new_ttl_ms: None,
            })),
            read("a"),
            TransactionStep::Write(Command::Set(set("a", "x", Expiry::Never, Condition::IfAbsent))),
            read("b"),
        ];
        let Reply::Transaction(replies) = run(&mut machine, transaction(Vec::new(), steps)) else {
            panic!("nothing is watched")
        };
        let Reply::Set { version: first, .. } = replies[0] else { panic!("{replies:?}") };
        assert_eq!(replies[1], Reply::Refused(Refusal::NotInteger));
        assert_eq!(replies[2], Reply::Integer { version: Version(first.0 + 2), value: 2 });
        assert_eq!(value(&replies[3]).as_deref(), Some("2"));
        let current = Some(Version(first.0 + 2));
        assert_eq!(replies[4], Reply::ConditionFailed { current });
        assert_eq!(value(&replies[5]), None);
        assert_eq!(replies.len(), 6);
    }

    #[test]
    fn a_watched_key_that_changed_aborts_all() {
        let mut machine = machine();
        run(&mut machine, put("a", "1"));
        let seen = version(&machine, "a");
        let watch = |key: &'static str, version| Watch::of(key.into(), version);
        let steps = || vec![TransactionStep::Write(put("b", "2"))];
        let watches = || vec![watch("b", None), watch("a", Some(seen))];
        run(&mut machine, put("a", "1"));
        let aborted = Reply::Aborted { watch: 1, current: Some(version(&machine, "a")) };
        assert_eq!(run(&mut machine, transaction(watches(), steps())), aborted);
        assert_eq!(get(&machine, "b"), None);
        let gone = Delete { key: "a".into(), condition: Condition::Always };
        run(&mut machine, Command::Delete(gone));
        let aborted = Reply::Aborted { watch: 1, current: None };
        assert_eq!(run(&mut machine, transaction(watches(), steps())), aborted);
        let held = vec![watch("a", None)];
        assert!(matches!(run(&mut machine, transaction(held, steps())), Reply::Transaction(_)));
        let held = vec![watch("b", Some(version(&machine, "b")))];
        assert_eq!(
            run(&mut machine, transaction(held, Vec::new())),
            Reply::Transaction(Vec::new()),
            "watching alone is a check"
        );
    }

    /// A key of another shard refuses all, before anything is changed.
    #[test]
    fn a_slot_that_is_not_owned_refuses_all() {
        let owned = [slot_of(b"a")].into_iter().collect();
        let mut machine = Machine::new(MachineConfig { owned, ..config(1 << 20) });
        let steps = vec![TransactionStep::Write(put("a", "1")), read("b")];
        let reply = run(&mut machine, transaction(Vec::new(), steps));
        assert!(matches!(reply, Reply::Refused(Refusal::NotOwner { .. })), "{reply:?}");
        assert_eq!(get(&machine, "a"), None);
    }

    /// INV-8: what one entry touches of large values is bounded, and what would touch more does nothing.
    #[test]
    fn work_on_large_values_is_bounded() {
        let mut machine = with_lowest_limits(Machine::new(config(128 << 20)));
        run(&mut machine, put("k", &"v".repeat(1_000_000)));
        let names =
            |to: String| CopyKey { key: "k".into(), to: to.into(), condition: Condition::Always };
        let copies = |count: usize| {
            let copy =
                |at: usize| TransactionStep::Write(Command::Copy(names(format!("copy{at}"))));
            transaction(Vec::new(), (0..count).map(copy).collect())
        };
        let (bytes, bytes_max) = (68_000_000, TRANSACTION_WORK_BYTES_MAX as u64);
        let refused = Reply::Refused(Refusal::TooMuchWork { bytes, bytes_max });
        assert_eq!(run(&mut machine, copies(68)), refused);
        assert_eq!(get(&machine, "copy0"), None);
        let Reply::Transaction(done) = run(&mut machine, copies(67)) else { panic!("it fits") };
        assert_eq!(done.len(), 67);
        // They are there now: what is replaced is touched as well.
        assert!(matches!(run(&mut machine, copies(67)), Reply::Refused(_)));
    }

    /// INV-8: the replies are bounded, and a step that would go past the bound is not done.
    #[test]
    fn at_level_1_a_step_past_the_reply_limit_fails_alone() {
        let mut machine = Machine::new(config_at(Level::ONE, 64 << 20));
        run(&mut machine, put("k", &"v".repeat(FLAT_VALUE_BYTES_MAX)));
        let take = Command::GetDelete(Delete { key: "k".into(), condition: Condition::Always });
        let steps = vec![read("k"), read("k"), TransactionStep::Write(take), read("x")];
        let Reply::Transaction(replies) = run(&mut machine, transaction(Vec::new(), steps)) else {
            panic!("nothing is watched")
        };
        let bytes = 3 * FLAT_VALUE_BYTES_MAX as u64;
        let bytes_max = TRANSACTION_REPLY_BYTES_MAX as u64;
        assert_eq!(replies[2], Reply::Refused(Refusal::ReplyTooLarge { bytes, bytes_max }));
        assert!(get(&machine, "k").is_some());
        assert_eq!(value(&replies[3]), None);
    }
}
