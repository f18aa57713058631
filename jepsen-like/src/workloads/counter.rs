//! Increments by one, and reads of the sum: each increment that was answered happened once, each of which
//! nothing is known at most once, in an order that real time allows.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Kind, Workload, number};
use crate::check::layers::out_of_order;
use crate::check::{Finding, Verdict, judge};
use crate::history::{Error, History, Timed};
use crate::wire::Script;

/// Not `INCR`: a script that ran on an old state must lose an increment.
const INCREMENT: &str = "
    local sum = tonumber(redis.call('GET', KEYS[1]) or 0) + 1
    redis.call('SET', KEYS[1], sum)
    return {sum}";

/// What is asked for. `result` is the sum, of a read null if the key is absent.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `"increment"`: by 1.
    Increment,
    /// `"read"`
    Read,
}

/// One operation with its answer.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Step {
    /// The sum after it; nothing if it is not known.
    Increment(Option<i64>),
    /// The sum.
    Read(i64),
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Step>> {
    Ok(match op {
        Op::Increment => Some(Step::Increment(answer.map(i64::deserialize).transpose()?)),
        Op::Read => {
            let sum: Option<Option<i64>> = answer.map(Option::deserialize).transpose()?;
            sum.map(|sum| Step::Read(sum.unwrap_or(0)))
        }
    })
}

/// Linearizable, which for a counter that tells its sums takes no search.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Counter, step)?, of_key))
}

fn of_key(steps: &[Timed<Step>]) -> Finding {
    let mut made: BTreeMap<i64, &Timed<Step>> = BTreeMap::new();
    for one in steps {
        let Step::Increment(Some(sum)) = one.step else { continue };
        if let Some(other) = made.insert(sum, one) {
            return Finding::wrong(format!("two increments made {sum}"), [one, other]);
        }
    }
    missing(steps, &made).and(|| {
        let layer = |one: &Timed<Step>| match one.step {
            Step::Increment(sum) => Some(sum?.saturating_mul(2)),
            Step::Read(sum) => Some(sum.saturating_mul(2).saturating_add(1)),
        };
        let layers = steps.iter().filter_map(|one| Some((layer(one)?, one)));
        match out_of_order(layers) {
            Some((less, more)) => {
                Finding::wrong("the sum had been more before this was called", [less, more])
            }
            None => Finding::Fine,
        }
    })
}

/// Sums that nobody was told of were made by increments of which nothing is known: one each, called before
/// anybody had seen that much.
fn missing(steps: &[Timed<Step>], made: &BTreeMap<i64, &Timed<Step>>) -> Finding {
    let mut unknown: Vec<i64> =
        steps.iter().filter(|one| one.step == Step::Increment(None)).map(|one| one.call).collect();
    unknown.sort_unstable();
    let sum_of = |one: &Timed<Step>| match one.step {
        Step::Increment(sum) => sum,
        Step::Read(sum) => Some(sum),
    };
    let mut by_sum: Vec<(i64, &Timed<Step>)> =
        steps.iter().filter_map(|one| Some((sum_of(one)?, one))).collect();
    by_sum.sort_by_key(|(sum, _)| *sum);
    // Of those who saw this much or more, who was answered first.
    let mut first: Vec<&Timed<Step>> = by_sum.iter().map(|(_, one)| *one).collect();
    for at in (1..first.len()).rev() {
        if first[at].returned < first[at - 1].returned {
            first[at - 1] = first[at];
        }
    }
    if let Some((sum, one)) = by_sum.first()
        && (*sum < 0 || (*sum == 0 && made.contains_key(&0)))
    {
        return Finding::wrong(format!("a sum of {sum}, and nobody takes anything away"), [*one]);
    }
    let (mut used, mut sum) = (0, 0);
    for (at, (seen, _)) in by_sum.iter().enumerate() {
        while sum < *seen {
            sum += 1;
            if made.contains_key(&sum) {
                continue;
            }
            // This increment was called before anybody had been told of its sum.
            if unknown.get(used).is_none_or(|call| *call > first[at].returned) {
                let why = format!(
                    "a sum of {seen} or more, which takes more increments than were called by then"
                );
                return Finding::wrong(why, [first[at]]);
            }
            used += 1;
        }
    }
    Finding::Fine
}

#[derive(Debug)]
pub struct Clients {
    keys: Keys,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { keys: Keys::new(name, 6, 500) }
    }

    async fn read(&self, caller: &mut Caller, key: &str) {
        let call = caller.begin(key, &Op::Read);
        call.end(&caller.wire.get(key).await.map(|sum| sum.as_deref().map(number)));
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.next();
        if caller.chance(30) {
            self.read(caller, &key).await;
            return;
        }
        if caller.chooses_script(60) {
            let call = caller.begin_script(&key, &Op::Increment);
            let script =
                Script { text: INCREMENT, keys: vec![key], args: Vec::new(), read_only: false };
            call.end(&caller.script::<1>(&script).await.map(|[sum]| sum));
            return;
        }
        let call = caller.begin(&key, &Op::Increment);
        call.end(&caller.wire.increment(&key, 1).await);
    }

    async fn last(&self, caller: &mut Caller) {
        for key in self.keys.all() {
            self.read(caller, &key).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use porcupine_rs::{CheckResult, Model, Operation, check_operations_timeout};
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[derive(Clone)]
    struct Sum;

    impl Model for Sum {
        type State = i64;
        type Op = Step;
        type Metadata = ();

        fn init() -> i64 {
            0
        }

        fn step(sum: &i64, step: &Step) -> (bool, i64) {
            match step {
                Step::Increment(told) => (told.is_none_or(|told| told == sum + 1), sum + 1),
                Step::Read(seen) => (seen == sum, *sum),
            }
        }
    }

    /// A few increments and reads at random times, with answers that are right or nearly so.
    fn random(seed: u64) -> Vec<Timed<Step>> {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut sum = 0;
        let one = |at| {
            let call = 4 * i64::try_from(at).unwrap() + random.random_range(0..12);
            let returned = call + random.random_range(0..12);
            let wrong =
                if random.random_range(0..12) == 0 { random.random_range(-1..2) } else { 0 };
            let step = match random.random_range(0..6) {
                0 => Step::Increment(None),
                1..4 => Step::Increment(Some(sum + 1 + wrong)),
                _ => Step::Read(sum + wrong),
            };
            if matches!(step, Step::Increment(_)) && random.random_range(0..8) > 0 {
                sum += 1;
            }
            let returned = if step == Step::Increment(None) { i64::MAX } else { returned };
            Timed { step, call, returned, process: 0, at }
        };
        (0..8).map(one).collect()
    }

    #[test]
    fn it_says_what_a_search_says() {
        let (mut fine, mut wrong) = (0, 0);
        for seed in 0..4_000 {
            let steps = random(seed);
            let operation = |one: &Timed<Step>| Operation::<Sum> {
                client_id: None,
                call_time: one.call,
                return_time: one.returned,
                op: one.step,
                metadata: None,
            };
            let all: Vec<_> = steps.iter().map(operation).collect();
            let found = check_operations_timeout(&all, Duration::from_secs(60));
            let own = of_key(&steps);
            assert_eq!(
                own == Finding::Fine,
                found == CheckResult::Ok,
                "{seed}: {own:?} {steps:#?}"
            );
            *(if own == Finding::Fine { &mut fine } else { &mut wrong }) += 1;
        }
        assert!(fine > 400 && wrong > 400, "{fine} fine and {wrong} wrong: too few of one kind");
    }
}
