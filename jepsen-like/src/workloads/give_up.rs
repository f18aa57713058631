//! A client gives up on a write, and closes its connection or cancels its call. It repeats the write at the shard's leader,
//! and deletes the key. If a paused node held the first write, the key must not return (docs/adr/0022-clients-wait.md).
//!
//! Until the last reads there are only writes. So no read hides a shard that takes no writes from `--outage-max`.

use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Kind, Values, Workload};
use crate::check::{Finding, Verdict, judge};
use crate::history::{Error, History, Timed};
use crate::wire::{Failure, Grpc, Wire};

/// The timeout that the guide for Sentinel clients recommends.
const PATIENCE: Duration = Duration::from_millis(500);
/// Fills the buffers of a log within seconds while its disk hangs.
const VALUE_BYTES: usize = 16 * 1024;

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    Set,
    Delete,
    /// Answers true or false.
    Exists,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum KeyStep {
    Written,
    GivenUp,
    Deleted,
    Exists(bool),
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<KeyStep>> {
    Ok(match (op, answer) {
        (Op::Set, Some(_)) => Some(KeyStep::Written),
        (Op::Set, None) => Some(KeyStep::GivenUp),
        (Op::Delete, Some(_)) => Some(KeyStep::Deleted),
        (Op::Exists, Some(answer)) => Some(KeyStep::Exists(bool::deserialize(answer)?)),
        (Op::Delete | Op::Exists, None) => None,
    })
}

/// Only pauses are judged: under other faults, `docs/guarantees.md` leaves a window in which a write may run late.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    let pauses = Vec::from_iter(history.faults.iter().filter(|fault| fault.fault == "pause"));
    let ended_in_pause = |write: &Timed<KeyStep>| {
        let ended_us = history.operations[write.at].return_us.unwrap_or(u64::MAX);
        pauses.iter().any(|pause| (pause.from_us..=pause.until_us).contains(&ended_us))
    };
    let mut keys = history.by_key(Kind::GiveUp, step)?;
    keys.retain(|_, all| of_step(all, KeyStep::GivenUp).all(&ended_in_pause));
    let needed = [KeyStep::GivenUp, KeyStep::Deleted, KeyStep::Exists(false)];
    let is_tested =
        keys.values().any(|all| needed.iter().all(|step| of_step(all, *step).next().is_some()));
    Ok(match judge(&keys, check_key) {
        Verdict::Valid if !pauses.is_empty() && !is_tested => {
            Verdict::Unknown("no client gave up during a pause and deleted its key".to_owned())
        }
        verdict => verdict,
    })
}

fn of_step(all: &[Timed<KeyStep>], step: KeyStep) -> impl Iterator<Item = &Timed<KeyStep>> {
    all.iter().filter(move |one| one.step == step)
}

/// One process owns the key, and never writes it after the delete.
fn check_key(all: &[Timed<KeyStep>]) -> Finding {
    let Some(delete) = of_step(all, KeyStep::Deleted).next() else { return Finding::Fine };
    if of_step(all, KeyStep::Exists(true)).any(|read| delete.before(read)) {
        return Finding::wrong("the key has returned after its delete", all);
    }
    Finding::Fine
}

#[derive(Debug)]
pub struct Clients {
    name: String,
    values: Values,
    /// Keys whose first write failed. The lock is never held across an await.
    repeated: Mutex<Vec<String>>,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { name: name.to_owned(), values: Values::default(), repeated: Mutex::default() }
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let key = format!("{}:{}", self.name, self.values.next());
        let value = "v".repeat(VALUE_BYTES);
        let mut leader = Wire::Grpc(Grpc(caller.client.clone()));
        let call = caller.begin(&key, &Op::Set);
        // Dropping the write closes its connection, or cancels its call.
        let first =
            tokio::time::timeout(PATIENCE, Box::pin(caller.wire.set(&key, &value, None))).await;
        let first = first.unwrap_or_else(|_| Err(Failure::unknown("gave up")));
        call.end(&first);
        if first.is_err() {
            self.repeated.lock().push(key.clone());
            let call = caller.begin_grpc(&key, &Op::Set);
            call.end(&Box::pin(leader.set(&key, &value, None)).await);
        }
        let call = caller.begin_grpc(&key, &Op::Delete);
        call.end(&Box::pin(leader.delete(&key)).await);
    }

    async fn last(&self, caller: &mut Caller) {
        let keys = self.repeated.lock().clone();
        for key in keys {
            let call = caller.begin(&key, &Op::Exists);
            call.end(&caller.wire.get(&key).await.map(|value| value.is_some()));
        }
    }
}
