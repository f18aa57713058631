//! Stamps, encodes and proposes the batcher's entries.

use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::heavy;
use raftcache_core::shard::machine::Machine;
#[cfg(any(test, feature = "testing"))]
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{Batch, Command, Error, SetLimit, Write, positions};

use super::limit::Decision;
use super::reaping::TICKS_PER_ENTRY;
use super::take::Taken;
use super::{Batcher, Callers, EntryForm};
use crate::log_clock::Stamp;
#[cfg(any(test, feature = "testing"))]
use crate::safeguards::RaftSafeguards as _;

/// Most touches in an entry that carries nothing else.
const TOUCHES_ALONE_MAX: usize = 256;

impl Batcher {
    /// The stamp of the next entry. `None` until a majority has reported its clock in this term, and while an
    /// opening entry is not applied.
    ///
    /// # Errors
    /// `NotLeader`.
    pub(super) fn stamp(&self) -> Result<Option<Stamp>, Error> {
        let term = self.replica.leader_term().ok_or_else(|| self.replica.not_leader())?;
        if self.opening.is_some_and(|opening| opening.term == term) {
            return Ok(None);
        }
        let stamp = self.replica.clock().stamp(term);
        Ok(stamp.filter(|stamp| !stamp.opens || self.in_flight.is_empty()))
    }

    /// False if nothing may be proposed yet.
    pub(super) async fn propose_next(&mut self, decision: Decision) -> bool {
        let stamp = match self.stamp() {
            Ok(Some(stamp)) => stamp,
            Ok(None) => return false,
            Err(error) => {
                self.refuse_all(&error);
                return true;
            }
        };
        if stamp.opens {
            // It goes alone. Its append carries no log time, so the next leader could end a time to live early. It also
            // extends the locks of keys, which the overlay of a hold does not see.
            self.propose_ticks(stamp, 1).await;
            return self.opening.is_some();
        }
        match decision {
            Decision::Resize(bytes_max) => {
                self.gate.on_resize(bytes_max);
                let limit = Write::from(Command::SetLimit(SetLimit { bytes_max }));
                self.propose_own(stamp, vec![limit], Vec::new()).await;
            }
            Decision::Propose(units) => self.propose_units(stamp, units).await,
            Decision::Reap => self.propose_ticks(stamp, TICKS_PER_ENTRY).await,
            Decision::Hold => Box::pin(self.hold(stamp)).await,
            Decision::Wait | Decision::WaitUntil(_) | Decision::WaitForApply(_) => {}
        }
        true
    }

    async fn propose_units(&mut self, stamp: Stamp, units: usize) {
        let Taken { mut writes, bytes, callers, has_scripts, form } = self.take_batch(units);
        if writes.is_empty() {
            return;
        }
        self.limit_retry_ages(stamp.term, &mut writes);
        if has_scripts {
            return Box::pin(self.propose_scripts(stamp, writes, (bytes, form), callers)).await;
        }
        let touches = self.take_touches(&writes, bytes);
        self.propose(stamp, (writes, form), touches, callers).await;
    }

    pub(super) fn take_touches(&self, writes: &[Write], bytes: usize) -> Vec<u32> {
        // Where hints decide evictions, each step of a pipeline carries its share.
        let steps = positions(writes);
        let by_steps = steps > writes.len() && !self.touches.is_empty() && self.needs_touches();
        self.touches.take_for(if by_steps { steps } else { writes.len() }, bytes)
    }

    /// Once a term, proposes the opening entry if one is needed. Until it is applied followers get no log time, and the
    /// next election would take longer. True if there is no stamp yet.
    pub(super) async fn begin_term(&mut self) -> bool {
        let term = self.replica.leader().map_or(0, |leader| leader.term);
        if self.checked_term == term {
            return false;
        }
        match self.stamp() {
            Ok(None) => return true,
            Ok(Some(stamp)) if stamp.opens => self.propose_tick().await,
            Ok(Some(_)) | Err(_) => {}
        }
        self.checked_term = term;
        self.note_term(term);
        false
    }

    pub(super) fn needs_touches(&self) -> bool {
        self.replica.with_machine(Machine::needs_touches)
    }

    pub(super) async fn propose_touches(&mut self) {
        if !self.replica.is_leader() || self.touches.is_empty() {
            return;
        }
        if self.needs_touches() {
            let Ok(Some(stamp)) = self.stamp() else { return };
            let touches = self.touches.take(TOUCHES_ALONE_MAX);
            self.propose_own(stamp, Vec::new(), touches).await;
        }
    }

    /// Proposes an entry that no caller waits for.
    pub(super) async fn propose_own(
        &mut self,
        stamp: Stamp,
        writes: Vec<Write>,
        touches: Vec<u32>,
    ) {
        self.propose(stamp, (writes, EntryForm::Shared), touches, Callers::default()).await;
    }

    pub(super) async fn propose(
        &mut self,
        stamp: Stamp,
        (writes, form): (Vec<Write>, EntryForm),
        touches: Vec<u32>,
        mut callers: Callers,
    ) {
        #[cfg(test)]
        self.panic_if_asked(1);
        #[cfg(any(test, feature = "testing"))]
        let touches = if is_disabled(Safeguard::LoggedTouches) {
            self.replica.tamper(|machine| machine.touch_unlogged(&touches));
            Vec::new()
        } else {
            touches
        };
        // More scripts are likely to follow, and a long entry holds the machine's lock.
        if callers.order.is_some() || form != EntryForm::Shared {
            self.pacer.rule.suspend();
        }
        self.proposed_at = now();
        if form == EntryForm::Shared && callers.order.is_none() && !callers.waiting.is_empty() {
            callers.in_beat = Some(self.member.on_proposed(self.proposed_at));
        }
        self.opening = stamp.opens.then_some(stamp);
        let batch = Batch { stamp_ms: stamp.at_ms, clock: stamp.clock_update, touches, writes };
        let payload = form.encode(&batch);
        self.metrics.batch_writes.observe(batch.writes.len() as f64);
        self.metrics.touches.inc_by(batch.touches.len() as u64);
        self.metrics.touch_bytes.inc_by(4 * batch.touches.len() as u64);
        self.metrics.batch_bytes.inc_by(payload.len() as u64);
        match self.replica.submit(payload).await {
            Ok(answer) => {
                self.gate.on_proposed(&batch.writes);
                match form.is_long() {
                    true => Box::pin(heavy::run(move || drop(batch))).await,
                    false => callers.writes = Some(batch.writes),
                }
                let at = self.proposed_at;
                self.in_flight.push_back(Box::pin(async move { (answer.await, at) }));
                self.callers.push_back(callers);
            }
            Err(error) => {
                self.opening = None;
                callers.fail(&error);
            }
        }
    }
}
