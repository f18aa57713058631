//! Consumer groups. Consumers die between a delivery and its `XACK`, or leave a blocked read, and others claim their jobs.
//! [`deliveries`] has the rule. The simulation runs the same consumers over its own [`ConsumerLink`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, FOREIGN, Kind, Values, Workload, number};
use crate::check::deliveries::{self, DeliveryStep};
use crate::check::{Verdict, judge};
use crate::history::{Error, History};
use crate::wire::Wire;

const STREAMS: usize = 6;
/// The only field of an entry.
const FIELD: &str = "job";
/// A consumer that leaves a read does so within about one commit.
const HASTE_US_MAX: u64 = 3_000;
/// Ends the last reads of a group that never becomes empty.
const DRAIN_ROUNDS_MAX: usize = 1_000;

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"add": 5}`
    Add(i64),
    /// Answers new jobs.
    Read,
    /// Answers the consumer's own pending jobs.
    Reread,
    /// Answers pending jobs of any consumer.
    Claim,
    /// Answers 1 if the job was pending, else 0.
    Ack(i64),
    /// Answers the number of pending jobs.
    Pending,
}

impl Op {
    /// What a history keeps of the strings and numbers of a reply.
    pub fn answer(self, reply: &[String]) -> Value {
        match self {
            Op::Add(_) => Value::Null,
            Op::Read | Op::Reread | Op::Claim => {
                entries(reply).into_iter().map(|(_, job)| job).collect()
            }
            Op::Ack(_) | Op::Pending => reply.first().map_or(FOREIGN, |count| number(count)).into(),
        }
    }

    /// # Errors
    /// If the answer is none of this operation.
    pub fn step(self, answer: Option<&Value>) -> serde_json::Result<Option<DeliveryStep>> {
        let count = || answer.map(u64::deserialize).transpose();
        let jobs = || answer.map(Vec::<i64>::deserialize).transpose();
        Ok(match self {
            Op::Add(job) => Some(DeliveryStep::Add(job)),
            Op::Read => jobs()?.map(DeliveryStep::New),
            Op::Reread | Op::Claim => jobs()?.map(DeliveryStep::Again),
            Op::Ack(job) => {
                Some(DeliveryStep::Ack { job, was_pending: count()?.map(|count| count > 0) })
            }
            Op::Pending => count()?.map(DeliveryStep::Pending),
        })
    }
}

/// The ids and jobs in a reply.
fn entries(reply: &[String]) -> Vec<(&str, i64)> {
    let found = reply.windows(3).filter(|entry| entry[1] == FIELD);
    found.map(|entry| (entry[0].as_str(), number(&entry[2]))).collect()
}

/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Consumers, Op::step)?, deliveries::check))
}

/// Connects a consumer to a cluster and to a history.
pub trait ConsumerLink {
    /// The id that `XADD` gets.
    const NEW_ID: &'static str = "*";

    /// A random number.
    fn below(&mut self, bound: u64) -> u64;

    /// Sends a command whose arguments have no spaces, and records it. Returns the strings and numbers of its reply.
    fn send(
        &mut self,
        stream: &str,
        op: Op,
        line: &str,
    ) -> impl Future<Output = Option<Vec<String>>>;
}

/// The command that creates a stream and its group.
pub fn create_group(stream: &str) -> String {
    format!("xgroup create {stream} g 0 mkstream")
}

/// Adds `job`, or takes some jobs. `None` if an operation failed.
pub async fn work<L: ConsumerLink>(link: &mut L, stream: &str, job: i64) -> Option<()> {
    let (name, count) = (link.below(8), 1 + link.below(3));
    let read = format!("xreadgroup group g c{name} count {count}");
    let (op, line) = match link.below(10) {
        0..4 => (Op::Add(job), format!("xadd {stream} {} {FIELD} {job}", L::NEW_ID)),
        4..6 => (Op::Read, format!("{read} block 300 streams {stream} >")),
        6 => (Op::Read, format!("{read} streams {stream} >")),
        7 => (Op::Reread, format!("{read} streams {stream} 0")),
        _ => (
            Op::Claim,
            format!("xautoclaim {stream} g c{name} {} 0 count {count}", 200 * link.below(3)),
        ),
    };
    let reply = link.send(stream, op, &line).await?;
    let dies = link.below(4) == 0;
    acknowledge(link, stream, if dies { &[] } else { &reply }).await.map(drop)
}

/// Returns the number of jobs in the reply.
async fn acknowledge(
    link: &mut impl ConsumerLink,
    stream: &str,
    reply: &[String],
) -> Option<usize> {
    let taken = entries(reply);
    for (id, job) in &taken {
        link.send(stream, Op::Ack(*job), &format!("xack {stream} g {id}")).await?;
    }
    Some(taken.len())
}

/// Takes and acknowledges all jobs, after the other consumers have ended. `None` if that failed.
pub async fn drain(link: &mut impl ConsumerLink, stream: &str) -> Option<()> {
    let read = format!("xreadgroup group g last count 100 streams {stream} >");
    let claim = format!("xautoclaim {stream} g last 0 0");
    for _ in 0..DRAIN_ROUNDS_MAX {
        let mut taken = 0;
        for (op, line) in [(Op::Read, &read), (Op::Claim, &claim)] {
            let reply = link.send(stream, op, line).await?;
            taken += acknowledge(link, stream, &reply).await?;
        }
        if taken == 0 {
            return link.send(stream, Op::Pending, &format!("xpending {stream} g")).await.map(drop);
        }
    }
    None
}

impl ConsumerLink for Caller {
    fn below(&mut self, bound: u64) -> u64 {
        self.random.random_range(0..bound)
    }

    async fn send(&mut self, stream: &str, op: Op, line: &str) -> Option<Vec<String>> {
        let args = Vec::from_iter(line.split(' '));
        let leaves = args.contains(&"block") && self.chance(30);
        let haste = Duration::from_micros(self.below(HASTE_US_MAX));
        let call = self.begin(stream, &op);
        let reply = match &mut self.wire {
            Wire::Resp(wire) if leaves => wire.call_or_leave(&args, haste).await,
            wire => wire.call(&args).await,
        };
        call.end(&reply.clone().map(|reply| op.answer(&reply)));
        reply.ok()
    }
}

#[derive(Debug)]
pub struct Clients {
    /// Each stream, and whether its group is known to exist. It is not created again, which would hide its loss.
    streams: [(String, AtomicBool); STREAMS],
    values: Values,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str) -> Clients {
        let streams = std::array::from_fn(|at| (format!("{name}:{at}"), AtomicBool::new(false)));
        Clients { streams, values: Values::default() }
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let (stream, has_group) = &self.streams[caller.random.random_range(0..STREAMS)];
        if has_group.load(Ordering::Relaxed) {
            work(caller, stream, self.values.next()).await;
            return;
        }
        // Another client, or an attempt without a reply, may have created it. So the count decides.
        _ = caller.wire.call(&Vec::from_iter(create_group(stream).split(' '))).await;
        let count = caller.send(stream, Op::Pending, &format!("xpending {stream} g")).await;
        has_group.fetch_or(count.is_some(), Ordering::Relaxed);
    }

    async fn last(&self, caller: &mut Caller) {
        for (stream, has_group) in &self.streams {
            if has_group.load(Ordering::Relaxed) {
                drain(caller, stream).await;
            }
        }
    }
}
