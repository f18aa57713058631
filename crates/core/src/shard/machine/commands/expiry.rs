//! `Expire` and `GetExpire`: Redis's `EXPIRE`, `EXPIREAT`, `PERSIST`, `TOUCH` and `GETEX`. A new deadline gives the
//! key a new version (Redis's `WATCH` sees it too). `Keep` does not, nor does persisting a key that has no
//! deadline.

use crate::shard::keyspace::{EntryId, NEVER};
use crate::shard::machine::Machine;
use crate::types::{Deadline, Expire, Expiry, Refusal, Reply, Version};

enum ExpireOutcome {
    Alive(EntryId),
    /// The new deadline has passed, so the key was deleted. Holds the reply.
    Deleted(Reply),
}

impl Machine {
    pub(super) fn expire(&mut self, expire: &Expire, version: u64) -> Reply {
        match self.change_deadline(expire, version, false) {
            Err(reply) | Ok(ExpireOutcome::Deleted(reply)) => reply,
            Ok(ExpireOutcome::Alive(id)) => {
                let entry = self.keyspace.get(id);
                let deadline = Deadline::new(entry.deadline_ms, self.wall_offset_ms);
                Reply::Expires { version: Version(entry.version), deadline }
            }
        }
    }

    pub(super) fn get_expire(&mut self, expire: &Expire, version: u64) -> Reply {
        match self.change_deadline(expire, version, true) {
            Err(reply) | Ok(ExpireOutcome::Deleted(reply)) => reply,
            Ok(ExpireOutcome::Alive(id)) => Reply::ExpiresWithValue(Box::new(self.found(id))),
        }
    }

    fn change_deadline(
        &mut self,
        expire: &Expire,
        version: u64,
        returns_value: bool,
    ) -> Result<ExpireOutcome, Reply> {
        if let Some(refusal) = self.check_key(&expire.key) {
            return Err(Reply::Refused(refusal));
        }
        let Some(id) = self.find_alive(&expire.key) else { return Err(Reply::NotFound) };
        let entry = self.keyspace.get(id);
        if entry.is_lock() || (returns_value && entry.is_collection()) {
            return Err(Reply::Refused(Refusal::WrongKind));
        }
        let (kept_ms, old_version) = (entry.deadline_ms, entry.version);
        let deadline_ms = self.deadline(expire.expiry, kept_ms).map_err(Reply::Refused)?;
        if !expire.condition.allows(kept_ms, deadline_ms) {
            return Err(Reply::ConditionFailed { current: Some(Version(old_version)) });
        }
        if deadline_ms <= self.log_time_ms {
            let reply = match returns_value {
                true => Reply::DeletedWithValue(Box::new(self.found(id))),
                false => Reply::Deleted { version: Version(old_version) },
            };
            self.remove(id);
            self.note_removal(&expire.key, version);
            return Ok(ExpireOutcome::Deleted(reply));
        }
        let persists = expire.expiry == Expiry::Never && kept_ms == NEVER;
        if matches!(expire.expiry, Expiry::Keep | Expiry::KeepOrAfterMs(_)) || persists {
            if self.takes_touches() {
                self.before_change(id);
                self.promote(id, old_version, old_version);
            }
            return Ok(ExpireOutcome::Alive(id));
        }
        let entry = self.keyspace.clone_with_deadline(id, deadline_ms, version);
        Ok(ExpireOutcome::Alive(self.replace(id, &entry.view())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::machine::commands::tests::*;
    use crate::types::{ClockUpdate, Command, Condition, ExpireCondition};

    fn expire(expiry: Expiry, condition: ExpireCondition) -> Command {
        Command::Expire(Expire { key: "k".into(), expiry, condition })
    }

    fn ends(machine: &Machine) -> Option<u64> {
        get(machine, "k").expect("it lives").ttl_ms
    }

    #[test]
    fn a_deadline_is_given_moved_and_taken_away() {
        use ExpireCondition::Always;
        let mut machine = machine();
        assert_eq!(run(&mut machine, expire(Expiry::AfterMs(5), Always)), Reply::NotFound);
        run(&mut machine, put("k", "v"));
        let value = get(&machine, "k").expect("it was set").value.data.as_ptr();
        let before = version(&machine, "k");
        let reply = run(&mut machine, expire(Expiry::AfterMs(100), Always));
        let (after, at_ms) = (version(&machine, "k"), machine.log_time_ms() + 100);
        assert_eq!(
            reply,
            Reply::Expires { version: after, deadline: Deadline::new(at_ms, Some(OFF_MS)) }
        );
        assert!(after > before);
        assert_eq!(ends(&machine), Some(100));
        let shared = get(&machine, "k").expect("it lives").value.data.as_ptr();
        assert_eq!(shared, value, "the value is not copied");
        run(&mut machine, expire(Expiry::AtMs(WALL_MS + 7), Always));
        assert_eq!(ends(&machine), Some(7));
        let reply = run(&mut machine, expire(Expiry::Never, Always));
        assert_eq!(
            reply,
            Reply::Expires { version: version(&machine, "k"), deadline: Deadline::NEVER }
        );
        assert_eq!(ends(&machine), None);
        let before = version(&machine, "k");
        run(&mut machine, expire(Expiry::Never, Always));
        assert_eq!(version(&machine, "k"), before, "nothing changed");
    }

    #[test]
    fn a_time_of_day_is_refused_while_nobody_knows_it() {
        let mut machine = machine();
        run(&mut machine, put("k", "v"));
        say(&mut machine, ClockUpdate { wall_offset_unknown: true, ..ClockUpdate::default() });
        let at = expire(Expiry::AtMs(WALL_MS + 7), ExpireCondition::Always);
        let refused = Reply::Refused(Refusal::NoWallTime);
        assert_eq!(run(&mut machine, at.clone()), refused);
        let set = set("k", "w", Expiry::AtMs(1), Condition::Always);
        assert_eq!(run(&mut machine, Command::Set(set)), refused);
        assert_eq!(get(&machine, "k").expect("it is as it was").value, text("v"));
        let wall_offset_ms = Some(OFF_MS + 5);
        say(
            &mut machine,
            ClockUpdate { wall_offset_ms, wall_offset_unknown: true, ..ClockUpdate::default() },
        );
        let version_before = version(&machine, "k");
        let Reply::Expires { version, deadline } = run(&mut machine, at) else { panic!("known") };
        assert!(version > version_before);
        assert_eq!((deadline.wall_ms(), ends(&machine)), (Some(WALL_MS + 7), Some(2)));
    }

    #[test]
    fn a_deadline_that_has_come_deletes() {
        let mut machine = machine();
        run(&mut machine, put("k", "v"));
        let past = expire(Expiry::AtMs(1), ExpireCondition::Always);
        assert!(matches!(run(&mut machine, past), Reply::Deleted { .. }));
        assert_eq!(get(&machine, "k"), None);
        run(&mut machine, put("k", "v"));
        let (key, condition) = ("k".into(), ExpireCondition::Always);
        let get_past = Command::GetExpire(Expire { key, expiry: Expiry::AtMs(1), condition });
        let Reply::DeletedWithValue(taken) = run(&mut machine, get_past) else {
            panic!("it was present")
        };
        assert_eq!((&taken.value.data[..], taken.ttl_ms), (&b"v"[..], None));
        assert_eq!(get(&machine, "k"), None);
    }

    /// NX, XX, GT and LT, by whether the key has a deadline and how the new one stands to it.
    #[test]
    fn conditions_are_those_of_redis() {
        use ExpireCondition::*;
        let cases = [
            (Always, [true, true, true]),
            (IfNone, [true, false, false]),
            (IfSome, [false, true, true]),
            (IfLater, [false, false, true]),
            (IfEarlier, [true, true, false]),
            (IfSomeAndEarlier, [false, true, false]),
        ];
        for (condition, expected) in cases {
            // No deadline; a later one than the new; an earlier one.
            for (kept, expected) in [None, Some(200), Some(50)].into_iter().zip(expected) {
                let mut machine = machine();
                run(&mut machine, put("k", "v"));
                if let Some(ttl_ms) = kept {
                    run(&mut machine, expire(Expiry::AfterMs(ttl_ms), Always));
                }
                let before = version(&machine, "k");
                let reply = run(&mut machine, expire(Expiry::AfterMs(100), condition));
                let failed = Reply::ConditionFailed { current: Some(before) };
                assert_eq!(reply != failed, expected, "{condition:?} {kept:?}: {reply:?}");
                assert_eq!(ends(&machine), if expected { Some(100) } else { kept });
            }
        }
    }

    #[test]
    fn keep_makes_a_key_recent_and_nothing_else() {
        let mut machine = machine();
        run(&mut machine, put("k", "v"));
        run(&mut machine, put("other", "v"));
        let before = version(&machine, "k");
        let reply = run(&mut machine, expire(Expiry::Keep, ExpireCondition::Always));
        assert_eq!(reply, Reply::Expires { version: before, deadline: Deadline::NEVER });
        assert_eq!(machine.keys_by_recency().next(), Some(&b"k"[..]));
        assert_eq!(version(&machine, "k"), before);
    }

    #[test]
    fn get_expire_answers_the_value_as_it_is_now() {
        let mut machine = machine();
        let (key, condition) = ("k".into(), ExpireCondition::Always);
        let command = Command::GetExpire(Expire { key, expiry: Expiry::AfterMs(9), condition });
        assert_eq!(run(&mut machine, command.clone()), Reply::NotFound);
        run(&mut machine, put("k", "v"));
        let reply = run(&mut machine, command);
        let expected = found("v", version(&machine, "k"), Some(9));
        assert_eq!(reply, Reply::ExpiresWithValue(Box::new(expected)));
    }
}
