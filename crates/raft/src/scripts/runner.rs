//! Runs a leader's scripts on a thread of their own, so that a slow script delays no other shard.
//!
//! The thread starts with the group's first script, and ends with its batcher. A simulation has one thread, so there
//! scripts run in place.

use std::sync::{Arc, mpsc};

use bytes::Bytes;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_base::trace::{self, RunShares};
use raftcache_core::shard::machine::{Machine, ScriptBatch, ScriptsRun, ShardSource};
use raftcache_core::shard::tiered::TieredValue;
use raftcache_core::types::{Error, Write};
use tokio::sync::oneshot;

use crate::replica::Replica;
use crate::scripts::context::{
    RERUNS_MAX, ScriptContext, ScriptControl, interpreter_failed, script_thread,
};

/// Scripts, and the results of their earlier run.
type Job = (Arc<ScriptBatch>, Vec<Write>, oneshot::Sender<TimedRun>);
/// With the nanoseconds that each script took.
type TimedRun = (ScriptsRun, Vec<u64>);

pub(crate) struct ScriptRunner {
    env: Arc<RunnerEnvironment>,
    is_simulated: bool,
    jobs: Option<mpsc::SyncSender<Job>>,
}

type RunnerEnvironment = ScriptContext<Replica<Machine>>;

impl ScriptRunner {
    pub(crate) fn new(replica: Replica<Machine>, is_simulated: bool, metrics: &Metrics) -> Self {
        let group = replica.key().group;
        let env = RunnerEnvironment::new(replica, Some(group), metrics);
        ScriptRunner { env: Arc::new(env), is_simulated, jobs: None }
    }

    pub(crate) fn control(&self) -> Arc<ScriptControl> {
        Arc::clone(&self.env.control)
    }

    /// Runs the scripts of one entry.
    ///
    /// # Errors
    /// The thread cannot start, or has panicked. Nothing has changed.
    pub(crate) async fn run(&mut self, scripts: ScriptBatch) -> Result<TimedRun, Error> {
        let scripts = Arc::new(scripts);
        let mut result = self.run_once(&scripts, Vec::new()).await;
        for _ in 0..RERUNS_MAX {
            let Ok((run, _)) = &mut result else { break };
            if self.env.confirm_receivers().await {
                break;
            }
            let earlier = std::mem::take(&mut run.writes);
            result = self.run_once(&scripts, earlier).await;
        }
        self.env.end_entry();
        result
    }

    async fn run_once(
        &mut self,
        scripts: &Arc<ScriptBatch>,
        earlier: Vec<Write>,
    ) -> Result<TimedRun, Error> {
        let failed = Error::script_fault;
        if self.is_simulated {
            return self.env.run(scripts, &earlier).ok_or_else(interpreter_failed);
        }
        let jobs = match self.jobs.take() {
            Some(jobs) => jobs,
            None => {
                self.spawn().map_err(|error| failed(format!("no thread for scripts: {error}")))?
            }
        };
        let _working = self.env.source.begin_long_work();
        let (sender, result) = oneshot::channel();
        // There is one job at a time. If this future is dropped, so is `jobs`, and the thread ends.
        jobs.try_send((Arc::clone(scripts), earlier, sender)).map_err(|_| interpreter_failed())?;
        let run = result.await.map_err(|_| interpreter_failed())?;
        self.jobs = Some(jobs);
        Ok(run)
    }

    fn spawn(&self) -> std::io::Result<mpsc::SyncSender<Job>> {
        let ((sender, jobs), env) = (mpsc::sync_channel::<Job>(1), Arc::clone(&self.env));
        let serve = move || {
            for (scripts, earlier, result) in jobs {
                let Some(run) = env.run(&scripts, &earlier) else { return };
                // The batcher may have stopped.
                drop(result.send(run));
            }
        };
        script_thread("scripts").spawn(task::inherit(serve)).map(|_| sender)
    }
}

impl RunnerEnvironment {
    /// `None` after a panic.
    fn run(&self, scripts: &ScriptBatch, earlier: &[Write]) -> Option<TimedRun> {
        let began = now();
        let run = self.with_interpreter(|interpreter| {
            trace::measure(|| scripts.run_after(earlier, self, interpreter))
        });
        self.source.timer().on_scripts_run(began, now());
        drop(std::mem::take(&mut *self.control.overlay_memory.lock()));
        let ((run, times), count) = (run?, scripts.batch.writes.len());
        let shares = RunShares::new(times, count);
        Some((run, (0..count).map(|at| shares.total_ns(at..at + 1)).collect()))
    }
}

impl ShardSource for RunnerEnvironment {
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        self.source.with_machine(read)
    }

    fn load_value(&self, value: &TieredValue) -> Option<Bytes> {
        self.source.tier().load_blocking(value)
    }

    fn reserve_memory(&self, bytes: usize, bytes_max: usize) -> bool {
        self.control.overlay_memory.lock().grow(
            self.source.long_work().overlays(),
            bytes,
            bytes_max,
        )
    }
}
