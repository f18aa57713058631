//! Values that live for a while: each expires once, neither early nor late, and never comes back.

use std::time::Duration;

use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Kind, Values, Workload, number};
use crate::check::register::Step as Model;
use crate::check::{Finding, Search, Verdict, judge, register};
use crate::history::{Error, History, Timed};

/// What is asked for. `result` is the value or null of a read, null of a write.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"write": {"value": 5, "ttl_ms": 3000}}`
    Write {
        /// The value to write, which no other write uses.
        value: i64,
        /// How long it lives.
        ttl_ms: u64,
    },
    /// `"read"`
    Read,
}

/// One operation with its answer.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Step {
    /// Value and time to live.
    Write(i64, u64),
    /// What was found.
    Read(Option<i64>),
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Step>> {
    Ok(match op {
        Op::Write { value, ttl_ms } => Some(Step::Write(value, ttl_ms)),
        Op::Read => answer.map(Option::deserialize).transpose()?.map(Step::Read),
    })
}

/// How long a value or a lock lives at least, microseconds: its time less the drift of 0.2 % and the millisecond
/// of a stamp.
pub(super) fn shortest_us(ttl_ms: u64) -> i64 {
    let ttl = Duration::from_millis(ttl_ms);
    micros(ttl.saturating_sub(ttl / 500 + Duration::from_millis(1)))
}

/// How long a value lives at most, microseconds: 0.2 % and a second and a quarter more, which is what slow links
/// may cost.
fn longest_us(ttl_ms: u64) -> i64 {
    let ttl = Duration::from_millis(ttl_ms);
    micros(ttl + ttl / 500 + Duration::from_millis(1_250))
}

fn micros(time: Duration) -> i64 {
    i64::try_from(time.as_micros()).unwrap_or(i64::MAX)
}

/// Linearizable where values may expire, and none expires at a wrong time.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History, search: &Search) -> Result<Verdict, Error> {
    let model = |one: &Timed<Step>| Timed {
        step: match one.step {
            Step::Write(value, _) => Model::Write { value, mortal: true },
            Step::Read(value) => Model::Read(value),
        },
        call: one.call,
        returned: one.returned,
        process: one.process,
        at: one.at,
    };
    let keys = history.by_key(Kind::Ttl, step)?;
    Ok(judge(&keys, |steps| {
        let steps_of_model: Vec<_> = steps.iter().map(model).collect();
        times(steps).and(|| register::check(&steps_of_model, search))
    }))
}

/// Nobody deletes: a key that is absent had its time.
fn times(steps: &[Timed<Step>]) -> Finding {
    let written = |one: &Timed<Step>| match one.step {
        Step::Write(_, ttl_ms) => Some(ttl_ms),
        Step::Read(_) => None,
    };
    for read in steps {
        let Step::Read(seen) = read.step else { continue };
        let Some(value) = seen else {
            // The last write before it, or any that may have come later: none was over yet.
            let lives = |one: &&Timed<Step>| {
                written(one).is_none_or(|ttl_ms| {
                    read.returned < one.call.saturating_add(shortest_us(ttl_ms))
                })
            };
            let known = steps
                .iter()
                .filter(|one| written(one).is_some() && one.before(read))
                .max_by_key(|one| one.call);
            let Some(known) = known else { continue };
            let mut later =
                steps.iter().filter(|one| !one.before(known) && one.call <= read.returned);
            if lives(&known) && later.all(|one| lives(&one)) {
                return Finding::wrong("it expired too early", [known, read]);
            }
            continue;
        };
        let write =
            steps.iter().find(|one| matches!(one.step, Step::Write(own, _) if own == value));
        if let Some(write) = write
            && let Some(ttl_ms) = written(write)
            && read.call > write.returned.saturating_add(longest_us(ttl_ms))
        {
            return Finding::wrong("it lived too long", [write, read]);
        }
    }
    Finding::Fine
}

#[derive(Debug)]
pub struct Clients {
    keys: Keys,
    values: Values,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { keys: Keys::new(name, 8, 120), values: Values::default() }
    }

    async fn read(&self, caller: &mut Caller, key: &str) {
        let call = caller.begin(key, &Op::Read);
        call.end(&caller.wire.get(key).await.map(|value| value.as_deref().map(number)));
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.next();
        if caller.chance(75) {
            self.read(caller, &key).await;
            return;
        }
        let value = self.values.next();
        let ttl_ms = [500, 2_000, 4_000, 8_000][caller.random.random_range(0..4)];
        let call = caller.begin(&key, &Op::Write { value, ttl_ms });
        let ttl = Some(Duration::from_millis(ttl_ms));
        call.end(&caller.wire.set(&key, &caller.value(value), ttl).await);
    }

    async fn last(&self, caller: &mut Caller) {
        for key in self.keys.all() {
            self.read(caller, &key).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Times in milliseconds.
    fn run(steps: &[(Step, i64, i64)]) -> Finding {
        let one = |(at, (step, call, returned)): (usize, &(Step, i64, i64))| Timed {
            step: *step,
            call: call * 1_000,
            returned: returned.saturating_mul(1_000),
            process: 0,
            at,
        };
        times(&steps.iter().enumerate().map(one).collect::<Vec<_>>())
    }

    #[test]
    fn a_value_ends_in_time() {
        let write = (Step::Write(1, 8_000), 0, 10);
        let (gone, there) = (Step::Read(None), Step::Read(Some(1)));
        assert_eq!(run(&[write, (there, 9_000, 9_001), (gone, 7_982, 7_983)]), Finding::Fine);
        assert!(matches!(run(&[write, (gone, 7_981, 7_982)]), Finding::Wrong(..)), "too early");
        assert!(matches!(run(&[write, (there, 9_500, 9_501)]), Finding::Wrong(..)), "too late");
        // The second one, of which nothing is known, may have come and gone.
        let short = (Step::Write(2, 500), 1_000, i64::MAX);
        assert_eq!(run(&[write, short, (gone, 6_000, 6_001)]), Finding::Fine);
    }
}
