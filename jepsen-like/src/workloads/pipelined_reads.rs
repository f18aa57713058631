//! Pipelines that read a short and a long string of one slot in turn. One transaction appends a byte to both, so each
//! read tells how many transactions it has seen. The replies exceed what one frame between nodes carries.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Kind, Workload};
use crate::check::{Finding, Verdict, judge};
use crate::history::{Error, History, Timed};
use crate::wire::{Answered, Command, Failure, Grpc, Reply, Wire};

const PADDING_BYTES: usize = 50_000;
const READS: usize = 60;
/// Appends that a reader sends while its pipeline runs, however low the rate of the run is.
const APPENDS_BESIDE: usize = 6;

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    Append,
    /// Answers the number of appends that each read has seen.
    Read,
}

/// `None` is an append.
type SeenAppends = Option<Vec<usize>>;

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<SeenAppends>> {
    match op {
        Op::Append => Ok(Some(None)),
        Op::Read => answer.map(|answer| Vec::deserialize(answer).map(Some)).transpose(),
    }
}

/// No read of a pipeline sees fewer appends than the one before it, or than were acknowledged before the pipeline.
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Pipeline, step)?, of_key))
}

fn of_key(steps: &[Timed<SeenAppends>]) -> Finding {
    let appends = || steps.iter().filter(|one| one.step.is_none());
    for read in steps {
        let Some(seen) = &read.step else { continue };
        if !seen.is_sorted() {
            return Finding::wrong("a read shows an older state than the one before it", [read]);
        }
        let least = appends().filter(|append| append.before(read)).count();
        let most = appends().filter(|append| !read.before(append)).count();
        if seen.iter().any(|count| !(least..=most).contains(count)) {
            return Finding::wrong(format!("it must show {least} to {most} appends"), [read]);
        }
    }
    Finding::Fine
}

#[derive(Debug)]
pub struct Clients {
    keys: Keys,
    /// The keys whose long string exists. parking_lot: never held across an await.
    padded: Mutex<BTreeSet<String>>,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { keys: Keys::new(name, 1, 1_000), padded: Mutex::default() }
    }
}

fn strings_of(key: &str) -> [String; 2] {
    ["short", "long"].map(|name| format!("{{{key}}}:{name}"))
}

async fn read(caller: &mut Caller, key: &str) {
    let commands =
        Vec::from_iter(strings_of(key).into_iter().cycle().take(READS).map(Command::Get));
    let call = caller.begin(key, &Op::Read);
    let appends = |reply: Answered<Reply>| match reply? {
        Reply::Text(text) => {
            Ok(text.unwrap_or_default().bytes().rev().take_while(|byte| *byte == b'+').count())
        }
        _ => Err(Failure::unknown("no value")),
    };
    let seen: Answered<Vec<usize>> =
        caller.wire.batch(&commands).await.into_iter().map(appends).collect();
    call.end(&seen);
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.next();
        let strings = strings_of(&key);
        let commands = strings.clone().map(|string| Command::Append(string, "+".to_owned()));
        if !self.padded.lock().contains(&key) {
            if caller.wire.claim(&strings[1], &"x".repeat(PADDING_BYTES)).await.is_ok() {
                self.padded.lock().insert(key);
            }
        } else if caller.chance(8) {
            let calls = [(); APPENDS_BESIDE].map(|()| caller.begin_grpc(&key, &Op::Append));
            let mut wire = Wire::Grpc(Grpc(caller.client.clone()));
            let append = async {
                let mut appended: Answered<()> = Ok(());
                for call in calls {
                    appended = match appended {
                        Ok(()) => wire.atomic(&commands).await.map(drop),
                        Err(_) => Err(Failure::rejected("not sent")),
                    };
                    call.end(&appended);
                }
            };
            tokio::join!(Box::pin(read(caller, &key)), Box::pin(append));
        } else {
            let call = caller.begin(&key, &Op::Append);
            call.end(&caller.wire.atomic(&commands).await.map(drop));
        }
    }

    async fn last(&self, caller: &mut Caller) {
        for key in self.keys.all() {
            read(caller, &key).await;
        }
    }
}
