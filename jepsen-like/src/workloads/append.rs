//! Transactions over three lists: each part appends an element or reads a list. All of a
//! transaction happens at one moment, and real time is kept (strictly serializable). The workload `append` keeps a list in
//! a string, and `list` in a Redis list. `cross-list` has both forms and no hash tags (INV-9).

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Kind, Values, Workload, elements, number};
use crate::check::cycles::{self, Part, Transaction};
use crate::check::{Verdict, judge};
use crate::history::{Error, History};
use crate::wire::{Answered, Command, Reply};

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
/// Fails as [`History::by_key`] does.
pub fn check(history: &History, kind: Kind) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(kind, step)?, cycles::check))
}

#[derive(Debug)]
pub struct Clients {
    kind: Kind,
    keys: Keys,
    values: Values,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str, kind: Kind) -> Clients {
        Clients { kind, keys: Keys::new(name, 4, 150), values: Values::default() }
    }

    async fn transact(&self, caller: &mut Caller, group: &str, ops: &[Op]) {
        let call = caller.begin(group, &ops);
        let is_even = group.ends_with(['0', '2', '4', '6', '8']);
        let lists = match (self.kind, is_even) {
            (Kind::List, _) | (Kind::CrossList, true) => on_lists(caller, group, ops).await,
            _ => on_strings(caller, group, ops).await,
        };
        let seen = |(op, list): (&Op, Vec<i64>)| matches!(op, Op::Read(_)).then_some(list);
        call.end(&lists.map(|lists| ops.iter().zip(lists).map(seen).collect::<Vec<_>>()));
    }
}

async fn on_strings(caller: &mut Caller, group: &str, ops: &[Op]) -> Answered<Vec<Vec<i64>>> {
    let key = |at: u32| caller.kind.key(group, at);
    let command = |op: &Op| match *op {
        Op::Append(at, element) => Command::Append(key(at), caller.element(element)),
        Op::Read(at) => Command::Get(key(at)),
    };
    let commands: Vec<Command> = ops.iter().map(command).collect();
    let list = |reply: Reply| elements(reply.text().as_deref());
    Ok(caller.wire.atomic(&commands).await?.into_iter().map(list).collect())
}

async fn on_lists(caller: &mut Caller, group: &str, ops: &[Op]) -> Answered<Vec<Vec<i64>>> {
    let key = |at: u32| caller.kind.key(group, at);
    let command = |op: &Op| match *op {
        Op::Append(at, element) => {
            // The first list stays small, the second changes its form half way, and the third takes several pages.
            let width = [1, 30, 300][at as usize];
            vec!["RPUSH".to_owned(), key(at), format!("{element:0width$}")]
        }
        Op::Read(at) => vec!["LRANGE".to_owned(), key(at), "0".to_owned(), "-1".to_owned()],
    };
    let commands: Vec<Vec<String>> = ops.iter().map(command).collect();
    let list = |reply: &Vec<String>| reply.iter().map(|text| number(text)).collect();
    Ok(caller.wire.atomic_calls(&commands).await?.iter().map(list).collect())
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
        // Operations of one shard must respect the locks of the others.
        if self.kind.spans_shards() && caller.chance(30) {
            ops.truncate(1);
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
