//! The batcher's part in scripts (docs/adr/0019-scripts.md). They run when all earlier entries are applied, and nothing
//! else is proposed until their entry is.

use std::collections::VecDeque;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::shard::machine::{ScriptBatch, ScriptMessages};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::limits::SCRIPT_BUSY_MS;
use raftcache_core::types::{Batch, Error, Reason, Reply, Write};

use super::limit::Decision;
use super::{Batcher, QueuedUnit};
use crate::log_clock::Stamp;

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
}

impl ScriptOrder {
    /// Puts the replies of the entry at `index` into the order of the callers, with the scripts' messages.
    pub(super) fn restore(self, index: u64, mut replies: Vec<Reply>) -> Vec<Reply> {
        self.published.attach(index, &mut replies);
        let scripts = self.is_script.iter().filter(|is_script| **is_script).count();
        let mut others = replies.split_off(scripts.min(replies.len())).into_iter();
        let mut scripts = replies.into_iter();
        let next = |is_script: &bool| if *is_script { scripts.next() } else { others.next() };
        self.is_script.iter().filter_map(next).collect()
    }
}

impl Batcher {
    /// Runs the scripts among `writes`. Returns their results, followed by the other writes. Callers whose writes share
    /// an entry have all called before any is answered, so any order of them is linearizable.
    ///
    /// # Errors
    /// Nothing may be proposed.
    pub(super) async fn run_scripts(
        &mut self,
        stamp: &Stamp,
        writes: Vec<Write>,
    ) -> Result<(Vec<Write>, ScriptOrder), Error> {
        let is_script = writes.iter().map(|write| write.command.has_script()).collect();
        let (scripts, others): (Vec<Write>, Vec<Write>) =
            writes.into_iter().partition(|write| write.command.has_script());
        let after_index = self.replica.with_applied(|_, _, index| index);
        let batch = Batch {
            stamp_ms: stamp.at_ms,
            clock: stamp.clock_update,
            touches: Vec::new(),
            writes: scripts,
        };
        let began = now();
        let mut run = match self.scripts.run(ScriptBatch { after_index, batch }).await {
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
        Ok((run.writes, ScriptOrder { is_script, published: run.published }))
    }
}
