//! A producer stores a job's payload and then queues the job's id, in one pipeline and without a hash tag. A worker that
//! pops the id must find the payload (INV-9). Producers of other protocols send a script.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Kind, Values, Workload, number};
use crate::check::{Finding, Verdict, doubles, judge};
use crate::history::{Error, History, Timed};
use crate::wire::Wire;

/// Timeout of a worker, seconds.
const WAIT: &str = "0.1";

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"push": 5}`
    Push(i64),
    /// Answers the job and whether its payload exists, or null.
    Pop,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum JobStep {
    Push(i64),
    Popped {
        job: i64,
        has_payload: bool,
    },
    /// A pop whose job has returned, because its node failed.
    PutBack,
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<JobStep>> {
    Ok(match (op, answer) {
        (Op::Push(job), _) => Some(JobStep::Push(job)),
        (Op::Pop, None) => None,
        (Op::Pop, Some(answer)) => Option::<(i64, bool)>::deserialize(answer)?
            .map(|(job, has_payload)| JobStep::Popped { job, has_payload }),
    })
}

/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    let mut queues = history.by_key(Kind::CrossPop, step)?;
    // A pop without its payload stays, to be found.
    let popped = |event: &Timed<JobStep>| match event.step {
        JobStep::Popped { job, has_payload: true } => Some(job),
        _ => None,
    };
    doubles::excuse(history, &mut queues, popped, |_| &[], |pop| pop.step = JobStep::PutBack);
    Ok(judge(&queues, check_jobs))
}

/// Each job is popped at most once, and has its payload. A pipeline is no transaction: if it failed, its second command
/// may have run without the first.
pub fn check_jobs(all: &[Timed<JobStep>]) -> Finding {
    let mut pushes = BTreeMap::new();
    for event in all {
        if let JobStep::Push(job) = event.step {
            pushes.insert(job, event);
        }
    }
    let mut finding = Finding::GaveUp("no job was popped".to_owned());
    for pop in all {
        let JobStep::Popped { job, has_payload } = pop.step else { continue };
        let Some(push) = pushes.remove(&job) else {
            return Finding::wrong(format!("{job} is doubled, or was never pushed"), [pop]);
        };
        if !has_payload && push.returned < i64::MAX {
            return Finding::wrong(format!("{job} was popped before its payload"), [push, pop]);
        }
        finding = Finding::Fine;
    }
    finding
}

#[derive(Debug)]
pub struct Clients {
    queue: String,
    values: Values,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients { queue: name.to_owned(), values: Values::default() }
    }

    async fn push(&self, caller: &mut Caller) {
        let (queue, job) = (&self.queue, self.values.next());
        let commands = [format!("HSET {queue}:{job} payload 1"), format!("LPUSH {queue} {job}")]
            .map(|line| Vec::from_iter(line.split(' ').map(str::to_owned)));
        let call = caller.begin(queue, &Op::Push(job));
        let pushed = match &mut caller.wire {
            Wire::Resp(wire) => wire.pipeline(&commands).await,
            wire => wire.atomic_calls(&commands).await.map(drop),
        };
        call.end(&pushed);
    }

    /// Returns whether it got a job.
    async fn pop(&self, caller: &mut Caller) -> bool {
        let (queue, call) = (self.queue.as_str(), caller.begin(&self.queue, &Op::Pop));
        let popped = caller.wire.call(&["BRPOP", queue, WAIT]).await;
        let found = match popped.map(|reply| reply.last().map(|text| number(text))) {
            Ok(Some(job)) => {
                let read = caller.wire.call(&["HGET", &format!("{queue}:{job}"), "payload"]).await;
                read.map(|payload| Some((job, !payload.is_empty())))
            }
            other => other.map(|_| None),
        };
        call.end(&found);
        matches!(found, Ok(Some(_)))
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        // More pops than pushes, so that workers wait and read at once.
        let pushes_percent = if matches!(caller.wire, Wire::Resp(_)) { 60 } else { 10 };
        if caller.chance(pushes_percent) {
            self.push(caller).await;
        } else {
            self.pop(caller).await;
        }
    }

    async fn last(&self, caller: &mut Caller) {
        while self.pop(caller).await {}
    }
}
