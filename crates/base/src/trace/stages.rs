//! The stages of a request, and how its waits divide into them.

use std::time::Duration;

use raftcache_core::codec::forward_timing::ServedTimes;
use raftcache_core::types::{NodeId, ShardId};

use crate::runtime::clock::Instant;

/// In the order in which a request passes them. Those from `BatchWait` on have the order of `ServedTimes`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    Queue,
    Route,
    CrossShard,
    ForwardWait,
    Forward,
    BatchWait,
    Script,
    Flush,
    Replicate,
    Apply,
    ReadBarrier,
    FillWait,
    Execute,
}

const NAMES: [&str; Stage::Execute as usize + 1] = [
    "queue",
    "route",
    "cross_shard",
    "forward_wait",
    "forward",
    "batch_wait",
    "script",
    "flush",
    "replicate",
    "apply",
    "read_barrier",
    "fill_wait",
    "execute",
];
const FIRST_SERVED: usize = Stage::BatchWait as usize;

impl Stage {
    pub fn name(self) -> &'static str {
        NAMES[self as usize]
    }
}

/// Saturates at 0 and at 71 minutes, which is far beyond any deadline.
pub fn micros(from: Instant, to: Instant) -> u32 {
    u32::try_from((to - from).as_micros()).unwrap_or(u32::MAX)
}

/// The times of a log entry at its leader. All writes of the entry share them.
#[derive(Clone, Copy, Debug)]
pub struct EntryTimes {
    pub index: u64,
    pub writes: u32,
    /// When the writes left the queue.
    pub taken: Instant,
    /// 0 without scripts.
    pub script_us: u32,
    /// From the proposal until apply began.
    pub replicate_us: u32,
    /// The part of `replicate_us` before the leader's own flush ended. `None` without a write-ahead log.
    pub flush_us: Option<u32>,
    pub apply_us: u32,
}

/// The times of a forwarded frame.
#[derive(Clone, Copy, Debug)]
pub struct FrameTimes {
    pub sent: Instant,
    pub served: ServedTimes,
    /// The time that the operations of one caller ran.
    pub ran_ns: u64,
}

/// A request's wait for another task or node.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    pub began: Instant,
    pub kind: WaitKind,
}

#[derive(Clone, Copy, Debug)]
pub enum WaitKind {
    /// One stage, until this time.
    Stage(Stage, Instant),
    Entry(EntryTimes),
    Forward {
        to: NodeId,
        shard: ShardId,
        /// The parent of the peer's spans; 0 if the request is not sampled.
        span_id: u64,
        /// `None` if the operation was not sent.
        frame: Option<FrameTimes>,
    },
}

impl EntryTimes {
    /// Each stage with its start and end. The flush runs beside the replication.
    pub(super) fn intervals(
        &self,
        queued: Instant,
    ) -> impl Iterator<Item = (Stage, Instant, Instant)> {
        let after = |start: Instant, us: u32| start + Duration::from_micros(us.into());
        let proposed = after(self.taken, self.script_us);
        let committed = after(proposed, self.replicate_us);
        let intervals = [
            Some((Stage::BatchWait, queued, self.taken)),
            (self.script_us > 0).then_some((Stage::Script, self.taken, proposed)),
            Some((Stage::Replicate, proposed, committed)),
            self.flush_us.map(|us| (Stage::Flush, proposed, after(proposed, us))),
            Some((Stage::Apply, committed, after(committed, self.apply_us))),
        ];
        intervals.into_iter().flatten()
    }
}

/// A request's duration, divided into stages that do not overlap.
#[derive(Debug)]
pub struct StageTimes {
    /// Invariant: these and `left_us` add up to the duration, whatever a peer reports.
    stages_us: [u32; NAMES.len()],
    left_us: u32,
}

impl StageTimes {
    /// The stage times of a client's request. Its parts run concurrently, so its `last` wait is the one that delayed it.
    pub(super) fn of_request([arrived, started, ended]: [Instant; 3], last: Option<&Wait>) -> Self {
        let mut times =
            StageTimes { stages_us: Default::default(), left_us: micros(arrived, ended) };
        times.add(Stage::Queue, micros(arrived, started));
        times.add(Stage::Route, last.map_or(0, |wait| micros(started, wait.began)));
        times.finish(last);
        times
    }

    /// The stage times of a peer's frame.
    pub fn of_frame(received: Instant, ended: Instant, last: Option<&Wait>) -> ServedTimes {
        let mut times =
            StageTimes { stages_us: Default::default(), left_us: micros(received, ended) };
        times.finish(last);
        ServedTimes(std::array::from_fn(|at| times.stages_us[FIRST_SERVED + at]))
    }

    fn add(&mut self, stage: Stage, us: u32) {
        self.add_at(stage as usize, us);
    }

    fn add_at(&mut self, at: usize, us: u32) {
        let us = us.min(self.left_us);
        self.stages_us[at] += us;
        self.left_us -= us;
    }

    fn finish(&mut self, last: Option<&Wait>) {
        let rest = last.map_or(Stage::Execute, |wait| self.add_wait(wait));
        self.add(rest, self.left_us);
    }

    /// Returns the stage of the remaining time.
    fn add_wait(&mut self, wait: &Wait) -> Stage {
        match &wait.kind {
            WaitKind::Stage(stage, until) => self.add(*stage, micros(wait.began, *until)),
            WaitKind::Entry(entry) => {
                let flush_us = entry.flush_us.unwrap_or(0);
                self.add(Stage::BatchWait, micros(wait.began, entry.taken));
                self.add(Stage::Script, entry.script_us);
                self.add(Stage::Flush, flush_us);
                self.add(Stage::Replicate, entry.replicate_us - flush_us);
                self.add(Stage::Apply, entry.apply_us);
            }
            WaitKind::Forward { frame: None, .. } => return Stage::ForwardWait,
            WaitKind::Forward { frame: Some(frame), .. } => {
                self.add(Stage::ForwardWait, micros(wait.began, frame.sent));
                (FIRST_SERVED..).zip(frame.served.0).for_each(|(at, us)| self.add_at(at, us));
                return Stage::Forward;
            }
        }
        Stage::Execute
    }

    /// The name and the microseconds of each stage that took any.
    pub fn named(self) -> impl Iterator<Item = (&'static str, u32)> {
        NAMES.into_iter().zip(self.stages_us).filter(|(_, us)| *us > 0)
    }
}
