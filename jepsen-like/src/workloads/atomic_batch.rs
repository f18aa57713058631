//! Several keys at once, over all shards: each is read or written by itself, and is linearizable by itself.
//! A history has each of them as an operation of its own; those of one batch have one process and one time.

/// The operations of `register`. This workload uses neither `swap` nor `delete_if`.
pub use super::register::Op;
use super::{Caller, Keys, Kind, Values, Workload, number};
use crate::check::{Search, Verdict, judge, register};
use crate::history::{Error, History};
use crate::wire::{Answered, Command, Failure, Reply};

/// Linearizable, key by key.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History, search: &Search) -> Result<Verdict, Error> {
    let keys = history.by_key(Kind::Batch, super::register::step)?;
    Ok(judge(&keys, |steps| register::check(steps, search)))
}

/// Keys of a batch.
const TOGETHER: usize = 4;

#[derive(Debug)]
pub struct Clients {
    keys: Keys,
    values: Values,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { keys: Keys::new(name, 12, 150), values: Values::default() }
    }

    async fn all(&self, caller: &mut Caller, ops: &[(String, Op)]) {
        let command = |(key, op): &(String, Op)| match op {
            Op::Write(value) | Op::Swap(_, value) => {
                Command::Set(key.clone(), caller.value(*value))
            }
            Op::Read => Command::Get(key.clone()),
            Op::Delete | Op::DeleteIf(_) => Command::Delete(key.clone()),
        };
        let commands: Vec<Command> = ops.iter().map(command).collect();
        let calls: Vec<_> = ops.iter().map(|(key, op)| caller.begin(key, op)).collect();
        let replies = caller.wire.batch(&commands).await;
        let missing = std::iter::repeat_with(|| Err(Failure::unknown("no answer")));
        for (call, reply) in calls.into_iter().zip(replies.into_iter().chain(missing)) {
            match reply {
                Ok(Reply::Text(value)) => call.end(&Ok(value.as_deref().map(number))),
                Ok(Reply::Found(found)) => call.end(&Ok(found)),
                Ok(Reply::Done | Reply::Number(_)) => call.end(&Ok(())),
                Err(failure) => call.end(&Answered::<()>::Err(failure)),
            }
        }
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let mut ops: Vec<(String, Op)> = Vec::new();
        for _ in 0..TOGETHER {
            let key = self.keys.next();
            // Others take keys meanwhile: one may come round again.
            if ops.iter().any(|(other, _)| *other == key) {
                continue;
            }
            let op = match caller.chance(50) {
                true => Op::Read,
                false if caller.chance(10) => Op::Delete,
                false => Op::Write(self.values.next()),
            };
            ops.push((key, op));
        }
        self.all(caller, &ops).await;
    }

    async fn last(&self, caller: &mut Caller) {
        let all: Vec<_> = self.keys.all().into_iter().map(|key| (key, Op::Read)).collect();
        for some in all.chunks(TOGETHER) {
            self.all(caller, some).await;
        }
    }
}
