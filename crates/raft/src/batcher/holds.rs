//! A hold: the batcher proposes nothing while a coordinator runs requests on the shard's state, and then proposes their
//! `Prepare`. Safety does not rest on it, because apply checks that nothing but parts followed the held index. A batch
//! without writes has no `Prepare`, and stands only if `ConfirmReads` still finds its hold.
//!
//! `Inquire` waits behind its own batch's hold. So another participant's recovery cannot abort a batch whose
//! coordinator is only slow, or whose parts are still being logged here.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::heavy;
use raftcache_core::codec::log_record::write_bytes;
use raftcache_core::codec::part_record::needs_parts;
use raftcache_core::shard::machine::{Machine, OverlayAnswer, OverlayRequest};
use raftcache_core::types::batch_commit::{CommitId, CommitVote};
use raftcache_core::types::commands::{CommitRecord, Prepare};
use raftcache_core::types::{Command, Error, Reply, Write};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep_until;

use super::inbox::{Delivery, Responder, WaitingHold};
use super::{Batcher, Callers, EntryForm};
use crate::cross_shard::{Held, LocalOverlay, Message, Response};
use crate::log_clock::Stamp;

/// A hold that delays no request lapses only after this silence. It also bounds `HoldRequest::lapse_ms`.
const LAPSE_MAX: Duration = Duration::from_secs(5);
/// See `BatchLink::reserving_holds`. Other batches may come before the large one runs again.
const RESERVING_HOLDS: u8 = 8;
/// How long a `Prepare` that adds data waits for a lagging disk tier.
const TIER_WAIT_MAX: Duration = Duration::from_secs(1);

struct CurrentHold {
    batch: CommitId,
    held: Held,
    /// The answer to `Hold`.
    granted: Response,
    stamp: Stamp,
    lapse: Duration,
    assembly: Option<OwnedSemaphorePermit>,
}

/// Whether a logged reply is that of a script with messages.
fn has_published(reply: &Reply) -> bool {
    match reply {
        Reply::Resp(packed) => packed.is_push(),
        Reply::Transaction(replies) => replies.iter().any(has_published),
        _ => false,
    }
}

impl Batcher {
    /// Grants the next hold, and returns when it has ended. No entry may be in flight.
    pub(super) async fn hold(&mut self, stamp: Stamp) {
        let Some(WaitingHold { request, generation, assembly, responder }) = self.turns.next_hold()
        else {
            return;
        };
        let held = Held {
            generation,
            term: stamp.term,
            index: self.replica.applied_index(),
            stamp_ms: stamp.at_ms,
            clock: stamp.clock_update,
            early_commits: match self.replica.with_machine(Machine::level).has_numbered_messages() {
                true => self.turns.link.early_commits.load(Ordering::Relaxed),
                false => 0,
            },
        };
        self.replica.hurry(request.coordinator, held.index);
        let granted = match self.replica.with_machine(Machine::overdue_batches) {
            Some(overdue) => Response::HeldBeside(held, Arc::new(overdue)),
            None => Response::Held(held),
        };
        responder.respond(Ok(granted.clone()));
        let lapse = LAPSE_MAX.min(Duration::from_millis(request.lapse_ms.into()));
        let _working = self.replica.begin_long_work();
        self.serve_hold(CurrentHold {
            batch: request.batch,
            held,
            granted,
            stamp,
            lapse,
            assembly,
        })
        .await;
        self.turns.on_released(&mut self.gate);
    }

    async fn serve_hold(&mut self, hold: CurrentHold) {
        let mut overlay = LocalOverlay::new(self.replica.clone(), hold.batch, &hold.held);
        while let Some(delivery) = self.next_message(&hold).await {
            match delivery.message {
                Message::Hold(_) => delivery.responder.respond(Ok(hold.granted.clone())),
                Message::Renew(_) => delivery.responder.respond(Ok(Response::Done)),
                Message::Overlay(_, request) => {
                    let has_tier = self.replica.tier().residency().is_some();
                    let Some((used, answer)) = ask(overlay, request, has_tier).await else {
                        return delivery.responder.respond(Ok(Response::Lapsed));
                    };
                    overlay = used;
                    delivery.responder.respond(Ok(Response::Overlay(answer)));
                }
                Message::Prepare { prepare, touches } => {
                    // Apply would copy the pages that the overlay shares.
                    drop(overlay);
                    self.note_uses(touches);
                    return self.propose_prepare(hold, prepare, delivery.responder).await;
                }
                Message::ConfirmReads { touches, .. } => {
                    self.note_uses(touches);
                    return delivery.responder.respond(Ok(Response::Done));
                }
                _ => return self.receive(delivery),
            }
        }
        tracing::debug!(replica = %self.replica.key(), batch = ?hold.batch, lapse = ?hold.lapse, "a hold lapsed");
    }

    /// Takes the hashes of the keys that a batch has used.
    fn note_uses(&self, hashes: Vec<u32>) {
        self.touches.extend(self.replica.with_machine(|machine| machine.touches_of_batch(hashes)));
    }

    /// The next message for the hold; `None` if it lapses, or the leadership ends.
    async fn next_message(&mut self, hold: &CurrentHold) -> Option<Delivery> {
        let heard_at = now();
        let leader = self.replica.leader().filter(|leader| leader.term == hold.stamp.term)?;
        loop {
            let is_awaited = !self.backlog.is_empty() || self.turns.has_holds();
            let lapses_at = heard_at + if is_awaited { hold.lapse } else { LAPSE_MAX };
            // Messages come first: if this task is late, the coordinator is not to blame.
            tokio::select! {
                biased;
                delivery = self.inbox.recv() => {
                    let delivery = *delivery?;
                    let is_inquiry = matches!(delivery.message, Message::Inquire { .. });
                    if delivery.message.batch() == hold.batch && !is_inquiry {
                        return Some(delivery);
                    }
                    if self.receive_beside(hold.batch, delivery).is_break() {
                        return None;
                    }
                }
                unit = self.rx.recv(), if !is_awaited => self.backlog.push_back(unit?),
                _ = self.replica.leader_changed(Some(leader)) => return None,
                () = sleep_until(lapses_at) => return None,
            }
        }
    }

    /// Takes a message beside the hold of `held`. The recovery of another batch must not wait: the coordinator may keep
    /// this hold until that batch has freed another shard.
    fn receive_beside(&mut self, held: CommitId, delivery: Delivery) -> ControlFlow<()> {
        let batch = delivery.message.batch();
        let is_inquiry = matches!(delivery.message, Message::Inquire { .. });
        let known = |machine: &Machine| match &delivery.message {
            Message::Inquire { lost, .. } => machine.unlogged_vote(batch, lost),
            Message::Finish { .. } => {
                Some(machine.vote_on(batch)).filter(|vote| *vote == CommitVote::Committed)
            }
            _ => None,
        };
        if let Some(vote) = self.replica.with_machine(known) {
            delivery.responder.respond(Ok(Response::Vote(vote)));
            return ControlFlow::Continue(());
        }
        self.receive(delivery);
        if is_inquiry && batch != held { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    async fn propose_prepare(
        &mut self,
        hold: CurrentHold,
        prepare: Arc<Prepare>,
        responder: Responder,
    ) {
        if let Err(error) = self.check_space(&prepare).await {
            return responder.respond(Err(error));
        }
        // The stamp belongs to its term.
        if self.replica.leader_term() != Some(hold.stamp.term)
            || prepare.body.after_index != hold.held.index
        {
            return responder.respond(Ok(Response::Lapsed));
        }
        if prepare.participants.len() == 1
            && prepare.body.replies().any(|it| has_published(&it.reply))
        {
            self.turns.link.on_early_commit();
        }
        let (growth, is_long) = (prepare.body.growth_bytes, prepare.body.is_long);
        let writes = vec![Write::from(Command::from(CommitRecord::Prepare(prepare)))];
        let bytes = write_bytes(&writes[0]);
        let is_large = needs_parts(bytes, 1);
        let assembly = is_large.then(|| hold.assembly.or_else(|| self.parts.try_reserve()));
        if matches!(assembly, Some(None)) {
            // Its owner waits for this hold.
            self.turns.link.reserving_holds.store(RESERVING_HOLDS, Ordering::Relaxed);
            tracing::debug!(replica = %self.replica.key(), batch = ?hold.batch, "the assembly is taken");
            return responder.respond(Ok(Response::Lapsed));
        }
        let touches = self.take_touches(&writes, bytes);
        let callers = Callers { waiting: vec![(1, responder.after_apply())], ..Callers::default() };
        self.gate.on_taken(growth);
        self.turns.on_preparing(hold.batch, hold.lapse);
        if is_large {
            let limits = self.replica.with_machine(Machine::request_limits);
            self.propose_in_parts(hold.stamp, (writes, bytes), limits, touches, callers).await;
        } else {
            let form = if is_long { EntryForm::Long } else { EntryForm::Shared };
            self.propose(hold.stamp, (writes, form), touches, callers).await;
        }
    }

    /// `Finish` cannot refuse, so the disk and the tier are checked before `Prepare`.
    async fn check_space(&mut self, prepare: &Prepare) -> Result<(), Error> {
        self.replica.check_disk_for(commands_of(prepare))?;
        if let Some(residency) = self.replica.tier().residency()
            && residency.lags()
            && commands_of(prepare).any(Command::may_increase_size)
        {
            residency.wait_to_propose(now() + TIER_WAIT_MAX).await?;
        }
        Ok(())
    }
}

fn commands_of(prepare: &Prepare) -> impl Iterator<Item = &Command> {
    prepare.body.writes().map(|write| &write.command)
}

async fn ask(
    mut overlay: LocalOverlay,
    request: OverlayRequest,
    has_tier: bool,
) -> Option<(LocalOverlay, OverlayAnswer)> {
    let may_block = has_tier || request.is_heavy();
    let run = move || overlay.ask(request).map(|answer| (overlay, answer));
    heavy::run_if(may_block, run).await
}
