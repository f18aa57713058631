//! Transactions over three lists of one shard: each part appends an element or reads a list. All of a
//! transaction happens at one moment, and real time is kept (strictly serializable).

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Kind, Values, Workload, elements};
use crate::check::cycles::{self, Part, Transaction};
use crate::check::{Verdict, judge};
use crate::history::{Error, History};
use crate::wire::Command;

/// Lists of a group.
const LISTS: u32 = 3;

/// A part of a transaction; an operation is an array of them. `result` is an array as long: the elements of
/// a read, null of an append.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"append": [0, 5]}`: 5 to list 0.
    Append(u32, i64),
    /// `{"read": 0}`
    Read(u32),
}

fn step(ops: Vec<Op>, answer: Option<&Value>) -> serde_json::Result<Option<Transaction>> {
    let answers: Option<Vec<Option<Vec<i64>>>> =
        answer.map(Deserialize::deserialize).transpose()?;
    if answers.as_ref().is_some_and(|answers| answers.len() != ops.len()) {
        return Err(serde::de::Error::custom("other answers than parts"));
    }
    let part = |(at, op): (usize, &Op)| match *op {
        Op::Append(list, element) => Part::Append(list, element),
        Op::Read(list) => Part::Read(list, answers.as_ref().and_then(|all| all[at].clone())),
    };
    Ok(Some(ops.iter().enumerate().map(part).collect()))
}

/// No circle of transactions that would each have to come before the next.
///
/// # Errors
/// As [`History::by_key`].
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Append, step)?, cycles::check))
}

#[derive(Debug)]
pub struct Clients {
    keys: Keys,
    values: Values,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { keys: Keys::new(name, 4, 150), values: Values::default() }
    }

    async fn transact(&self, caller: &mut Caller, group: &str, ops: &[Op]) {
        let list = |list: u32| format!("{{{group}}}:{list}");
        let command = |op: &Op| match *op {
            Op::Append(at, element) => Command::Append(list(at), format!("{element},")),
            Op::Read(at) => Command::Get(list(at)),
        };
        let commands: Vec<Command> = ops.iter().map(command).collect();
        let call = caller.begin(group, &ops);
        let replies = caller.wire.atomic(&commands).await;
        let seen = |(op, reply): (&Op, crate::wire::Reply)| match op {
            Op::Append(..) => None,
            Op::Read(_) => Some(elements(reply.text().as_deref())),
        };
        call.end(&replies.map(|replies| ops.iter().zip(replies).map(seen).collect::<Vec<_>>()));
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let group = self.keys.next();
        let first = u32::from(caller.chance(50)) + u32::from(caller.chance(50));
        let mut ops = Vec::new();
        for list in 0..if caller.chance(50) { 2 } else { 3 } {
            let list = (first + list) % LISTS;
            if caller.chance(50) {
                ops.push(Op::Append(list, self.values.next()));
            }
            if ops.is_empty() || caller.chance(50) {
                ops.push(Op::Read(list));
            }
        }
        self.transact(caller, &group, &ops).await;
    }

    async fn last(&self, caller: &mut Caller) {
        let all: Vec<Op> = (0..LISTS).map(Op::Read).collect();
        for group in self.keys.all() {
            self.transact(caller, &group, &all).await;
        }
    }
}
