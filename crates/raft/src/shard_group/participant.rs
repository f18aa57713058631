//! The group as a participant of cross-shard batches (`cross_shard`).

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::{heavy, task};
use raftcache_core::shard::machine::Machine;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::batch_commit::CommitId;
use raftcache_core::types::{Command, Error, Generation, Level, Reason};
use tokio::time::timeout_at;

use super::{ShardGroup, late};
use crate::batcher::EntryForm;
use crate::cross_shard::{
    Held, LocalOverlay, LockedCommit, Message, Participants, Response, recovery,
};
use crate::reads::term_check::TermCheck;
use crate::replica::Chunks;
use crate::safeguards::RaftSafeguards as _;

/// How long batches use the leader's overlay after one has asked a follower for an idle time.
const LEADER_OVERLAY_TIME: Duration = Duration::from_secs(10);

impl ShardGroup {
    pub(super) fn recovering_batches(self) -> Self {
        let (stop, link) = (self.inner.cancel.clone(), Arc::clone(&self.inner.queue.link));
        let replica = self.replica().clone();
        self.inner.tasks.spawn(task::inherited("batch recovery", async move {
            let recover = || recovery::run(&link, &replica);
            stop.run_until_cancelled(task::restarted("batch recovery", recover)).await;
        }));
        self
    }

    /// Lets the group take part in batches, and recover them. `generation` is the one that this replica belongs to.
    pub fn set_participants(&self, generation: Generation, participants: Weak<dyn Participants>) {
        let link = &self.inner.queue.link;
        link.participants.get_or_init(|| participants);
        link.generation.get_or_init(|| generation);
    }

    /// The prepared batches, if this replica leads. Never waits for the machine.
    pub fn locked_batches(&self) -> Vec<LockedCommit> {
        self.inner.queue.link.locked.borrow().clone()
    }

    /// Serves a message of a coordinator or of a recovery. Votes come from this leader's apply. Ends by `deadline`.
    ///
    /// # Errors
    /// Fails as `write` does, or with `NotReady` if the message is for another generation. An error is no vote.
    pub fn participate(
        &self,
        message: Message,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Response, Error>> {
        let group = self.clone();
        Box::pin(async move {
            group.check_leader()?;
            let generation = group.check_generation(group.addressee(&message)?)?;
            // Below the floor no batch begins, but the prepared ones are recovered.
            let begins = matches!(message, Message::Hold(_));
            group.require_level(if begins { Level::FLOOR } else { Level::CROSS_SHARD_COMMITS })?;
            match &message {
                Message::Hold(request) => {
                    group.pass_batch_throttle(deadline).await?;
                    group.wait_for_quota(request.growth, deadline).await?;
                }
                Message::Prepare { prepare, .. } => {
                    group.inner.throttle.on_batch(&prepare.body.slots)
                }
                Message::Transfer(_, step) => {
                    let writes = vec![Command::TransferValue(step.clone()).into()];
                    let mut replies = Box::pin(group.write(writes, deadline)).await?;
                    return Ok(Response::Written(replies.remove(0)));
                }
                Message::ReadPage { id, number, .. } => {
                    return Box::pin(group.read_page(*id, *number, deadline)).await;
                }
                Message::AnnounceBackup(_) => return Ok(group.announce_backup()),
                Message::BeginBackup { batch, index, total_bytes, .. } => {
                    return Box::pin(group.begin_backup(
                        batch.counter,
                        *index,
                        *total_bytes,
                        deadline,
                    ))
                    .await;
                }
                Message::ConfirmCut { batch, term, index, .. } => {
                    let held = (generation, *term, *index);
                    return Box::pin(group.confirm_cut(*batch, held, deadline)).await;
                }
                &Message::ConfirmReads { term, stamp_ms, .. } => {
                    let held = (generation, term, stamp_ms);
                    return Box::pin(group.confirm_reads(message, held, deadline)).await;
                }
                // The recovery of an overdue batch repeats it, and must not disturb the batches beside that one.
                Message::Inquire { batch, lost, .. } => {
                    // Any leader that has all votes may finish the batch.
                    group.inner.queue.link.on_early_commit();
                    let vote = |machine: &Machine| machine.unlogged_vote(*batch, lost);
                    if let Some(vote) = group.replica().try_with_machine(vote).flatten() {
                        return Ok(Response::Vote(vote));
                    }
                }
                _ => {}
            }
            group.inner.queue.deliver(message, generation, deadline).await
        })
    }

    /// An overlay on this replica, once it has applied the held index.
    ///
    /// # Errors
    /// The replica is of another generation, is still behind at `deadline`, or lacks the idle times that batches need.
    pub fn local_overlay(
        &self,
        batch: CommitId,
        held: &Held,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<LocalOverlay, Error>> {
        let (group, held) = (self.clone(), *held);
        Box::pin(async move {
            group.check_generation(Some(held.generation))?;
            let replica = group.replica();
            let link = (!replica.is_leader()).then(|| Arc::clone(&group.inner.queue.link));
            let needed_at = link.as_ref().and_then(|link| *link.needed_leader_at.lock());
            if needed_at.is_some_and(|at| at.elapsed() < LEADER_OVERLAY_TIME) {
                return Err(replica.not_leader());
            }
            // The batch would keep its other shards waiting.
            if replica.is_prebuilding() {
                return Err(late());
            }
            if !is_disabled(Safeguard::LocalReplicaApplied) {
                let applied = replica.applied_past(held.index.saturating_sub(1));
                timeout_at(deadline, applied).await.map_err(|_| late())?;
            }
            replica.check_running()?;
            let mut overlay = LocalOverlay::new(replica.clone(), batch, &held);
            overlay.follower_link = link;
            Ok(overlay)
        })
    }

    async fn read_page(&self, id: u64, number: u64, deadline: Instant) -> Result<Response, Error> {
        self.machine_free(deadline).await?;
        let lent = self.replica().with_machine(|machine| machine.lent_value(id));
        let page = heavy::run(move || lent?.page(number)).await;
        Ok(page.map_or(Response::Lapsed, Response::Page))
    }

    fn announce_backup(&self) -> Response {
        let is_free = self.replica().announce_backup();
        let contents = self.replica().try_with_machine(|machine| Response::Contents {
            slots: machine.ownership().owned().len() as u32,
            bytes: machine.bytes(),
        });
        contents.filter(|_| is_free).unwrap_or(Response::Blocked)
    }

    async fn begin_backup(
        &self,
        backup: u64,
        index: u64,
        total_bytes: u64,
        deadline: Instant,
    ) -> Result<Response, Error> {
        // A deposed leader may stay at the held index while its successor commits a batch.
        self.inner.barrier.pass(deadline).await?;
        if self.replica().applied_index() != index {
            return Ok(Response::Lapsed);
        }
        let begun = timeout_at(deadline, self.replica().begin_backup(backup, index, total_bytes));
        Ok(if begun.await.map_err(|_| late())? { Response::Done } else { Response::Lapsed })
    }

    async fn confirm_cut(
        &self,
        batch: CommitId,
        (generation, term, index): (Generation, u64, u64),
        deadline: Instant,
    ) -> Result<Response, Error> {
        let replica = self.replica();
        let state = replica.try_with_machine(|machine| Response::CutState {
            slots: machine.ownership().owned().len() as u32,
            digest: machine.digest(),
        });
        let state = state.filter(|_| replica.applied_index() == index);
        self.inner.queue.deliver(Message::Release(batch), generation, deadline).await?;
        // A deposed leader may stay at the held index while its successor commits.
        self.inner.barrier.pass(deadline).await?;
        Ok(state.filter(|_| replica.leader_term() == Some(term)).unwrap_or(Response::Lapsed))
    }

    /// Ends a hold. `Done` proves that its overlay has shown the shard's latest state for as long as the hold lasted.
    async fn confirm_reads(
        &self,
        message: Message,
        (generation, term, stamp_ms): (Generation, u64, u64),
        deadline: Instant,
    ) -> Result<Response, Error> {
        let ended = self.inner.queue.deliver(message, generation, deadline).await?;
        if matches!(ended, Response::Done) {
            let (replica, barrier) = (self.replica().clone(), Arc::clone(&self.inner.barrier));
            // Only an entry that logs the stamp, or a later one, can have changed the deadlines since the hold.
            if replica.try_with_machine(|machine| machine.may_expire_by(stamp_ms)) != Some(false) {
                self.tick(stamp_ms, deadline).await?;
            }
            let check = TermCheck { replica, barrier, term };
            check.pass(deadline).await?;
        }
        Ok(ended)
    }

    /// The generation of this replica; `None` until `set_participants`.
    pub fn generation(&self) -> Option<Generation> {
        self.inner.queue.link.generation.get().copied()
    }

    /// This shard's snapshot for `cross_shard::begin_backup`, also after a change of leader. It can be read once.
    ///
    /// # Errors
    /// This replica did not lead then, or has dropped the snapshot.
    pub fn backup_chunks(&self, backup: u64) -> Result<Chunks, Error> {
        self.replica().backup_chunks(backup)
    }

    /// The generation that a logged message is meant for.
    fn addressee(&self, message: &Message) -> Result<Option<Generation>, Error> {
        Ok(match message {
            Message::Inquire { generation, .. }
            | Message::Finish { generation, .. }
            | Message::ConfirmCut { generation, .. }
            | Message::ConfirmReads { generation, .. }
            | Message::BeginBackup { generation, .. } => Some(*generation),
            Message::Prepare { prepare, .. } => {
                let shard = self.replica().key().group.shard();
                let own = prepare.participants.iter().find(|one| Some(one.shard) == shard);
                Some(own.ok_or(Reason::NotReady)?.generation)
            }
            Message::Hold(_)
            | Message::Renew(_)
            | Message::Release(_)
            | Message::AnnounceBackup(_)
            | Message::Transfer(..)
            | Message::ReadPage { .. }
            | Message::Overlay(..) => None,
        })
    }

    /// A new generation never votes for an old one (INV-7): its "no" could abort a committed batch.
    pub(super) fn check_generation(&self, named: Option<Generation>) -> Result<Generation, Error> {
        let own = self.generation();
        let is_meant = named.is_none() || named == own || is_disabled(Safeguard::OwnGeneration);
        own.filter(|_| is_meant).ok_or_else(|| Reason::NotReady.into())
    }

    /// A shard does not evict while the cluster has free memory, and its limit cannot change during a hold.
    async fn wait_for_quota(&self, growth: u64, deadline: Instant) -> Result<(), Error> {
        let fits = |machine: &Machine| {
            growth <= machine.bytes_max().saturating_sub(machine.charged_bytes())
        };
        let (quota, replica) = (self.quota(), self.replica());
        if growth > 0
            && ((quota.may_grow() && replica.try_with_machine(fits) != Some(true))
                || quota.needs_room(replica, growth))
        {
            let (tick, form) = (vec![Command::Tick.into()], EntryForm::Quota { growth });
            self.inner.queue.enqueue(tick, false, form, deadline).await?;
        }
        Ok(())
    }
}
