//! Workers with a socket time-out: Redis clients send `BRPOP`, and leave if the reply is late. The other clients push.
//!
//! Every acknowledged job is delivered or still queued, once. Only the failure of a node excuses a double
//! ([`doubles`]). Nothing excuses a loss, except before an upgrade is finished: level 5 has `at-most-once`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_client::shared::clock::now;
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Kind, Values, Workload, number};
use crate::check::{Finding, Verdict, doubles, judge};
use crate::history::{Error, History, Timed};
use crate::wire::Wire;

const QUEUES: usize = 6;
/// The socket time-out of most pops. The others leave within about one commit.
const PATIENCE: Duration = Duration::from_secs(1);
const HASTE_US_MAX: u64 = 3_000;
/// How long the last reads wait for jobs that are still being put back.
const PUT_BACK_WAIT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"push": 5}`
    Push(i64),
    /// Answers the job, or null.
    Pop,
    /// Answers the queued jobs, after all workers have ended.
    Read,
}

enum WorkerStep {
    Push(i64),
    Delivered(i64),
    Abandoned,
    /// A delivery whose job has returned, because its node failed.
    PutBack,
    Queued(Vec<i64>),
}

impl WorkerStep {
    fn queued(&self) -> &[i64] {
        if let WorkerStep::Queued(jobs) = self { jobs } else { &[] }
    }
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<WorkerStep>> {
    Ok(match (op, answer) {
        (Op::Push(job), _) => Some(WorkerStep::Push(job)),
        (Op::Pop, None) => Some(WorkerStep::Abandoned),
        (Op::Pop, Some(answer)) => Option::deserialize(answer)?.map(WorkerStep::Delivered),
        (Op::Read, None) => None,
        (Op::Read, Some(answer)) => Some(WorkerStep::Queued(Vec::deserialize(answer)?)),
    })
}

/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    let upgrades = history.faults.iter().filter(|fault| fault.fault == "upgrade");
    let excused_until = upgrades.map(|fault| fault.until_us.cast_signed()).max().unwrap_or(0);
    let mut queues = history.by_key(Kind::Workers, step)?;
    let delivered = |event: &Timed<WorkerStep>| match event.step {
        WorkerStep::Delivered(job) => Some(job),
        _ => None,
    };
    let undo = |pop: &mut Timed<WorkerStep>| pop.step = WorkerStep::PutBack;
    doubles::excuse(history, &mut queues, delivered, WorkerStep::queued, undo);
    Ok(judge(&queues, |all| check_queue(all, excused_until)))
}

fn check_queue(all: &[Timed<WorkerStep>], excused_until: i64) -> Finding {
    let (mut pushes, mut seen, mut last, mut excused) = (BTreeMap::new(), Vec::new(), None, 0);
    for event in all {
        match &event.step {
            WorkerStep::Push(job) => _ = pushes.insert(*job, event),
            WorkerStep::Delivered(job) => seen.push((*job, event)),
            WorkerStep::Abandoned => excused += usize::from(event.call < excused_until),
            WorkerStep::PutBack => {}
            WorkerStep::Queued(jobs) => last = Some((jobs, event)),
        }
    }
    let Some((queued, read)) = last else {
        return Finding::GaveUp("the queue was not read at the end".to_owned());
    };
    for (job, event) in seen.into_iter().chain(queued.iter().map(|job| (*job, read))) {
        if pushes.remove(&job).is_none() {
            return Finding::wrong(format!("{job} is doubled, or was never pushed"), [event]);
        }
    }
    pushes.retain(|_, push| push.returned < i64::MAX);
    match pushes.first_key_value().filter(|_| pushes.len() > excused) {
        Some((job, push)) => {
            Finding::wrong(format!("{} jobs are lost, such as {job}", pushes.len()), [*push, read])
        }
        None => Finding::Fine,
    }
}

#[derive(Debug)]
pub struct Clients {
    /// Each queue, and its jobs that are acknowledged and not delivered.
    queues: [(String, Mutex<BTreeSet<i64>>); QUEUES],
    values: Values,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        let queues = std::array::from_fn(|at| (format!("{name}:{at}"), Mutex::default()));
        Clients { queues, values: Values::default() }
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let (queue, waiting) = &self.queues[caller.random.random_range(0..QUEUES)];
        let haste = Duration::from_micros(caller.random.random_range(0..HASTE_US_MAX));
        let (patience, job) =
            (if caller.chance(20) { haste } else { PATIENCE }, self.values.next());
        let op = if matches!(caller.wire, Wire::Resp(_)) { Op::Pop } else { Op::Push(job) };
        let call = caller.begin(queue, &op);
        if let Wire::Resp(wire) = &mut caller.wire {
            let reply = wire.call_or_leave(&["BRPOP", queue, "0"], patience).await;
            let popped = reply.map(|reply| reply.last().map(|text| number(text)));
            if let Ok(Some(job)) = &popped {
                waiting.lock().remove(job);
            }
            return call.end(&popped);
        }
        // Before the push: a worker may get the job before its producer gets the reply.
        waiting.lock().insert(job);
        let pushed = caller.wire.call(&["LPUSH", queue, &job.to_string()]).await;
        if pushed.is_err() {
            waiting.lock().remove(&job);
        }
        call.end(&pushed.map(drop));
    }

    async fn last(&self, caller: &mut Caller) {
        let until = now() + PUT_BACK_WAIT;
        for (queue, waiting) in &self.queues {
            loop {
                let call = caller.begin(queue, &Op::Read);
                let read = caller.wire.call(&["LRANGE", queue, "0", "-1"]).await;
                let read = read.map(|all| Vec::from_iter(all.iter().map(|text| number(text))));
                call.end(&read);
                let Ok(queued) = read.map(BTreeSet::from_iter) else { return };
                if waiting.lock().is_subset(&queued) || now() >= until {
                    break;
                }
                tokio::time::sleep(POLL).await;
            }
        }
    }
}
