//! The load generator behind `raftcache bench`: the same load on raftcache, through any of its protocols,
//! on Redis, a Redis Cluster and etcd.
//!
//! Closed loop: each caller sends its next operation when the last one was answered, so the system
//! is asked as fast as it answers, and latencies are those at that throughput. At a rate, operations
//! fall due whether or not earlier ones were answered, and a latency counts from then: a stall shows
//! in all that fell due meanwhile ([`shared::Pace`]). The [`timer`] wakes about 0.1 ms late, which
//! counts as well.
#![forbid(unsafe_code)]

pub mod cpu;
pub mod drive;
pub mod facts;
pub mod keys;
pub mod lanes;
pub mod options;
pub mod plot;
pub mod replay;
pub mod report;
pub mod shared;
pub mod timer;
pub mod workload;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
pub use options::{Options, Sizes, System, Target, Via};
use raftcache_client::shared::channel::Channel;
use raftcache_client::shared::clock::{Instant, now};
use raftcache_client::shared::task;
use raftcache_client::{CallMode, Client};
pub use report::{Report, Run};
use tokio::task::JoinHandle;

use self::drive::{Lane, Single};
use self::lanes::{etcd, grpc, http, locks, resp, resp_cluster, smart};
use self::report::Sample;
use self::shared::{Shared, Tally};
use self::timer::Timer;
use self::workload::Workload;

/// Operations under way on one connection while keys are filled in.
const FILL_DEPTH: usize = 128;
/// Callers that fill keys in where a caller has one operation under way.
const FILL_CALLERS: usize = 64;
/// At a rate: how long answers are waited for after the end.
const DRAIN: Duration = Duration::from_secs(5);
/// For each step of opening a connection: TCP, TLS and `AUTH`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Stretch of a sample of throughput.
const SAMPLE: Duration = Duration::from_secs(1);

type Worker = JoinHandle<Option<anyhow::Result<Tally>>>;

/// Measures every target in turn. Progress goes to standard error once a second.
pub async fn run(options: Options) -> anyhow::Result<Report> {
    options.check()?;
    // A wrong process id is reported before any load.
    cpu::used(&options.pids)?;
    let mut runs = Vec::new();
    for target in &options.targets {
        if options.targets.len() > 1 {
            eprintln!("{}", target.name());
        }
        let run = one(target, &options).await;
        runs.push(run.with_context(|| target.name())?);
    }
    Ok(Report { options, runs })
}

async fn one(target: &Target, options: &Options) -> anyhow::Result<Run> {
    let facts = facts::ask(target).await;
    if options.fill && options.reads > 0.0 {
        let (lanes, slots) = fillers(options, target.via);
        let filling =
            Options { callers: lanes * slots, connections: lanes, rate: None, ..options.clone() };
        load(target, &filling, Work::Fill).await?;
    }
    let (mut workers, shared) = load(target, options, Work::Measure).await?;
    tokio::time::sleep_until(shared.measure_from).await;
    let cpu_before = cpu::used(&options.pids)?;
    let samples = watch(&shared).await;
    let cpu = cpu::used(&options.pids)?.saturating_sub(cpu_before);
    // At a rate, what was due is still waited for.
    while now() < shared.give_up_at && !workers.iter().all(JoinHandle::is_finished) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    shared.stop();
    let ended = now();
    let elapsed = ended.min(shared.give_up_at) - shared.measure_from;
    let elapsed = elapsed.max(options.duration);
    let latencies = Tally::default().latencies;
    let (target, unsent) = (target.clone(), unsent(&shared, options));
    let mut run = Run {
        target,
        facts,
        elapsed,
        cpu: (!options.pids.is_empty()).then_some(cpu),
        latencies,
        missed: 0,
        errors: 0,
        unsent,
        example: None,
        samples,
    };
    for worker in workers.drain(..) {
        run.add(&worker.await?.context("a caller panicked")??)?;
    }
    Ok(run)
}

/// Operations that were due while measuring and were never sent.
fn unsent(shared: &Shared, options: &Options) -> u64 {
    let (Some(pace), Some(rate)) = (&shared.pace, options.rate) else { return 0 };
    pace.left().min((rate * options.duration.as_secs_f64()).round() as u64)
}

/// What workers do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Measure,
    Fill,
}

/// The connections, and slots on each, that preload keys through `via`.
fn fillers(options: &Options, via: Via) -> (usize, usize) {
    match via {
        Via::Pipeline | Via::Resp | Via::RespCluster => (options.connections.min(4), FILL_DEPTH),
        Via::Unary | Via::UnaryKeyed | Via::Smart | Via::SmartUnary | Via::Http => {
            (FILL_CALLERS, 1)
        }
    }
}

/// Connects, and starts the workers; those who fill are waited for.
async fn load(
    target: &Target,
    options: &Options,
    work: Work,
) -> anyhow::Result<(Vec<Worker>, Arc<Shared>)> {
    let addr = |i: usize| target.addrs[i % target.addrs.len()].as_str();
    let slots = |lane: usize, lanes: usize| {
        options.callers / lanes + usize::from(lane < options.callers % lanes)
    };
    let (streams, security) = (options.connections.min(options.callers), &target.security);
    let mut crew = Crew::new(options, work)?;
    match (target.system, target.via) {
        (System::Etcd, _) | (_, Via::Unary | Via::UnaryKeyed) => {
            let mut channels = Vec::new();
            for i in 0..streams.min(64) {
                channels.push(grpc::connect(addr(i), security).await?);
            }
            crew.add_unary(target, &channels).await?;
        }
        (_, Via::Smart | Via::SmartUnary) => {
            let client =
                Client::connect_with(smart_options(target, streams), security.clone()).await?;
            crew.begin();
            for _ in 0..options.callers {
                crew.add(Single::new(smart::Smart(client.clone())), 1);
            }
        }
        (_, Via::Http) => {
            let mut callers = Vec::new();
            for i in 0..options.callers {
                callers.push(http::Http::open(addr(i), security).await?);
            }
            crew.add_all(callers.into_iter().map(Single::new).collect(), |_| 1);
        }
        (_, Via::Pipeline) => {
            let mut lanes = Vec::new();
            for i in 0..streams {
                let channel = grpc::connect(addr(i), security).await?;
                lanes.push(grpc::Pipeline::open(channel, slots(i, streams)).await?);
            }
            crew.add_all(lanes, |lane| slots(lane, streams));
        }
        (_, Via::RespCluster) => {
            let mut lanes = Vec::new();
            for i in 0..streams {
                let mut seeds = target.addrs.clone();
                seeds.rotate_left(i % target.addrs.len());
                lanes.push(resp_cluster::RespCluster::open(&seeds, security).await?);
            }
            crew.add_all(lanes, |lane| slots(lane, streams));
        }
        (_, Via::Resp) => {
            let mut lanes = Vec::new();
            for i in 0..streams {
                lanes.push(resp::Resp::open(addr(i), security).await?);
            }
            crew.add_all(lanes, |lane| slots(lane, streams));
        }
    }
    crew.done().await
}

/// The smart client's options. It takes as many connections in all as the other clients, spread over the nodes.
fn smart_options(target: &Target, connections: usize) -> raftcache_client::Options {
    raftcache_client::Options {
        connections: connections.min(64).div_ceil(target.addrs.len().max(1)),
        call_mode: if target.via == Via::Smart { CallMode::Pipeline } else { CallMode::Unary },
        ..raftcache_client::Options::new(target.addrs.clone())
    }
}

/// The workers of a run, while they are put together.
struct Crew<'a> {
    options: &'a Options,
    work: Work,
    shared: Arc<Shared>,
    /// At a rate, until the run begins.
    timer: Option<Timer>,
    lanes: u64,
    workers: Vec<Worker>,
}

impl<'a> Crew<'a> {
    fn new(options: &'a Options, work: Work) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared::new(options, DRAIN));
        let timer = options.rate.map(|_| Timer::start()).transpose()?;
        Ok(Crew { options, work, shared, timer, lanes: 0, workers: Vec::new() })
    }

    /// Starts the clock, once the connections are open and before any worker runs.
    fn begin(&mut self) {
        assert!(self.workers.is_empty(), "time begins before the work");
        self.shared = Arc::new(Shared::new(self.options, DRAIN).with_timer(self.timer.take()));
    }

    /// Begins with connections that are there; `slots` says how many operations each takes at once.
    fn add_all<L: Lane + 'static>(&mut self, lanes: Vec<L>, slots: impl Fn(usize) -> usize) {
        self.begin();
        for (number, lane) in lanes.into_iter().enumerate() {
            self.add(lane, slots(number));
        }
    }

    /// Begins with callers that make unary calls, spread over the channels.
    async fn add_unary(&mut self, target: &Target, channels: &[Channel]) -> anyhow::Result<()> {
        let Target { system, via, .. } = *target;
        if self.options.locks {
            let contenders = locks::contenders(system, channels, self.options).await?;
            self.add_all(contenders.into_iter().map(Single::new).collect(), |_| 1);
            return Ok(());
        }
        self.begin();
        for channel in channels.iter().cycle().take(self.options.callers).cloned() {
            if system == System::Etcd {
                self.add(Single::new(etcd::Etcd::new(channel)), 1);
            } else {
                self.add(Single::new(grpc::Unary::new(channel, via == Via::UnaryKeyed)), 1);
            }
        }
        Ok(())
    }

    fn add(&mut self, lane: impl Lane + 'static, slots: usize) {
        let (shared, number) = (Arc::clone(&self.shared), self.lanes);
        let workload = Workload::new(self.options, number);
        self.lanes += 1;
        let worker = match self.work {
            Work::Measure => task::spawn("bench caller", async move {
                Ok(drive::drive(lane, slots, workload, &shared).await)
            }),
            Work::Fill => {
                let lanes = self.options.connections as u64;
                let keys = (number..self.options.keys).step_by(lanes as usize);
                task::spawn("bench filler", async move {
                    drive::fill(lane, slots, workload, keys).await.map(|()| Tally::default())
                })
            }
        };
        self.workers.push(worker);
    }

    async fn done(self) -> anyhow::Result<(Vec<Worker>, Arc<Shared>)> {
        if self.work == Work::Fill {
            for worker in self.workers {
                worker.await?.context("a filler panicked")??;
            }
            return Ok((Vec::new(), self.shared));
        }
        Ok((self.workers, self.shared))
    }
}

/// Shows and notes throughput until the end of measuring.
async fn watch(shared: &Shared) -> Vec<Sample> {
    let mut samples = Vec::new();
    let (mut last, mut at): (u64, Instant) = (0, shared.measure_from);
    while at < shared.measure_until {
        let until = (at + SAMPLE).min(shared.measure_until);
        tokio::time::sleep_until(until).await;
        let done = shared.done.load(Ordering::Relaxed);
        let errors = shared.errors.load(Ordering::Relaxed);
        let rate = (done - last) as f64 / (now() - at).as_secs_f64();
        let at_s = (until - shared.measure_from).as_secs_f64();
        eprintln!("{at_s:>5.0} s {rate:>9.0} op/s, {errors} errors");
        samples.push(Sample { at_s, rate, errors });
        (last, at) = (done, until);
    }
    samples
}

#[cfg(test)]
pub(crate) mod tests;
