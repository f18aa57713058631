//! The leader's check that aborts a Redis `EXEC` without a log entry. It is no part of apply.
//!
//! The versions of a key only grow. So once a committed state has a higher version than a watch, the watch can never hold
//! again, whoever leads by now. A lower version or an absent key proves nothing: this state may be older than the watch.
//!
//! The reply is not remembered, and its version may be stale. So transactions of gRPC and HTTP, which return that
//! version, always go through the log.

use crate::shard::machine::Machine;
use crate::shard::replies::session::Slots;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::limits::ORDINARY_ENTRY_STEPS_MAX;
use crate::types::{Command, Condition, Origin, Reply, Version, Watch, Write};

impl Machine {
    /// The reply to a transaction that is certain to be aborted; `None` if the log must decide.
    pub fn early_abort(&self, write: &Write) -> Option<Reply> {
        let Command::Transaction(transaction) = &write.command else { return None };
        // INV-8: the caller holds the machine's lock.
        if transaction.keys().nth(ORDINARY_ENTRY_STEPS_MAX).is_some() {
            return None;
        }
        let (watch, current) = (0..)
            .zip(&transaction.watches)
            .find_map(|(at, watch)| Some((at, self.newer_version(watch)?)))?;
        // Apply checks these before the watches.
        let is_refused = self.is_follower()
            || self.locks_write(&write.command)
            || transaction.keys().any(|key| self.not_owned(key).is_some());
        let is_first =
            self.is_first_attempt(write) || is_disabled(Safeguard::EarlyAbortFirstAttempt);
        (is_first && !is_refused).then_some(Reply::Aborted { watch, current: Some(current) })
    }

    /// The key's version, if it is higher than the one that the node has observed.
    fn newer_version(&self, watch: &Watch) -> Option<Version> {
        let observed = match watch.condition {
            _ if !watch.is_observed => return None,
            Condition::IfVersion(version) => version,
            Condition::IfAbsent => watch.since?,
            _ => return None,
        };
        let current = Version(self.live_entry(&watch.key)?.version);
        let takes_any = is_disabled(Safeguard::EarlyAbortHigherVersion);
        (current > observed || (takes_any && current != observed)).then_some(current)
    }

    /// INV-6: a retry may see the write of its own first attempt. A caller's id needs a remembered reply.
    fn is_first_attempt(&self, write: &Write) -> bool {
        write.request_id.is_none_or(|id| {
            id.origin == Origin::Node
                && id.age_ms_max.is_none()
                && self.retries.is_new(&id, &Slots::of(&write.command))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::log_record::{decode_batch, encode_batch};
    use crate::shard::machine::MachineConfig;
    use crate::shard::machine::commands::tests::{put, run, version};
    use crate::shard::machine::tests::{apply, at, config};
    use crate::testing::mutant::disable;
    use crate::types::slot::slot_of;
    use crate::types::{IdempotencyKey, Level, RequestId, Sent, Transaction, TransactionStep};

    const ID: RequestId = RequestId { session: 1, sequence: 0 };

    /// A shard that owns only the slot of `k`, and has written it so many times.
    fn written(times: usize) -> Machine {
        let owned = [slot_of(b"k")].into_iter().collect();
        let mut machine =
            Machine::new(MachineConfig { level: Level::FOUR, owned, ..config(1 << 20) });
        for _ in 0..times {
            run(&mut machine, put("k", "v"));
        }
        machine
    }

    /// A `WATCH` of `k` after so many writes.
    fn observed(times: usize) -> Watch {
        let watch = match times {
            0 => Watch::absent_since("k".into(), written(0).version()),
            _ => Watch::of("k".into(), Some(version(&written(times), "k"))),
        };
        Watch { is_observed: true, ..watch }
    }

    fn exec(watch: Watch, key: &str) -> Write {
        let steps = vec![TransactionStep::Write(put(key, "mine"))];
        let command = Command::Transaction(Transaction::new(vec![watch], steps));
        Write { request_id: Some(ID.into()), command }
    }

    #[test]
    fn an_early_abort_is_the_reply_of_apply() {
        for times in 0..2 {
            let batch = at(0, vec![exec(observed(times), "k")]);
            assert_eq!(decode_batch(encode_batch(&batch)).unwrap(), batch);
            assert_eq!(batch.writes[0].command.level(), Level::FOUR);
            assert_eq!(written(times).early_abort(&batch.writes[0]), None);
            let early = written(2).early_abort(&batch.writes[0]);
            assert_eq!(early, apply(&mut written(2), &batch).pop());
        }
    }

    #[test]
    fn the_log_decides_on_a_callers_version_or_id_and_on_foreign_keys() {
        let request_id = Some(IdempotencyKey { origin: Origin::Caller, ..ID.into() });
        for write in [
            exec(Watch { is_observed: false, ..observed(1) }, "k"),
            Write { request_id, ..exec(observed(1), "k") },
            exec(observed(1), "foreign"),
        ] {
            assert_eq!(written(2).early_abort(&write), None, "{write:?}");
        }
    }

    #[test]
    fn without_a_first_attempt_a_retry_is_aborted_by_its_own_write() {
        let mut machine = written(1);
        let first = exec(observed(1), "k");
        let replies = apply(&mut machine, &at(0, vec![first.clone()]));
        assert!(matches!(replies[0], Reply::Transaction(_)));
        let age_ms_max = Sent::Before { ms: 1 }.age_ms_max();
        let request_id = Some(IdempotencyKey { age_ms_max, ..ID.into() });
        let retry = Write { request_id, command: first.command.clone() };
        assert_eq!(machine.early_abort(&retry), None, "INV-6");
        assert_eq!(machine.early_abort(&first), None, "a repeated frame");
        assert_eq!(written(2).early_abort(&retry), None, "the reply may be forgotten");
        let _off = disable(Safeguard::EarlyAbortFirstAttempt);
        assert!(machine.early_abort(&retry).is_some());
    }

    #[test]
    fn without_a_higher_version_a_deposed_leader_aborts_a_healthy_transaction() {
        let healthy = exec(observed(2), "k");
        assert_eq!(written(0).early_abort(&healthy), None);
        assert_eq!(written(1).early_abort(&healthy), None);
        let _off = disable(Safeguard::EarlyAbortHigherVersion);
        assert!(written(1).early_abort(&healthy).is_some());
    }
}
