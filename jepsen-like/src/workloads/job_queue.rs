//! Job queues: producers push, and consumers wait in `BLPOP` or `BLMOVE`. Each queue is drained at the end. The
//! workload `cross-move` has only moves, to destinations without a hash tag.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Caller, Keys, Kind, Values, Workload, number};
use crate::check::fifo::{self, QueueStep};
use crate::check::{Verdict, doubles, judge};
use crate::history::{Error, History, Timed};

/// Timeouts of a consumer and of the drain, seconds.
const WAIT: &str = "0.3";
const DRAIN_WAIT: &str = "0.01";

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"push": 5}`
    Push(i64),
    /// Answers the element, or null.
    Pop,
    /// Pops an element and appends it to the queue's destination. Answers the element, or null.
    Move,
    /// Answers the elements of the destination.
    ReadMoved,
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<QueueStep>> {
    Ok(Some(match (op, answer) {
        (Op::Push(value), _) => QueueStep::Push(value),
        (Op::Pop, None) => QueueStep::MayHavePutBack,
        (Op::Move, None) => QueueStep::MayHaveTaken,
        (Op::Pop | Op::Move, Some(answer)) => {
            Option::deserialize(answer)?.map_or(QueueStep::Empty, QueueStep::Took)
        }
        (Op::ReadMoved, None) => return Ok(None),
        (Op::ReadMoved, Some(answer)) => QueueStep::Moved(Vec::deserialize(answer)?),
    }))
}

/// See [`fifo`] and [`doubles`].
///
/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History, kind: Kind) -> Result<Verdict, Error> {
    let mut queues = history.by_key(kind, step)?;
    let popped = |event: &Timed<QueueStep>| match event.step {
        QueueStep::Took(job) if history.operations[event.at].op == "pop" => Some(job),
        _ => None,
    };
    let undo = |pop: &mut Timed<QueueStep>| {
        (pop.step, pop.returned) = (QueueStep::MayHavePutBack, i64::MAX);
    };
    doubles::excuse(history, &mut queues, popped, |_| &[], undo);
    Ok(judge(&queues, fifo::check))
}

#[derive(Debug)]
pub struct Clients {
    /// The queues of each kind of consumer.
    queues: [(Op, Keys); 2],
    values: Values,
}

impl Clients {
    /// On keys that begin so.
    pub fn new(name: &str, workload: Kind) -> Clients {
        let first = if workload.spans_shards() { (Op::Move, "take") } else { (Op::Pop, "pop") };
        let keys = |(op, kind)| (op, Keys::new(&format!("{name}:{kind}"), 2, 200));
        Clients { queues: [first, (Op::Move, "move")].map(keys), values: Values::default() }
    }
}

/// Returns whether it got an element.
async fn take(caller: &mut Caller, queue: &str, op: Op, wait: &str) -> bool {
    let destination = caller.kind.key(queue, "moved");
    let args: &[&str] = match op {
        Op::Move => &["BLMOVE", queue, &destination, "LEFT", "RIGHT", wait],
        _ => &["BLPOP", queue, wait],
    };
    let call = caller.begin(queue, &op);
    let taken = caller.wire.call(args).await.map(|reply| reply.last().map(|text| number(text)));
    call.end(&taken);
    matches!(taken, Ok(Some(_)))
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let (op, keys) = &self.queues[usize::from(caller.chance(50))];
        let queue = keys.next();
        // More consumers than producers, so that they wait.
        if caller.chance(55) {
            take(caller, &queue, *op, WAIT).await;
            return;
        }
        // A wide element gives the list its large form, and a pop a reply that is pinned.
        let (value, width) = (self.values.next(), if caller.chance(30) { 2_000 } else { 1 });
        let call = caller.begin(&queue, &Op::Push(value));
        let pushed = caller.wire.call(&["RPUSH", &queue, &format!("{value:0width$}")]).await;
        call.end(&pushed.map(drop));
    }

    async fn last(&self, caller: &mut Caller) {
        for (op, keys) in &self.queues {
            for queue in keys.all() {
                while take(caller, &queue, *op, DRAIN_WAIT).await {}
                if *op == Op::Move {
                    let call = caller.begin(&queue, &Op::ReadMoved);
                    let destination = caller.kind.key(&queue, "moved");
                    let moved = caller.wire.call(&["LRANGE", &destination, "0", "-1"]).await;
                    call.end(&moved.map(|all| Vec::from_iter(all.iter().map(|text| number(text)))));
                }
            }
        }
    }
}
