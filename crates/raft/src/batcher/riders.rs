//! Writes for which no client waits. They ride in the next entry, and get one of their own only if the shard is idle.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_base::runtime::claim::Claim;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::codec::log_record::write_bytes;
use raftcache_core::types::{Error, Reason, Resource, Write};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep_until, timeout_at};

use super::callers::UnitReplies;
use super::inbox::MESSAGES_MAX;
use super::{BatchQueue, Batcher, EntryForm, QueuedUnit, UnitResult};

/// A shard is idle after this long without an entry in flight. A busy client sends its next command sooner.
const IDLE_WAIT: Duration = Duration::from_millis(10);

pub(super) struct Riders {
    rx: mpsc::Receiver<Box<QueuedUnit>>,
    /// The oldest one, and when it gets its own entry.
    first: Option<(Box<QueuedUnit>, Instant)>,
}

impl Riders {
    pub(super) fn new() -> (mpsc::Sender<Box<QueuedUnit>>, Self) {
        let (tx, rx) = mpsc::channel(MESSAGES_MAX);
        (tx, Riders { rx, first: None })
    }

    /// Resolves once a rider has waited for long enough. Poll it only while no entry is in flight. Cancel-safe.
    pub(super) async fn overdue(&mut self) {
        if self.first.is_none() {
            self.first = self.rx.recv().await.map(|unit| (unit, now() + IDLE_WAIT));
        }
        match self.first.as_ref().map(|(_, due)| *due) {
            Some(due) => sleep_until(due).await,
            None => std::future::pending().await,
        }
    }

    #[inline]
    fn take(&mut self) -> Option<Box<QueuedUnit>> {
        self.first.take().map(|(unit, _)| unit).or_else(|| self.rx.try_recv().ok())
    }
}

impl BatchQueue {
    /// Queues a short write that is safe to repeat. Its limits are not those of the queue, whose writes may wait for it.
    pub(crate) async fn ride(&self, write: Write, deadline: Instant) -> UnitResult {
        let (reply, answer) = oneshot::channel();
        let unit = QueuedUnit {
            positions: 1,
            bytes: write_bytes(&write),
            writes: vec![write],
            growth: 0,
            has_scripts: false,
            form: EntryForm::Shared,
            queued_at: now(),
            deadline: None,
            claim: Claim::default(),
            reply,
        };
        let full = |_| Error::exhausted(Resource::ShardWrites, MESSAGES_MAX);
        self.riders.try_send(Box::new(unit)).map_err(full)?;
        match timeout_at(deadline, answer).await {
            Ok(Ok(Ok(UnitReplies::Final(replies, ..)))) => Ok(replies),
            Ok(Ok(Err(error))) => Err(error),
            Ok(_) => Err(Reason::Lost { detail: "the batcher stopped".to_owned() }.into()),
            Err(_) => Err(Reason::DeadlineAfterPropose.into()),
        }
    }
}

impl Batcher {
    /// Moves the riders to the backlog, unless their callers have left.
    #[inline]
    pub(super) fn board_riders(&mut self) {
        while let Some(unit) = self.riders.take() {
            if !unit.reply.is_closed() {
                self.queued.fetch_add(unit.positions, Ordering::Relaxed);
                self.queued_bytes.fetch_add(unit.bytes, Ordering::Relaxed);
                // Their wait was no overload.
                self.backlog.push_back(QueuedUnit { queued_at: now(), ..*unit });
            }
        }
    }
}
