//! Reads of any replica, which say how old what they show may be: it is no older. One process writes, in
//! order; the others read.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Kind, Workload, number};
use crate::check::{Finding, Verdict, judge};
use crate::history::{Error, History, Timed};

/// What is asked for.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"write": 5}`: one process, each value larger than the one before. `result` is null.
    Write(i64),
    /// `{"read": {"staleness_ms": 1000}}`. `result` is the value, or null, and the age that is claimed,
    /// milliseconds: `[5, 120]`.
    Read {
        /// At most so old.
        staleness_ms: u64,
    },
}

/// One operation with its answer.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Step {
    /// Larger than all before.
    Write(i64),
    /// What was shown, and how old it may be.
    Read(Option<i64>, u64),
    /// Answered, although its age is over the milliseconds that were asked for.
    TooOld(u64),
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Step>> {
    Ok(match op {
        Op::Write(value) => Some(Step::Write(value)),
        Op::Read { staleness_ms } => {
            let shown: Option<(Option<i64>, u64)> =
                answer.map(Deserialize::deserialize).transpose()?;
            shown.map(|(value, age_ms)| match age_ms > staleness_ms {
                true => Step::TooOld(staleness_ms),
                false => Step::Read(value, age_ms),
            })
        }
    })
}

/// A read claims no more age than was asked for, and sees what had been acknowledged before that age.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Bounded, step)?, of_key))
}

/// Ages are whole milliseconds.
const ROUNDING_US: i64 = 2_000;

fn of_key(steps: &[Timed<Step>]) -> Finding {
    let writes = || {
        steps.iter().filter_map(|one| match one.step {
            Step::Write(value) => Some((value, one)),
            Step::Read(..) | Step::TooOld(_) => None,
        })
    };
    for read in steps {
        let (shown, age_ms) = match read.step {
            Step::Write(_) => continue,
            Step::Read(shown, age_ms) => (shown, age_ms),
            Step::TooOld(asked_ms) => {
                return Finding::wrong(format!("older than the {asked_ms} ms asked for"), [read]);
            }
        };
        let age_us = i64::try_from(age_ms).unwrap_or(i64::MAX).saturating_mul(1_000);
        let as_of = read.call.saturating_sub(age_us).saturating_sub(ROUNDING_US);
        let last = writes().filter(|(_, one)| one.returned < as_of).max_by_key(|(value, _)| *value);
        if let Some((value, write)) = last
            && shown.is_none_or(|shown| shown < value)
        {
            let why = format!("older than the {age_ms} ms that it claims");
            return Finding::wrong(why, [write, read]);
        }
        let from = shown.map(|shown| writes().find(|(value, _)| *value == shown));
        if let Some(from) = from
            && from.is_none_or(|(_, write)| read.before(write))
        {
            return Finding::wrong("nobody had written it", [read]);
        }
    }
    Finding::Fine
}

#[derive(Debug)]
pub struct Clients {
    name: String,
    /// A write of which nothing is known may come after a later one: then another key begins.
    key: AtomicU64,
    value: AtomicI64,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { name: name.to_owned(), key: AtomicU64::new(0), value: AtomicI64::new(0) }
    }

    async fn read(&self, caller: &mut Caller, key: u64, staleness: Duration) {
        let key = format!("{}:{key}", self.name);
        let staleness_ms = u64::try_from(staleness.as_millis()).unwrap_or(u64::MAX);
        let call = caller.begin(&key, &Op::Read { staleness_ms });
        let read = caller.wire.bounded(&key, staleness).await;
        call.end(&read.map(|(value, age)| {
            // Rounded up: younger than it says would be a false claim.
            (value.as_deref().map(number), age.as_micros().div_ceil(1_000) as u64)
        }));
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let key = self.key.load(Ordering::Relaxed);
        if caller.number > 0 {
            // Who is only promised a bound takes it for the age.
            let staleness = match caller.wire {
                crate::wire::Wire::Resp(_) => caller.staleness(),
                _ => Duration::from_millis([50, 500, 2_000][caller.random.random_range(0..3)]),
            };
            return self.read(caller, key, staleness).await;
        }
        // As often as the others together.
        for _ in 0..4 {
            let key = self.key.load(Ordering::Relaxed);
            let value = self.value.fetch_add(1, Ordering::Relaxed) + 1;
            let name = format!("{}:{key}", self.name);
            let call = caller.begin(&name, &Op::Write(value));
            let written = caller.wire.set(&name, &caller.value(value), None).await;
            if written.as_ref().is_err_and(|failure| failure.unknown) || value % 200 == 0 {
                self.key.fetch_add(1, Ordering::Relaxed);
            }
            call.end(&written);
        }
    }

    async fn last(&self, caller: &mut Caller) {
        for key in 0..=self.key.load(Ordering::Relaxed) {
            self.read(caller, key, caller.staleness()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claimed_age_is_true() {
        // Milliseconds.
        let run = |shown, age_ms| {
            let steps = [
                (Step::Write(1), 0, 10),
                (Step::Write(2), 100, 110),
                (Step::Read(shown, age_ms), 200, 201),
            ];
            let one = |(at, (step, call, returned)): (usize, (Step, i64, i64))| Timed {
                step,
                call: call * 1_000,
                returned: returned * 1_000,
                process: 0,
                at,
            };
            of_key(&steps.into_iter().enumerate().map(one).collect::<Vec<_>>())
        };
        assert_eq!(run(Some(2), 0), Finding::Fine);
        assert_eq!(run(Some(1), 100), Finding::Fine);
        assert!(matches!(run(Some(1), 50), Finding::Wrong(_, shown) if shown == [1, 2]));
        assert!(matches!(run(None, 100), Finding::Wrong(_, shown) if shown == [0, 2]));
        assert!(matches!(run(Some(3), 100), Finding::Wrong(..)), "nobody wrote it");
    }
}
