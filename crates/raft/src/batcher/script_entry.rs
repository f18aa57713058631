//! The batcher's part in scripts (docs/adr/0013-scripts.md). They run when all earlier entries are applied, and nothing
//! but parts is proposed until their entry is.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::codec::forward_timing::RunTimes;
use raftcache_core::codec::log_record::write_bytes;
use raftcache_core::codec::part_record::needs_parts;
use raftcache_core::shard::machine::{Machine, ScriptBatch, ScriptMessages};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::limits::SCRIPT_BUSY_MS;
use raftcache_core::types::{
    Batch, Command, Error, Postponed, Reason, Refusal, Reply, RequestLimits, Write, positions,
};
use tokio::time::timeout;

use super::limit::Decision;
use super::read_results::{WithheldReplies, has_effect};
use super::{Batcher, Callers, EntryForm, QueuedUnit};
use crate::log_clock::Stamp;
use crate::safeguards::RaftSafeguards as _;

/// A kill spares a script that is not yet busy, so it is repeated.
const KILL_INTERVAL: Duration = Duration::from_millis(10);

/// Holds back scripts until every entry before them is applied. `replays` is the applied index while entries of earlier
/// terms are still to be applied.
pub(super) fn wait_if_needed(
    decision: Decision,
    backlog: &VecDeque<QueuedUnit>,
    in_flight: usize,
    replays: Option<u64>,
) -> Decision {
    let Decision::Propose(units) = decision else { return decision };
    if in_flight == 0 && replays.is_none() || is_disabled(Safeguard::ScriptsWait) {
        return decision;
    }
    match (backlog.iter().take(units).position(|unit| unit.has_scripts), replays) {
        (None, _) => decision,
        (Some(0), Some(applied)) => Decision::WaitForApply(applied),
        (Some(0), None) => Decision::Wait,
        (Some(before), _) => Decision::Propose(before),
    }
}

/// What the callers of an entry with scripts need besides its replies.
pub(super) struct ScriptOrder {
    /// For each write in the order of its callers, whether it has a script. The entry has the scripts first.
    is_script: Vec<bool>,
    published: ScriptMessages,
    withheld: WithheldReplies,
    /// See `ScriptsRun::shows_expiry`.
    shows_expiry: bool,
    /// The term and the applied index that the scripts ran on.
    ran_on: (u64, u64),
    /// How long each script ran.
    scripts_ns: Vec<u64>,
}

impl ScriptOrder {
    /// Puts the replies of an entry of `term` into the order of the callers, with the scripts' messages.
    pub(super) fn restore(self, term: u64, mut replies: Vec<Reply>) -> Vec<Reply> {
        self.withheld.restore(&mut replies);
        // Within the term no other batch came between, so no reply is the remembered one of another run.
        if term == self.ran_on.0 {
            self.published.attach(self.ran_on.1 + 1, &mut replies);
        }
        interleave(&self.is_script, replies)
    }

    /// Adds the scripts' time to that of applying their entry, in the order of the callers.
    pub(super) fn add_script_times(&self, applied: RunTimes) -> RunTimes {
        let of = |at: usize| {
            applied.own_ns.get(&at).unwrap_or(&0) + self.scripts_ns.get(at).unwrap_or(&0)
        };
        let by_caller = interleave(&self.is_script, (0..self.is_script.len()).map(of).collect());
        let own_ns = by_caller.into_iter().enumerate().filter(|(_, ns)| *ns > 0).collect();
        RunTimes { shared_ns: applied.shared_ns, own_ns }
    }

    /// Puts the writes of the entry into the order of the callers.
    pub(super) fn by_caller(&self, writes: Vec<Write>) -> Vec<Write> {
        interleave(&self.is_script, writes)
    }
}

fn interleave<T>(is_script: &[bool], mut scripts_first: Vec<T>) -> Vec<T> {
    let scripts = is_script.iter().filter(|is_script| **is_script).count();
    let mut others = scripts_first.split_off(scripts.min(scripts_first.len())).into_iter();
    let mut scripts = scripts_first.into_iter();
    let next = |is_script: &bool| if *is_script { scripts.next() } else { others.next() };
    is_script.iter().filter_map(next).collect()
}

fn is_large_result(write: &Write) -> bool {
    matches!(write.command, Command::ScriptResult(_)) && needs_parts(write_bytes(write), 1)
}

/// Takes back the first large result, whose caller reserves the assembly and runs it again, and the results after it,
/// which may have read its writes.
fn postpone_large_result(writes: &mut [Write]) {
    let mut refusal = Refusal::NeedsLong;
    for write in writes.iter_mut().skip_while(|write| !is_large_result(write)) {
        if let Command::ScriptResult(result) = &mut write.command {
            result.writes = Vec::new();
            result.reply = Reply::Refused(refusal);
            refusal = Refusal::Postponed(Postponed::NextEntry);
        }
    }
}

impl Batcher {
    /// Runs scripts, and proposes their entry if they need one. Large results go in parts first, while the shard's other
    /// writes wait.
    pub(super) async fn propose_scripts(
        &mut self,
        stamp: Stamp,
        writes: Vec<Write>,
        (bytes, form): (usize, EntryForm),
        mut callers: Callers,
    ) {
        callers.scripts_began = Some(now());
        let ran = match writes.iter().all(|write| write.command.only_reads()) {
            true => self.run_while_awaited(&stamp, writes, &mut callers).await,
            false => self.run_scripts(&stamp, writes).await,
        };
        let (mut writes, mut order, mut is_long) = match ran {
            Ok(run) => run,
            Err(error) => return self.drop_entry(callers, &error),
        };
        // Messages take their order from the log.
        let publishes = order.published.has_any();
        let may_repeat = !publishes && callers.scripts_deadline.is_none_or(|end| now() < end);
        if !publishes && !order.shows_expiry && !has_effect(&writes, may_repeat) {
            callers.order = Some(order);
            return self.answer_unlogged(stamp.term, writes, callers).await;
        }
        order.withheld = WithheldReplies::take(&mut writes, may_repeat);
        if publishes {
            match Box::pin(self.begin_messages(stamp.term)).await {
                Ok(commit) => callers.messages = commit,
                Err(error) => return self.drop_entry(callers, &error),
            }
        }
        callers.order = Some(order);
        let touches = self.take_touches(&writes, bytes);
        let logged_bytes: usize = writes.iter().map(write_bytes).sum();
        let is_large = needs_parts(logged_bytes, positions(&writes))
            && (form.has_assembly() || writes.iter().any(is_large_result));
        if is_large {
            let limits = self.replica.with_machine(Machine::request_limits);
            let reserved = self.parts.try_reserve();
            if reserved.is_some() || form.has_assembly() {
                return self
                    .propose_in_parts(stamp, (writes, logged_bytes), limits, touches, callers)
                    .await;
            }
            postpone_large_result(&mut writes);
            // The results before it had not filled their entry.
            is_long = false;
        }
        let form = if is_long { EntryForm::Long } else { form };
        self.propose(stamp, (writes, form), touches, callers).await;
    }

    /// Logs `writes` as parts, and proposes their run entry. The assembly must be reserved.
    pub(super) async fn propose_in_parts(
        &mut self,
        stamp: Stamp,
        (writes, logged_bytes): (Vec<Write>, usize),
        limits: RequestLimits,
        touches: Vec<u32>,
        mut callers: Callers,
    ) {
        let parts = Arc::clone(&self.parts);
        let written = tokio::select! {
            biased;
            () = callers.all_left() => Err(Error::from(Reason::DeadlineBeforePropose)),
            written = parts.write(writes, logged_bytes, limits) => written,
        };
        self.gate.excuse_delay();
        match written {
            Ok((writes, written)) => {
                // The entry has passed the gate.
                let form = EntryForm::Run { checksum: written.checksum, growth: 0 };
                self.propose(stamp, (writes, form), touches, callers).await;
            }
            Err(error) => self.drop_entry(callers, &error),
        }
    }

    fn drop_entry(&mut self, callers: Callers, error: &Error) {
        self.gate.on_dropped();
        callers.fail(error);
    }

    /// Runs read-only scripts, and stops them if all their callers leave. Nothing is logged then, so a retry runs them again.
    async fn run_while_awaited(
        &mut self,
        stamp: &Stamp,
        writes: Vec<Write>,
        callers: &mut Callers,
    ) -> Result<(Vec<Write>, ScriptOrder, bool), Error> {
        let control = self.scripts.control();
        let mut run = pin!(self.run_scripts(stamp, writes));
        tokio::select! {
            biased;
            ran = &mut run => return ran,
            () = callers.all_left() => {}
        }
        // A caller whose attempt has timed out may fetch the reply with its next one.
        if callers.scripts_deadline.is_none_or(|deadline| now() >= deadline) {
            return run.await;
        }
        while timeout(KILL_INTERVAL, &mut run).await.is_err() {
            control.kill_switch.kill();
        }
        Err(Reason::ScriptNotRun.into())
    }

    /// Runs the scripts among `writes`. Returns their results, followed by the other writes. Callers whose writes share
    /// an entry have all called before any is answered, so any order of them is linearizable. The flag says that the entry
    /// is long.
    ///
    /// # Errors
    /// Nothing may be proposed.
    async fn run_scripts(
        &mut self,
        stamp: &Stamp,
        writes: Vec<Write>,
    ) -> Result<(Vec<Write>, ScriptOrder, bool), Error> {
        let is_script = writes.iter().map(|write| write.command.needs_overlay()).collect();
        let (scripts, others): (Vec<Write>, Vec<Write>) =
            writes.into_iter().partition(|write| write.command.needs_overlay());
        let after_index = self.replica.with_applied(|_, _, index| index);
        let batch = Batch {
            stamp_ms: stamp.at_ms,
            clock: stamp.clock_update,
            touches: Vec::new(),
            writes: scripts,
        };
        let began = now();
        let (mut run, scripts_ns) = match self.scripts.run(ScriptBatch { after_index, batch }).await
        {
            Ok(run) => run,
            // Nothing was proposed, and the writes beside the scripts are not to blame: their senders retry.
            Err(_) if !others.is_empty() => return Err(Reason::ScriptNotRun.into()),
            Err(error) => return Err(error),
        };
        if began.elapsed() >= 2 * Duration::from_millis(SCRIPT_BUSY_MS) {
            self.gate.excuse_delay();
        }
        // The stamp belongs to its term.
        if self.replica.leader_term() != Some(stamp.term) {
            return Err(self.replica.not_leader());
        }
        run.touches.into_iter().for_each(|hash| self.touches.push(hash));
        run.writes.extend(others);
        let ran_on = (stamp.term, after_index);
        let order = ScriptOrder {
            is_script,
            published: run.published,
            withheld: WithheldReplies::default(),
            shows_expiry: run.shows_expiry,
            ran_on,
            scripts_ns,
        };
        Ok((run.writes, order, run.is_long))
    }
}
