//! Takes openraft's answers to the batcher's entries.

use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::Reason;
use tokio::time::timeout;

use super::{Batcher, Callers};
use crate::apply::state_machine::Applied;
use crate::beat::EntryInBeat;
use crate::replica::WriteResult;
use crate::types::term_of;

const REFUSAL_PAUSE: Duration = Duration::from_millis(5);

impl Batcher {
    /// Concludes the oldest entry in flight.
    ///
    /// During a hand-over, openraft refuses each entry at once, though this replica still leads. Callers then go
    /// elsewhere. But the reason for an entry without callers remains, so the batcher pauses, or it would spin.
    pub(super) async fn on_answer(&mut self, result: Option<WriteResult>, proposed: Instant) {
        let callers = self.callers.pop_front().expect("each entry in flight has callers");
        if callers.in_beat.as_ref().is_some_and(EntryInBeat::has_others) {
            // They are likely to be answered in this turn too. The replies then share a write to each socket.
            tokio::task::yield_now().await;
        }
        if self.answer(callers, result, proposed) {
            let leader = self.replica.leader();
            if self.replica.is_leader() {
                _ = Box::pin(timeout(REFUSAL_PAUSE, self.replica.leader_changed(leader))).await;
            }
        }
    }

    /// Answers the callers of an entry. Returns true if it had none, and was refused.
    fn answer(&mut self, callers: Callers, result: Option<WriteResult>, proposed: Instant) -> bool {
        self.gate.on_answered();
        #[cfg(test)]
        self.panic_if_asked(2);
        self.continue_expiring();
        if callers.writes.is_none() {
            self.gate.excuse_delay();
        }
        let term = result.iter().flatten().next().map_or(0, |response| term_of(&response.log_id));
        let concluded = self.replica.conclude(result);
        if let Some(stamp) = self.opening.take()
            && concluded.is_ok()
        {
            self.replica.clock().opened(stamp);
        }
        let must_pause = callers.waiting.is_empty()
            && concluded.as_ref().is_err_and(|it| matches!(it.reason, Reason::NotLeader { .. }));
        match concluded {
            Ok((index, Applied::Replies(replies))) => {
                let timer = self.replica.timer();
                let times = timer.times(index, replies.len(), callers.scripts_began, proposed);
                if let Some(times) = &times {
                    self.pacer.on_round(proposed, times.replicate_us, times.flush_us.unwrap_or(0));
                    let round_us = u64::from(times.replicate_us) + u64::from(times.apply_us);
                    self.member.on_round(Duration::from_micros(round_us));
                }
                callers.reply(term, replies, times, timer.take_run_times(index));
            }
            Ok((index, other)) => {
                let detail = format!("entry {index} of a shard answered {other:?}");
                callers.fail(&Reason::Internal { detail }.into());
            }
            Err(error) => callers.fail(&error),
        }
        must_pause
    }
}
