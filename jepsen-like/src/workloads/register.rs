//! Reads, writes, compare-and-set and deletes of one key: linearizable.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Values, Workload, number};
use crate::check::register::Step;
use crate::check::{Search, Verdict, judge, register};
use crate::history::{Error, History};
use crate::wire::Script;

/// How Redis libraries release a lock.
const DELETE_IF: &str = "
    if redis.call('GET', KEYS[1]) == ARGV[1] then return {redis.call('DEL', KEYS[1])} end
    return {0}";

/// What is asked for. `result` is the value or null of a read, null of a write, whether it happened of a
/// swap and of a conditional delete, and whether the key was there of a delete.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `"read"`
    Read,
    /// `{"write": 5}`
    Write(i64),
    /// `{"swap": [5, 6]}`: to 6 if it is 5.
    Swap(i64, i64),
    /// `"delete"`
    Delete,
    /// `{"delete_if": 5}`: deletes the key if it is 5.
    DeleteIf(i64),
}

/// One operation with its answer, if it says something.
pub fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<Step>> {
    let flag = || answer.map(bool::deserialize).transpose();
    Ok(match op {
        Op::Read => answer.map(Option::deserialize).transpose()?.map(Step::Read),
        Op::Write(value) => Some(Step::Write { value, mortal: false }),
        Op::Swap(from, to) => Some(Step::Swap { from, to, done: flag()? }),
        Op::Delete => Some(Step::Delete { found: flag()? }),
        Op::DeleteIf(value) => Some(Step::DeleteIf { value, done: flag()? }),
    })
}

/// Linearizable, key by key.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History, search: &Search) -> Result<Verdict, Error> {
    let keys = history.by_key(super::Kind::Register, step)?;
    Ok(judge(&keys, |steps| register::check(steps, search)))
}

#[derive(Debug)]
pub struct Clients {
    keys: Keys,
    values: Values,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { keys: Keys::new(name, 6, 150), values: Values::default() }
    }

    async fn read(&self, caller: &mut Caller, key: &str) -> Option<i64> {
        let call = caller.begin(key, &Op::Read);
        let read = caller.wire.get(key).await.map(|value| value.as_deref().map(number));
        call.end(&read);
        read.ok().flatten()
    }

    /// Compares with the value that it has just read, or with another one.
    async fn delete_if(&self, caller: &mut Caller, key: String) {
        let read = self.read(caller, &key).await.unwrap_or(0);
        let value = read.saturating_sub(i64::from(caller.chance(30)));
        let call = caller.begin_script(&key, &Op::DeleteIf(value));
        let (keys, args) = (vec![key], vec![caller.value(value)]);
        let script = Script { text: DELETE_IF, keys, args, read_only: false };
        call.end(&caller.script::<1>(&script).await.map(|[deleted]| deleted > 0));
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.next();
        if caller.chooses_script(30) {
            self.delete_if(caller, key).await;
            return;
        }
        if caller.chance(40) {
            self.read(caller, &key).await;
            return;
        }
        if caller.chance(10) {
            let call = caller.begin(&key, &Op::Delete);
            call.end(&caller.wire.delete(&key).await);
            return;
        }
        let before = if caller.chance(50) { self.read(caller, &key).await } else { None };
        let value = self.values.next();
        match before {
            Some(before) => {
                let call = caller.begin(&key, &Op::Swap(before, value));
                call.end(
                    &caller.wire.swap(&key, &caller.value(before), &caller.value(value)).await,
                );
            }
            None => {
                let call = caller.begin(&key, &Op::Write(value));
                call.end(&caller.wire.set(&key, &caller.value(value), None).await);
            }
        }
    }

    async fn last(&self, caller: &mut Caller) {
        for key in self.keys.all() {
            self.read(caller, &key).await;
        }
    }
}
