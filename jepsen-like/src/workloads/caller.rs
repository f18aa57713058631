//! One process: its connection, its pace, and the history it writes.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_client::Client;
use raftcache_client::shared::clock::{Instant, now};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::Serialize;
use serde_json::Value;

use super::Kind;
use crate::history::{Fault, Line, Operation, Outcome, WORK_UNTIL_US};
use crate::spilling::large_value;
use crate::wire::{Answered, Failure, Grpc, Script, ScriptMode, Wire};

/// Writes a history as it happens, so that what is known survives whatever happens to the run.
pub struct Book {
    began: Instant,
    /// Held to write a line.
    output: Mutex<Output>,
    shard_of: ShardOf,
    /// Clients stop before their time is over.
    work_ended: AtomicBool,
}

type ShardOf = Box<dyn Fn(&str) -> Option<u32> + Send + Sync>;

struct Output {
    file: Box<dyn Write + Send>,
    failed: Option<std::io::Error>,
}

impl std::fmt::Debug for Book {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Book").field("began", &self.began).finish_non_exhaustive()
    }
}

impl Book {
    /// The run begins now.
    pub fn new(
        file: impl Write + Send + 'static,
        shard_of: impl Fn(&str) -> Option<u32> + Send + Sync + 'static,
    ) -> Book {
        let output = Mutex::new(Output { file: Box::new(file), failed: None });
        Book {
            began: now(),
            output,
            shard_of: Box::new(shard_of),
            work_ended: AtomicBool::new(false),
        }
    }

    /// Microseconds since the run began.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Writes a line. That it cannot be written is told at the end, by [`Book::close`].
    pub fn write(&self, line: &Line) {
        let mut output = self.output.lock();
        let Output { file, failed } = &mut *output;
        if failed.is_none() {
            let text = serde_json::to_string(line).map_err(std::io::Error::from);
            *failed = text.and_then(|text| writeln!(file, "{text}")).err();
        }
    }

    /// Notes a fault that is over.
    pub fn fault(&self, fault: &str, target: &str, from_us: u64) {
        let (fault, target) = (fault.to_owned(), target.to_owned());
        self.write(&Line::Fault(Fault { fault, target, from_us, until_us: self.now_us() }));
    }

    /// Notes something about the run as a whole.
    pub fn fact(&self, name: &str, value: impl Into<Value>) {
        self.write(&Line::Run { run: [(name.to_owned(), value.into())].into() });
    }

    /// Clients stop working now, although time is left. Only their last reads follow.
    pub fn end_work(&self) {
        self.work_ended.store(true, Ordering::Relaxed);
        self.fact(WORK_UNTIL_US, self.now_us());
    }

    /// Whether [`Book::end_work`] was called.
    pub fn work_ended(&self) -> bool {
        self.work_ended.load(Ordering::Relaxed)
    }

    /// All is written.
    ///
    /// # Errors
    /// If a line could not be.
    pub fn close(&self) -> std::io::Result<()> {
        let mut output = self.output.lock();
        match output.failed.take() {
            Some(error) => Err(error),
            None => output.file.flush(),
        }
    }
}

/// How a process works.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// When it ends.
    pub ends: Instant,
    /// Between two steps, on average.
    pub pause: Duration,
    /// All processes begin their steps at the same moments, so that their reads meet.
    pub together: bool,
    /// How old a bounded read may be; at least what the nodes have for `READONLY`.
    pub staleness: Duration,
    /// The cluster is at level 6 from the start, so every pipeline keeps its order, and locks have waiters and breaks.
    pub is_at_level_6: bool,
    /// Whether values are large enough to be compressed and spilled.
    pub large_values: bool,
}

/// One process. It does one thing at a time.
#[derive(Debug)]
pub struct Caller {
    /// Unique in the run.
    pub process: u32,
    /// From 0, within the workload.
    pub number: usize,
    pub wire: Wire,
    /// For what only gRPC has.
    pub client: Client,
    /// Decides what it does.
    pub random: SmallRng,
    pace: Pace,
    pub(super) kind: Kind,
    book: Arc<Book>,
    failures: Arc<AtomicU64>,
}

/// An operation that is under way. One that is dropped never returned.
#[derive(Debug)]
pub struct Call {
    operation: Option<Operation>,
    book: Arc<Book>,
    /// The caller's count of operations that were rejected, or ended without an outcome.
    failures: Arc<AtomicU64>,
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(operation) = self.operation.take() {
            self.book.write(&Line::Operation(operation));
        }
    }
}

impl Call {
    /// It has ended so.
    pub fn end<T: Serialize>(mut self, answered: &Answered<T>) {
        let Some(mut operation) = self.operation.take() else { return };
        operation.return_us = Some(self.book.now_us());
        operation.result = match answered {
            Ok(answer) => match serde_json::to_value(answer) {
                Ok(answer) => Outcome::Ok(answer),
                Err(error) => Outcome::Unknown(error.to_string()),
            },
            Err(failure) if failure.unknown => Outcome::Unknown(failure.reason.clone()),
            Err(failure) => Outcome::Rejected(failure.reason.clone()),
        };
        if !matches!(operation.result, Outcome::Ok(_)) {
            self.failures.fetch_add(1, Ordering::Relaxed);
        }
        self.book.write(&Line::Operation(operation));
    }
}

impl Caller {
    /// Process `process` of the run and `number` of its workload.
    pub fn new(
        (process, number, kind): (u32, usize, Kind),
        (wire, client): (Wire, Client),
        (pace, seed): (Pace, u64),
        book: Arc<Book>,
    ) -> Caller {
        let random = SmallRng::seed_from_u64(seed ^ (u64::from(process) << 32));
        Caller { process, number, wire, client, random, pace, kind, book, failures: Arc::default() }
    }

    /// How many of its operations were rejected, or ended without an outcome.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Waits for the next step; false when the time is over.
    pub async fn goes_on(&mut self) -> bool {
        let (Pace { ends, pause, together, .. }, at) = (self.pace, now());
        let share = match together && !pause.is_zero() {
            true => ends.saturating_duration_since(at).div_duration_f64(pause).fract(),
            false => self.random.random_range(0.0..2.0),
        };
        tokio::time::sleep_until(at + pause.mul_f64(share)).await;
        !self.is_over()
    }

    /// Whether the time is over.
    pub fn is_over(&self) -> bool {
        now() >= self.pace.ends || self.book.work_ended()
    }

    /// See [`Pace`].
    pub fn staleness(&self) -> Duration {
        self.pace.staleness
    }

    /// The value that stands for a number. [`super::number`] reads it.
    pub fn value(&self, number: i64) -> String {
        if self.pace.large_values { large_value(number) } else { number.to_string() }
    }

    /// An element of a list in a string. Only some are large, because every read returns the whole list.
    pub fn element(&self, number: i64) -> String {
        if number % 16 == 0 { format!("{},", self.value(number)) } else { format!("{number},") }
    }

    /// True so often of 100 times.
    pub fn chance(&mut self, percent: u32) -> bool {
        self.random.random_range(0..100) < percent
    }

    /// Whether the next operation is a script: so often of 100 times, if this process sends any.
    pub fn chooses_script(&mut self, percent: u32) -> bool {
        matches!(self.wire, Wire::Resp(_)) && self.chance(percent)
    }

    /// See `Pace::is_at_level_6`.
    pub fn is_at_level_6(&self) -> bool {
        self.pace.is_at_level_6
    }

    /// Runs a script that replies with `N` integers, in a random mode.
    pub async fn script<const N: usize>(&mut self, script: &Script) -> Answered<[i64; N]> {
        let mode = match self.random.random_range(0..4) {
            0 => ScriptMode::Eval,
            1 => ScriptMode::Multi,
            _ => ScriptMode::EvalSha,
        };
        let numbers = self.wire.script(script, mode).await?;
        <[i64; N]>::try_from(numbers)
            .map_err(|numbers| Failure::unknown(format!("a script answered {numbers:?}")))
    }

    /// Begins an operation on `key` that a script performs, over the process's own connection.
    pub fn begin_script(&self, key: &str, op: &impl Serialize) -> Call {
        let mut call = self.begin(key, op);
        if let Some(operation) = &mut call.operation {
            operation.script = true;
        }
        call
    }

    /// An operation on `key` begins, over the process's own connection.
    pub fn begin(&self, key: &str, op: &impl Serialize) -> Call {
        self.call(key, op, &self.wire)
    }

    /// Begins an operation on `key`, over the gRPC client.
    pub fn begin_grpc(&self, key: &str, op: &impl Serialize) -> Call {
        self.call(key, op, &Wire::Grpc(Grpc(self.client.clone())))
    }

    fn call(&self, key: &str, op: &impl Serialize, wire: &Wire) -> Call {
        let operation = Operation {
            process: self.process,
            workload: self.kind,
            key: key.to_owned(),
            // An operation is an enum of numbers; what could not be written would not be read back.
            op: serde_json::to_value(op).unwrap_or(Value::Null),
            call_us: self.book.now_us(),
            return_us: None,
            result: Outcome::Unknown("never returned".to_owned()),
            protocol: Some(wire.protocol()),
            node: wire.node().map(str::to_owned),
            // Keys of a scan, a watch or a channel are in every shard.
            shard: (self.book.shard_of)(key).filter(|_| {
                !matches!(self.kind, Kind::Scan | Kind::Watch | Kind::Subscribers)
                    && !self.kind.spans_shards()
            }),
            script: false,
        };
        let (book, failures) = (Arc::clone(&self.book), Arc::clone(&self.failures));
        Call { operation: Some(operation), book, failures }
    }
}
