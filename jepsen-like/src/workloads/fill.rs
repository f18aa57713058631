//! One caller fills a missing key for all, while others delete it: nothing is stored over what came after the
//! right to fill was given.

use std::time::Duration;

use raftcache_client::{FillAnswer, FillOptions, GetOrFillOptions};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Kind, Values, Workload, number};
use crate::check::register::Step as Model;
use crate::check::{Finding, Search, Verdict, judge, register};
use crate::history::{Error, History, Timed};
use crate::wire::{Answered, Failure};

/// What is asked for.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `"get_or_fill"`: the value, or the right to fill it. `result` is a [`Given`].
    GetOrFill,
    /// `{"fill": {"token": 7, "value": 5}}`. `result` is null.
    Fill {
        /// The fill token that `GetOrFill` returned.
        token: u64,
        /// The value to store, which no other fill uses.
        value: i64,
    },
    /// `"delete"`. `result` says whether the key was there.
    Delete,
    /// `"read"`. `result` is the value or null.
    Read,
}

/// Answer to [`Op::GetOrFill`].
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Given {
    /// `{"hit": 5}`: the value.
    Hit(i64),
    /// `{"fill": 7}`: the key is absent, and this token gives the right to fill it.
    Fill(u64),
    /// `"busy"`: somebody else has it.
    Busy,
}

/// One operation with its answer.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Step {
    /// Who was given the right to fill saw that the key was absent.
    Given(Given),
    /// Token and value.
    Fill(u64, i64),
    /// Whether the key was there.
    Delete(Option<bool>),
    /// What was found.
    Read(Option<i64>),
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Step>> {
    Ok(match op {
        Op::GetOrFill => answer.map(Given::deserialize).transpose()?.map(Step::Given),
        Op::Fill { token, value } => Some(Step::Fill(token, value)),
        Op::Delete => Some(Step::Delete(answer.map(bool::deserialize).transpose()?)),
        Op::Read => answer.map(Option::deserialize).transpose()?.map(Step::Read),
    })
}

/// Linearizable; and no fill is older than what it is stored over.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History, search: &Search) -> Result<Verdict, Error> {
    let model = |one: &Timed<Step>| {
        let step = match one.step {
            Step::Given(Given::Busy) => return None,
            Step::Given(Given::Hit(value)) => Model::Read(Some(value)),
            Step::Given(Given::Fill(_)) => Model::Read(None),
            Step::Fill(_, value) => Model::Write { value, mortal: false },
            Step::Delete(found) => Model::Delete { found },
            Step::Read(value) => Model::Read(value),
        };
        let Timed { call, returned, process, at, .. } = *one;
        Some(Timed { step, call, returned, process, at })
    };
    let keys = history.by_key(Kind::Fill, step)?;
    Ok(judge(&keys, |steps| {
        let steps_of_model: Vec<_> = steps.iter().filter_map(model).collect();
        fresh(steps).and(|| register::check(&steps_of_model, search))
    }))
}

/// Nothing happened to the key between the moment when a token was given and that of its fill.
fn fresh(steps: &[Timed<Step>]) -> Finding {
    for fill in steps {
        let Step::Fill(token, _) = fill.step else { continue };
        // One without an answer may have been refused.
        if fill.returned == i64::MAX {
            continue;
        }
        let Some(right) = steps.iter().find(|one| one.step == Step::Given(Given::Fill(token)))
        else {
            return Finding::wrong("a fill under a token that nobody was given", [fill]);
        };
        let changes = |one: &&Timed<Step>| match one.step {
            Step::Delete(_) => true,
            Step::Fill(..) => one.at != fill.at,
            Step::Given(_) | Step::Read(_) => false,
        };
        let between = |one: &&Timed<Step>| right.before(one) && one.before(fill);
        if let Some(other) = steps.iter().filter(changes).find(between) {
            let why = "it was stored, although something had happened since its token was given";
            return Finding::wrong(why, [right, other, fill]);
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
        Clients { keys: Keys::new(name, 4, 120), values: Values::default() }
    }

    async fn fill(&self, caller: &mut Caller, key: &str, token: u64) {
        // Working it out takes a while, in which others may change what it is made of.
        tokio::time::sleep(Duration::from_millis(if caller.chance(50) { 0 } else { 30 })).await;
        let value = self.values.next();
        let call = caller.begin_grpc(key, &Op::Fill { token, value });
        let filled =
            caller.client.fill(key, token, caller.value(value), FillOptions::default()).await;
        call.end(&filled.map(|_| ()).map_err(Failure::from));
    }

    async fn get_or_fill(&self, caller: &mut Caller, key: &str) {
        let call = caller.begin_grpc(key, &Op::GetOrFill);
        let options =
            GetOrFillOptions { wait: Duration::from_millis(200), ..GetOrFillOptions::default() };
        let value = |bytes: &[u8]| number(&String::from_utf8_lossy(bytes));
        let given: Answered<Given> = match caller.client.get_or_fill(key, options).await {
            Ok(FillAnswer::Hit(found) | FillAnswer::Stale { found, .. }) => {
                Ok(Given::Hit(value(found.value.as_bytes())))
            }
            Ok(FillAnswer::Fill { token, .. }) => Ok(Given::Fill(token)),
            Ok(FillAnswer::Busy) => Ok(Given::Busy),
            Err(error) => Err(Failure::from(error).of_read()),
        };
        call.end(&given);
        if let Ok(Given::Fill(token)) = given {
            self.fill(caller, key, token).await;
        }
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.next();
        if caller.chance(60) {
            self.get_or_fill(caller, &key).await;
        } else if caller.chance(50) {
            let call = caller.begin(&key, &Op::Delete);
            call.end(&caller.wire.delete(&key).await);
        } else {
            let call = caller.begin(&key, &Op::Read);
            call.end(&caller.wire.get(&key).await.map(|value| value.as_deref().map(number)));
        }
    }

    async fn last(&self, caller: &mut Caller) {
        for key in self.keys.all() {
            let call = caller.begin(&key, &Op::Read);
            call.end(&caller.wire.get(&key).await.map(|value| value.as_deref().map(number)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fill_is_not_stored_over_a_delete() {
        let run = |delete: (i64, i64)| {
            let steps = [
                (Step::Given(Given::Fill(7)), 0, 10),
                (Step::Delete(Some(false)), delete.0, delete.1),
                (Step::Fill(7, 1), 40, 50),
            ];
            let one = |(at, (step, call, returned))| Timed { step, call, returned, process: 0, at };
            fresh(&steps.into_iter().enumerate().map(one).collect::<Vec<_>>())
        };
        assert_eq!(run((5, 45)), Finding::Fine);
        assert!(matches!(run((20, 30)), Finding::Wrong(_, shown) if shown == [0, 1, 2]));
    }
}
