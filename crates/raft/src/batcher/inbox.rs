//! Brings the messages of cross-shard batches to the batcher. They bypass the limits of the write queue, whose writes
//! may wait for them.

use std::sync::atomic::Ordering;

use raftcache_base::runtime::claim::Claim;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::commands::CommitRecord;
use raftcache_core::types::{Command, Error, Generation, Reason, Reply, Resource, Write};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::timeout_at;

use super::callers::{UnitReplies, UnitSender};
use super::turns::record_of;
use super::{BatchQueue, Batcher, EntryForm, QueuedUnit};
use crate::cross_shard::{HoldRequest, Message, Response};

/// Bound of the unread messages, of the waiting holds, and of the queued records. Each shard's recovery may send one.
pub(super) const MESSAGES_MAX: usize = 1024;

pub(super) struct Delivery {
    pub(super) message: Message,
    generation: Generation,
    assembly: Option<OwnedSemaphorePermit>,
    pub(super) responder: Responder,
}

pub(super) struct WaitingHold {
    pub(super) request: HoldRequest,
    pub(super) generation: Generation,
    pub(super) assembly: Option<OwnedSemaphorePermit>,
    pub(super) responder: Responder,
}

enum Receipt {
    Answered(Result<Response, Error>),
    /// The vote is the reply of a log entry.
    Logged(oneshot::Receiver<Result<UnitReplies, Error>>),
}

pub(super) struct Responder(oneshot::Sender<Receipt>);

impl Responder {
    pub(super) fn respond(self, result: Result<Response, Error>) {
        // The caller may be gone.
        drop(self.0.send(Receipt::Answered(result)));
    }

    pub(super) fn after_apply(self) -> UnitSender {
        let (sender, replies) = oneshot::channel();
        // If the caller is gone, this closes `sender`.
        drop(self.0.send(Receipt::Logged(replies)));
        sender
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

fn stopped<E>(_: E) -> Error {
    Reason::Lost { detail: "the batcher stopped".to_owned() }.into()
}

impl BatchQueue {
    /// See `ShardGroup::participate`. `generation` is the group's.
    pub(crate) async fn deliver(
        &self,
        message: Message,
        generation: Generation,
        deadline: Instant,
    ) -> Result<Response, Error> {
        let delivered = async {
            let assembly = match matches!(message, Message::Hold(_)) && self.hold_reserves() {
                true => Some(self.parts.reserve().await?),
                false => None,
            };
            let (sender, receipt) = oneshot::channel();
            let delivery = Delivery { message, generation, assembly, responder: Responder(sender) };
            self.inbox.try_send(Box::new(delivery)).map_err(|_| match self.inbox.is_closed() {
                true => Reason::Stopping.into(),
                false => Error::exhausted(Resource::ShardWrites, MESSAGES_MAX),
            })?;
            match receipt.await.map_err(stopped)? {
                Receipt::Answered(result) => result,
                Receipt::Logged(replies) => vote_of(replies.await.map_err(stopped)??),
            }
        };
        timeout_at(deadline, delivered).await.map_err(|_| Reason::DeadlineAfterPropose)?
    }

    fn hold_reserves(&self) -> bool {
        let (holds, order) = (&self.link.reserving_holds, Ordering::Relaxed);
        let left = holds.load(order);
        left > 0 && holds.compare_exchange(left, left - 1, order, order).is_ok()
    }
}

fn vote_of(replies: UnitReplies) -> Result<Response, Error> {
    let mut replies = match replies {
        UnitReplies::Final(replies, ..) => replies,
        UnitReplies::Unfinished(unit) => unit.1,
        UnitReplies::Unlogged(unit) => unit.replies,
    };
    match replies.pop() {
        Some(Reply::Vote(vote)) => Ok(Response::Vote(*vote)),
        Some(Reply::Refused(refusal)) => Err(refusal.into()),
        other => Err(Reason::Internal { detail: format!("{other:?} is no vote") }.into()),
    }
}

impl Batcher {
    /// Takes a message that is not for the current hold.
    pub(super) fn receive(&mut self, delivery: Delivery) {
        let Delivery { message, generation, assembly, responder } = delivery;
        match message {
            Message::Hold(request) => {
                self.turns.add_hold(WaitingHold { request, generation, assembly, responder });
            }
            Message::Release(batch) => {
                self.turns.refuse_further_holds(batch);
                responder.respond(Ok(Response::Done));
            }
            Message::Renew(_)
            | Message::Overlay(..)
            | Message::Prepare { .. }
            | Message::ConfirmReads { .. } => {
                responder.respond(Ok(Response::Lapsed));
            }
            Message::Inquire { batch, lost, .. } => {
                self.queue_record(CommitRecord::Inquire { batch, lost }, responder);
            }
            Message::AnnounceBackup(_)
            | Message::BeginBackup { .. }
            | Message::ConfirmCut { .. }
            | Message::Transfer(..)
            | Message::ReadPage { .. } => {
                unreachable!("`participate` answers them")
            }
            Message::Finish { batch, decision, .. } => {
                self.queue_record(CommitRecord::Finish { batch, decision }, responder);
            }
        }
    }

    /// Puts a record before all queued writes.
    fn queue_record(&mut self, record: CommitRecord, responder: Responder) {
        let records = self.backlog.iter().map_while(record_of).count();
        if records >= MESSAGES_MAX {
            return responder.respond(Err(Error::exhausted(Resource::ShardWrites, MESSAGES_MAX)));
        }
        self.queued.fetch_add(1, Ordering::Relaxed);
        let unit = QueuedUnit {
            writes: vec![Write::from(Command::from(record))],
            positions: 1,
            bytes: 0,
            growth: 0,
            has_scripts: false,
            form: EntryForm::Shared,
            queued_at: now(),
            deadline: None,
            claim: Claim::default(),
            reply: responder.after_apply(),
        };
        self.backlog.insert(records, unit);
        self.turns.is_active = true;
    }
}
