//! The `Lock` commands of a waiter.
//!
//! A request id has one reply, and a waiter may need several attempts. So the first attempt takes the caller's id, and each
//! further one an id derived from it. A retry of the call walks the same ids. It passes the remembered failures, and stops at a
//! remembered success, so it never takes the lock twice (INV-6).
//!
//! If a waiter leaves while it takes the lock, its node releases that, unless the owner has locked or renewed it by
//! another call. With a request id the lock stays, because a retry may have the token.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::redis::locks::acquire_reply;
use raftcache_core::shard::digest::mix;
use raftcache_core::types::limits::LOCK_WAIT_MS_MAX;
use raftcache_core::types::{
    CallerRequestId, Command, Error, Lock, Reason, Reply, RequestId, RespValue, Sent, ShardAnswer,
    Version,
};

use super::{WaitStep, Waiter};
use crate::request::Response;

#[derive(Default)]
pub(super) struct LockAttempts {
    /// The attempts that have found the lock taken.
    failed: u64,
    /// The wait has ended, so every later step is the last attempt.
    is_last: bool,
    /// The highest token that a check has found with another owner.
    newest_holder: Option<Version>,
    /// Set once the caller has its answer.
    is_acquired: Option<bool>,
}

impl LockAttempts {
    pub(super) fn on_holder(&mut self, token: Option<Version>) {
        self.newest_holder = self.newest_holder.max(token);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failed > 0
    }
}

/// The id of the attempt that follows so many failed ones. Nodes of all versions must agree on it.
fn attempt_id(id: RequestId, failed: u64) -> RequestId {
    // The sequence is mixed in, so that a derived session serves one call.
    let offset = if failed == 0 { 0 } else { mix(mix(id.sequence) ^ failed) | 1 };
    RequestId { session: id.session ^ u128::from(offset), ..id }
}

impl Waiter {
    /// Takes the result of a [`WaitStep::Run`] for a lock. Returns the answer, or `None` if the wait goes on.
    ///
    /// # Errors
    /// The operation's error, with its outcome.
    pub fn finish_lock(
        &mut self,
        result: Result<Response, Error>,
    ) -> Result<Option<ShardAnswer>, Error> {
        let answer = match result.and_then(Response::into_shard) {
            Ok(answer) => answer,
            Err(error) if self.lock_attempts.is_last => return Err(error),
            Err(error) => return self.wait_on_after(error).map(|()| None),
        };
        let is_taken =
            matches!(answer, ShardAnswer::Written(Reply::LockHeld { .. } | Reply::NotHeld { .. }));
        // A remembered success whose lock has had another holder since. After a wait, it would look like a new grant.
        let is_lost = matches!(answer, ShardAnswer::Written(Reply::Locked { token, .. })
            if Some(token) < self.lock_attempts.newest_holder);
        if is_lost {
            (self.until, self.was_empty) = (now(), true);
        }
        if (is_taken || is_lost) && !self.lock_attempts.is_last {
            self.lock_attempts.failed += 1;
            self.rejected_pops = 0;
            return Ok(None);
        }
        self.lock_attempts.is_acquired = Some(!is_taken);
        Ok(Some(answer))
    }

    /// [`Waiter::finish`] for `LOCK.ACQUIRE`.
    pub(super) fn finish_acquire(
        &mut self,
        result: Result<Response, Error>,
    ) -> Result<Option<RespValue>, Error> {
        match self.finish_lock(result) {
            Err(error) if error.reason == Reason::WrongKind => Ok(Some(acquire_reply(Err(error)))),
            answer => Ok(answer?.map(|answer| acquire_reply(Ok(answer)))),
        }
    }

    pub(super) fn lock_attempt(&self, lock: &Lock) -> WaitStep {
        let request_id =
            self.options.request_id.map(|CallerRequestId { id, sent, fingerprint }| {
                let sent =
                    if sent == Sent::First { sent } else { sent.again_after(now() - self.began) };
                CallerRequestId { id: attempt_id(id, self.lock_attempts.failed), sent, fingerprint }
            });
        let mut lock = lock.clone();
        // INV-6: under a request id, a retry may fetch the reply.
        if request_id.is_none() {
            lock.make_revocable();
        }
        WaitStep::Run(Box::new(Command::Lock(lock).into()), request_id)
    }

    /// Fetches the answer of a wait that has ended. It takes no lock, so it needs no id, and is never a remembered reply.
    pub(super) fn last_lock_attempt(&mut self) -> WaitStep {
        let mut lock = self.command.lock().expect("the caller has checked it").clone();
        lock.give_way();
        self.lock_attempts.is_last = true;
        WaitStep::Run(Box::new(Command::Lock(lock).into()), None)
    }

    /// The time by which the waiter ranks. A retry for a lock keeps the place of its first attempt.
    pub(super) fn age(&self) -> Duration {
        let earlier_ms = match self.options.request_id.map(|id| id.sent) {
            Some(Sent::Before { ms }) if self.command.lock().is_some() => ms.min(LOCK_WAIT_MS_MAX),
            _ => 0,
        };
        now() - self.began + Duration::from_millis(earlier_ms)
    }

    pub(super) fn measure_lock_wait(&self) {
        let result = match self.lock_attempts.is_acquired {
            Some(true) => "acquired",
            Some(false) => "timed_out",
            None if self.command.lock().is_some() => "abandoned",
            None => return,
        };
        let seconds = (now() - self.began).as_secs_f64();
        self.waiters.lock_waits.with_label_values(&[result]).observe(seconds);
    }
}
