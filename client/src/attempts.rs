//! The client's retry rules, without IO. They are defined only here (INV-5, INV-6).

use std::time::Duration;

use super::error::{Error, Failure, TLS};
use super::options::Options;
use crate::Outcome;
use crate::shared::backoff::Backoff;

/// Hints followed in a row without a pause: two nodes that point at each other must not make a
/// busy loop.
const HINTS_IN_A_ROW_MAX: u32 = 3;

/// Up to this many `no_quorum` errors, a minority of five replicas, are blamed on the node, and their `retry_after` is
/// ignored.
const CUT_OFF_MAX: u32 = 2;

/// TLS failures in a row that are blamed on single nodes. One more ends the operation: waiting does not help.
const TLS_FAILURES_MAX: u32 = 2;

/// What to do after an attempt that failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Next {
    /// Give up with this error.
    Answer(Error),
    /// Try at this node now: its id and address.
    Follow(u64, String),
    /// Try again after this long.
    Pause(Duration),
}

/// The retry state of one operation.
#[derive(Debug)]
pub(super) struct Attempts {
    write: bool,
    attempts_max: u32,
    made: u32,
    hints_in_a_row: u32,
    /// Answers `no_quorum` so far.
    cut_off: u32,
    tls_failures_in_a_row: u32,
    backoff: Backoff,
    /// The first failure after which a write may have been applied. Once set it stays: a later
    /// attempt that is rejected says nothing of the earlier one.
    unknown: Option<Failure>,
    last: Option<Failure>,
}

impl Attempts {
    pub fn new(write: bool, options: &Options) -> Self {
        Attempts {
            write,
            attempts_max: options.attempts_max,
            made: 0,
            hints_in_a_row: 0,
            cut_off: 0,
            tls_failures_in_a_row: 0,
            backoff: Backoff::new(options.pause_min, options.pause_max),
            unknown: None,
            last: None,
        }
    }

    /// Attempts that failed so far.
    pub fn made(&self) -> u32 {
        self.made
    }

    /// Whether an earlier attempt of a write has an unknown outcome.
    pub fn may_have_applied(&self) -> bool {
        self.unknown.is_some()
    }

    /// The error of a step that failed permanently while the others may be retried. An unknown outcome stays unknown.
    pub fn final_error(&self, failure: Failure, write: bool) -> Error {
        let lost = self.unknown.is_some() || failure.outcome == Outcome::Unknown;
        Error {
            outcome: if write && lost { Outcome::Unknown } else { Outcome::Rejected },
            reason: failure.reason,
            message: failure.message,
            field: failure.field,
            operation: failure.operation,
            retry_after: failure.retry_after,
            attempts: self.made + 1,
        }
    }

    /// Records a failed attempt and decides what follows; `random` is in 0 to 1.
    pub fn failed(&mut self, failure: Failure, random: f64) -> Next {
        self.made += 1;
        if failure.operation.is_some() {
            // The shard remembers an undone batch under its request id, so no lost attempt can apply it.
            self.unknown = None;
        }
        if self.write && self.unknown.is_none() && failure.outcome == Outcome::Unknown {
            self.unknown = Some(failure.clone());
        }
        self.tls_failures_in_a_row =
            if failure.reason == TLS { self.tls_failures_in_a_row + 1 } else { 0 };
        let next = match &failure.leader {
            _ if self.tls_failures_in_a_row > TLS_FAILURES_MAX => None,
            _ if !failure.again() || self.made >= self.attempts_max => None,
            Some((node, address))
                if !address.is_empty() && self.hints_in_a_row < HINTS_IN_A_ROW_MAX =>
            {
                self.hints_in_a_row += 1;
                Some(Next::Follow(*node, address.clone()))
            }
            _ => {
                self.hints_in_a_row = 0;
                self.cut_off += u32::from(failure.is_cut_off());
                let others_may_serve = failure.is_cut_off() && self.cut_off <= CUT_OFF_MAX;
                let asked = failure.retry_after.filter(|_| !others_may_serve);
                Some(Next::Pause(self.pause(asked, random)))
            }
        };
        self.last = Some(failure);
        next.unwrap_or_else(|| Next::Answer(self.error(None)))
    }

    /// The node's `retry_after` is the minimum; jitter only lengthens it.
    fn pause(&mut self, asked: Option<Duration>, random: f64) -> Duration {
        let own = self.backoff.spread(random);
        asked.map_or(own, |asked| own.max(asked.mul_f64(1.0 + random / 4.0)))
    }

    /// The error when the deadline leaves no time for another attempt.
    pub fn out_of_time(&self) -> Error {
        self.error(Some("the deadline passed"))
    }

    fn error(&self, because: Option<&str>) -> Error {
        let reason = match (&self.unknown, &self.last) {
            // Reads change nothing.
            (Some(unknown), _) => unknown,
            (None, Some(last)) => last,
            (None, None) => return Error::rejected("deadline", because.unwrap_or("no attempt")),
        };
        let mut message = reason.message.clone();
        if let (Some(_), Some(last)) = (&self.unknown, &self.last)
            && last.message != reason.message
        {
            message = format!("{message}; then {}: {}", last.reason, last.message);
        }
        if let Some(because) = because {
            message = format!("{because}; {message}");
        }
        // A lost attempt names no field. The refusal after it may.
        let at_fault = self.last.as_ref().filter(|_| reason.field.is_empty());
        let outcome = if self.unknown.is_some() { Outcome::Unknown } else { Outcome::Rejected };
        Error {
            outcome,
            reason: reason.reason.clone(),
            message,
            field: at_fault.unwrap_or(reason).field.clone(),
            operation: reason.operation,
            retry_after: self.last.as_ref().and_then(|last| last.retry_after),
            attempts: self.made,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempts(write: bool) -> Attempts {
        Attempts::new(write, &Options { attempts_max: 5, ..Options::new(["a:1"]) })
    }

    fn told(reason: &str, outcome: Outcome, retryable: bool) -> Failure {
        Failure {
            outcome,
            reason: reason.to_owned(),
            message: reason.to_owned(),
            field: String::new(),
            operation: None,
            retry_after: None,
            retryable,
            leader: None,
            silent: false,
            unasked: false,
        }
    }

    fn answer(next: Next) -> Error {
        match next {
            Next::Answer(error) => error,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn once_unknown_a_write_stays_unknown() {
        let mut write = attempts(true);
        let lost = Failure::silent(true, "connection reset");
        assert!(matches!(write.failed(lost, 0.5), Next::Pause(_)));
        let error = answer(write.failed(told("too_large", Outcome::Rejected, false), 0.5));
        assert_eq!((error.outcome, error.reason.as_str()), (Outcome::Unknown, "lost"));
        assert!(error.message.contains("then too_large"), "{error}");
        assert_eq!(error.attempts, 2);

        let mut read = attempts(false);
        read.failed(Failure::silent(true, "connection reset"), 0.5);
        assert_eq!(read.out_of_time().outcome, Outcome::Rejected, "a read changes nothing");
    }

    #[test]
    fn what_was_never_sent_is_rejected() {
        let mut write = attempts(true);
        for _ in 0..4 {
            let refused = Failure::silent(false, "connection refused");
            assert!(matches!(write.failed(refused, 0.5), Next::Pause(_)));
        }
        let error = answer(write.failed(Failure::silent(false, "connection refused"), 0.5));
        assert_eq!((error.outcome, error.attempts), (Outcome::Rejected, 5), "bounded");
        assert_eq!(attempts(true).out_of_time().outcome, Outcome::Rejected);
    }

    #[test]
    fn hints_are_followed_a_few_times_and_then_with_a_pause() {
        let mut write = Attempts::new(true, &Options::new(["a:1"]));
        let hint = || Failure {
            leader: Some((2, "b:2".to_owned())),
            ..told("not_leader", Outcome::Rejected, true)
        };
        for _ in 0..HINTS_IN_A_ROW_MAX {
            assert_eq!(write.failed(hint(), 0.5), Next::Follow(2, "b:2".to_owned()));
        }
        assert!(matches!(write.failed(hint(), 0.5), Next::Pause(_)));
        let nowhere = Failure { leader: Some((2, String::new())), ..hint() };
        assert!(matches!(write.failed(nowhere, 0.5), Next::Pause(_)));
    }

    #[test]
    fn pauses_grow_are_drawn_and_honour_what_a_node_asks_for() {
        let options = Options { attempts_max: 100, ..Options::new(["a:1"]) };
        let mut pauses = Vec::new();
        let mut write = Attempts::new(true, &options);
        for _ in 0..40 {
            match write.failed(told("no_leader", Outcome::Rejected, true), 0.0) {
                Next::Pause(pause) => pauses.push(pause),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(pauses[0], options.pause_min / 2);
        assert!(pauses.is_sorted());
        assert_eq!(pauses[39], options.pause_max / 2);
        let asked = Duration::from_secs(2);
        let full = Failure {
            retry_after: Some(asked),
            ..told("resource_exhausted", Outcome::Rejected, true)
        };
        assert_eq!(write.failed(full.clone(), 0.0), Next::Pause(asked));
        assert_eq!(write.failed(full, 1.0), Next::Pause(asked.mul_f64(1.25)));
    }

    #[test]
    fn a_lost_quorum_is_waited_for_once_more_than_a_minority_tells_of_it() {
        let (mut write, asked) = (attempts(true), Duration::from_secs(1));
        let cut_off =
            Failure { retry_after: Some(asked), ..told("no_quorum", Outcome::Rejected, true) };
        for _ in 0..CUT_OFF_MAX {
            let next = write.failed(cut_off.clone(), 0.0);
            assert!(matches!(next, Next::Pause(pause) if pause < asked / 10), "{next:?}");
        }
        assert_eq!(write.failed(cut_off, 0.0), Next::Pause(asked));
    }

    #[test]
    fn a_refused_certificate_is_tried_at_few_nodes() {
        let (mut write, expired) = (attempts(true), Failure::tls(false, "expired".to_owned()));
        for _ in 0..TLS_FAILURES_MAX {
            assert!(matches!(write.failed(expired.clone(), 0.5), Next::Pause(_)));
        }
        assert_eq!(answer(write.failed(expired, 0.5)).reason, TLS);
    }

    #[test]
    fn a_wrong_request_is_told_at_once() {
        let mut write = attempts(true);
        let error = answer(write.failed(told("invalid_argument", Outcome::Rejected, false), 0.5));
        assert_eq!((error.attempts, error.outcome), (1, Outcome::Rejected));
        let expired = told("session_expired", Outcome::Unknown, false);
        assert_eq!(answer(attempts(true).failed(expired, 0.5)).outcome, Outcome::Unknown);
    }
}
