//! Lengthens the retry hint while a front end refuses more requests than it serves.
//!
//! A refused request also costs CPU time. With a fixed hint, the retries of thousands of callers take that
//! time from the admitted requests. The hint grows here and not at the queues, so that the node's own retries, such as
//! those of a write with an unknown outcome, keep the short one.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::error::RETRY_AFTER;
use raftcache_core::types::{Command, Error, Reason, ShardOp, TransactionStep};
use raftcache_service::{Operation, Response, is_by_holder};

/// Also bounds how long callers stay away after an overload has ended.
const HINT_MAX: Duration = Duration::from_secs(1);
/// Fewer excess refusals in a round cost too little to matter.
const EXCESS_MIN: i64 = 32;
/// Served requests that may offset later refusals. Beyond them, a request only reads the shared counter.
const CREDIT_MAX: i64 = 8_192;

#[derive(Debug)]
pub(crate) struct RetryHint {
    /// Refusals of this round, less its other requests.
    excess: AtomicI64,
    /// parking_lot: held for a few instructions, and only by refused requests.
    round: Mutex<RetryRound>,
}

/// Lasts as long as its hint, so that each refused caller returns about once.
#[derive(Debug)]
struct RetryRound {
    began: Instant,
    /// Invariant: from `RETRY_AFTER` to `HINT_MAX`.
    hint: Duration,
}

impl RetryHint {
    pub(crate) fn new(at: Instant) -> Self {
        let round = RetryRound { began: at, hint: RETRY_AFTER };
        RetryHint { excess: AtomicI64::new(0), round: Mutex::new(round) }
    }

    /// Counts a request that ended at `at`, and sets the hints of its refusals. A batch counts once.
    pub(crate) fn on_result(
        &self,
        result: &mut Result<Response, Error>,
        at: Instant,
        deadline: Instant,
    ) {
        match result {
            Ok(Response::Multi(parts)) => {
                self.on_end(parts.iter_mut().filter_map(|part| part.as_mut().err()), at, deadline);
            }
            other => self.on_end(other.as_mut().err(), at, deadline),
        }
    }

    /// Counts a request that ended at `at`, and sets the hints of the refusals among its `errors`. A batch counts once.
    pub(crate) fn on_end<'e>(
        &self,
        errors: impl IntoIterator<Item = &'e mut Error>,
        at: Instant,
        deadline: Instant,
    ) {
        let mut refusals = errors.into_iter().filter(|error| has_default_hint(error)).peekable();
        if refusals.peek().is_some() {
            // A library that retries within one deadline needs time for another attempt.
            let longest = RETRY_AFTER.max(deadline.saturating_duration_since(at) / 2);
            let hint = self.on_refused(at).min(longest);
            refusals.for_each(|error| error.retry_after = Some(hint));
        } else if self.excess.load(Ordering::Relaxed) > -CREDIT_MAX {
            self.excess.fetch_sub(1, Ordering::Relaxed);
        }
    }

    #[cold]
    fn on_refused(&self, at: Instant) -> Duration {
        let mut round = self.round.lock();
        let lasted = at.saturating_duration_since(round.began);
        if lasted >= round.hint {
            let excess = self.excess.swap(0, Ordering::Relaxed);
            let hint = if lasted >= round.hint + HINT_MAX {
                // The callers of that round have returned, and none was refused.
                RETRY_AFTER
            } else if excess >= EXCESS_MIN {
                HINT_MAX.min(round.hint * 2)
            } else {
                RETRY_AFTER.max(round.hint / 2)
            };
            *round = RetryRound { began: at, hint };
        }
        self.excess.fetch_add(1, Ordering::Relaxed);
        round.hint
    }
}

/// A limit that knows when it admits again, such as a rate, has set its own hint.
fn has_default_hint(error: &Error) -> bool {
    matches!(error.reason, Reason::ResourceExhausted { .. })
        && error.retry_after == Some(RETRY_AFTER)
}

/// The load of other clients must not cost a holder its lock or fill token. A holder may also extend a lock by `Lock`.
pub(crate) fn keeps_short_hint(operation: &Operation) -> bool {
    let is_urgent =
        |command: &Command| is_by_holder(command) || matches!(command, Command::Lock(_));
    match operation {
        Operation::Shard(ShardOp::Write(write)) => is_urgent(&write.command),
        Operation::Multi(multi) => {
            multi.steps.iter().filter_map(TransactionStep::write).any(is_urgent)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock::now;
    use raftcache_core::text::units::time::ms;
    use raftcache_core::types::request::Multi;
    use raftcache_core::types::{Renew, Reply, Resource, ShardAnswer, Version};

    use super::*;

    struct Callers {
        hint: RetryHint,
        at: Instant,
    }

    fn full() -> Error {
        Error::exhausted(Resource::GroupQueue, 1)
    }

    impl Callers {
        fn new() -> Self {
            let at = now();
            Callers { hint: RetryHint::new(at), at }
        }

        fn overloaded() -> Self {
            let mut callers = Callers::new();
            assert_eq!(callers.rounds(1_000, 100), [100, 200, 400, 800, 1_000, 1_000]);
            callers
        }

        fn end(&self, mut result: Result<Response, Error>) -> Result<Response, Error> {
            self.hint.on_result(&mut result, self.at, self.at + ms(5_000));
            result
        }

        /// The hint of each round in milliseconds. The callers wait for it.
        fn rounds<const N: usize>(&mut self, refused: usize, served: usize) -> [u128; N] {
            std::array::from_fn(|_| {
                let hints = (0..refused).map(|_| self.end(Err(full())).unwrap_err().retry_after);
                let hint = hints.max().unwrap().unwrap();
                for _ in 0..served {
                    self.end(Ok(Reply::Done.into())).unwrap();
                }
                self.at += hint;
                hint.as_millis()
            })
        }
    }

    #[test]
    fn the_hint_grows_with_an_overload_and_shrinks_after_it() {
        let hints = Callers::overloaded().rounds(100, 1_000);
        assert_eq!(hints, [1_000, 500, 250, 125, 100, 100]);
    }

    #[test]
    fn a_second_without_a_refusal_resets_the_hint() {
        let mut callers = Callers::overloaded();
        callers.at += HINT_MAX;
        assert_eq!(callers.rounds(1, 0), [100, 100]);
    }

    #[test]
    fn one_burst_or_a_few_refusals_keep_the_short_hint() {
        assert_eq!(Callers::new().rounds(100_000, 0), [100]);
        assert_eq!(Callers::new().rounds(10, 0), [100; 8]);
        assert_eq!(Callers::new().rounds(1_000, 1_000), [100; 8]);
    }

    #[test]
    fn a_batch_counts_once_and_each_refused_step_gets_the_hint() {
        let batch = |error: Error| {
            let mut parts = vec![Err(error); 100];
            parts.insert(0, Ok(ShardAnswer::Written(Reply::Done)));
            Ok(Response::Multi(parts))
        };
        assert_eq!(Callers::overloaded().end(batch(full())), batch(full().retry_after(HINT_MAX)));
        let mut callers = Callers::new();
        for _ in 0..4 {
            assert_eq!(callers.end(batch(full())), batch(full()));
            callers.at += RETRY_AFTER;
        }
    }

    #[test]
    fn other_errors_keep_their_hints() {
        let callers = Callers::overloaded();
        let stopping = Error::from(Reason::Stopping).retry_after(RETRY_AFTER);
        for error in [full().retry_after(ms(7)), full().reason.into(), stopping] {
            assert_eq!(callers.end(Err(error.clone())), Err(error));
        }
    }

    #[test]
    fn requests_that_were_served_before_a_burst_offset_it() {
        let mut callers = Callers::new();
        for _ in 0..10_000 {
            callers.end(Ok(Reply::Done.into())).unwrap();
        }
        assert_eq!(callers.rounds(1_000, 0), [100, 100, 200]);
    }

    #[test]
    fn a_caller_with_a_short_deadline_waits_less() {
        let Callers { hint, at } = Callers::overloaded();
        for (left_ms, hint_ms) in [(600, 300), (0, 100)] {
            let mut result = Err(full());
            hint.on_result(&mut result, at, at + ms(left_ms));
            assert_eq!(result, Err(full().retry_after(ms(hint_ms))));
        }
    }

    #[test]
    fn a_batch_with_a_renewal_keeps_the_short_hint() {
        let renew = Renew { key: "k".into(), owner: "me".into(), token: Version(1), ttl_ms: 1 };
        let steps = vec![TransactionStep::Write(Command::Renew(renew))];
        assert!(keeps_short_hint(&Operation::Multi(Multi { steps, ..Multi::default() })));
        assert!(!keeps_short_hint(&Operation::Multi(Multi::default())));
    }
}
