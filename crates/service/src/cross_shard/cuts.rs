//! The cuts of backups that follow the cluster, and the record of a flush (docs/adr/0027-backups.md).

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_base::log_backup::{Cut, FlushCut};
use raftcache_base::metrics::event_log::{ClusterEvent, ClusterEventKind, OrderOutcome};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::machine::ShardEffects;
use raftcache_core::types::commands::ScriptSender;
use raftcache_core::types::{Command, Database, Error, Reason, Reply, ShardId};
use raftcache_raft::cross_shard::{BackupAttempt, Participants as _, cut_shard};
use tokio::time::{sleep, sleep_until, timeout_at};

use super::coordinator::{Coordinator, QueuedRequest};
use super::holds::BatchHolds;

/// The timeout of a step, for which a slow shard can hold up the others. It doubles after each failed hold.
const STEP_MS_MIN: u32 = 200;
const STEP_MS_MAX: u32 = 1_600;
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a flush waits for its cut.
const FLUSH_PATIENCE: Duration = Duration::from_secs(1);
const CUT_INTERVAL: Duration = Duration::from_secs(1);
/// A backup asks for its next cut within `CUT_INTERVAL` of its pause, unless it is away.
const BACKUP_PATIENCE: Duration = Duration::from_millis(1_400);

impl Coordinator {
    /// Takes the cut that a backup asks for each second.
    pub(crate) async fn cut_for_backup(&self, deadline: Instant) -> Result<Cut, Error> {
        let began = now();
        *self.own_cut_due.lock() = began + BACKUP_PATIENCE;
        let cut = self.cut_and_keep(deadline).await;
        let pause = Cut::pause_after(began.elapsed(), cut.is_ok());
        *self.own_cut_due.lock() = now() + pause + BACKUP_PATIENCE;
        cut
    }

    async fn cut_and_keep(&self, turn_until: Instant) -> Result<Cut, Error> {
        self.cut(turn_until).await.inspect(|cut| self.metrics.backup_readers.keep_cut(cut.clone()))
    }

    /// Takes the cuts of a backup that is away, as during its restart. The logs alone do not show an instant.
    pub(super) async fn cut_for_absent_backups(&self) {
        loop {
            self.metrics.backup_readers.wait_until_followed().await;
            let (began, due) = (now(), *self.own_cut_due.lock());
            if began < due {
                sleep_until(due).await;
                continue;
            }
            // Backups ask the same node.
            let lowest = self.leaders.table().shards.keys().next().copied();
            let leader = lowest.and_then(|shard| self.leaders.replica(shard)?.leader());
            if leader == Some(self.leaders.node) {
                let kept = self.cut_and_keep(began + BACKUP_PATIENCE).await;
                if let Err(error) = &kept {
                    tracing::debug!(%error, "cannot take a cut for a backup that is away");
                }
                sleep(Cut::pause_after(began.elapsed(), kept.is_ok())).await;
            }
            sleep_until(began + CUT_INTERVAL).await;
        }
    }

    /// Takes a cut between two batches. It waits for a batch until `turn_until`.
    /// Beside the batches of another node, an attempt is more likely to fail.
    ///
    /// # Errors
    /// `ReadFailed` with the obstacle. `ShardClosed`.
    pub(crate) async fn cut(&self, turn_until: Instant) -> Result<Cut, Error> {
        self.leaders.table().check_all_open()?;
        let step_ms = self.cut_step_ms.load(Ordering::Relaxed).clamp(STEP_MS_MIN, STEP_MS_MAX);
        let attempt = BackupAttempt::new(&*self.leaders, step_ms);
        let cut = async {
            attempt.probe().await?;
            let turn = timeout_at(turn_until, self.turn.lock()).await;
            let _turn = turn.map_err(|_| "a request over several shards is running".to_owned())?;
            let cut = attempt.cut(self.leaders.node).await;
            self.cut_step_ms.store(
                if cut.is_ok() { step_ms - step_ms / 8 } else { 2 * step_ms },
                Ordering::Relaxed,
            );
            cut
        };
        cut.await.map_err(|detail| Reason::ReadFailed { detail }.into())
    }

    pub(crate) fn is_followed(&self) -> bool {
        self.metrics.backup_readers.is_followed()
    }

    /// Takes the cut before a flush of some slots, which runs shard by shard.
    pub(crate) async fn cut_before_flush(&self, database: Option<Database>, deadline: Instant) {
        let until = now() + FLUSH_PATIENCE.min(deadline.saturating_duration_since(now()) / 4);
        let cut = loop {
            match self.cut(until).await {
                Ok(cut) => break cut,
                Err(_) if now() < until => sleep(RETRY_PAUSE).await,
                Err(error) => {
                    tracing::debug!(%error, "a flush has no cut");
                    break Cut { unix_ms: self.leaders.wall_ms(), shards: Vec::new() };
                }
            }
        };
        let database = database.map(Database::number);
        self.metrics.backup_readers.on_flush(FlushCut::new(database, true, cut));
    }
}

/// The flushes of a batch. Its holds are the cut before them.
pub(super) struct BatchFlush {
    flush: FlushCut,
    /// One of them is in a transaction or a script, so its front end has not seen it.
    is_nested: bool,
    sender: Option<ScriptSender>,
}

impl BatchFlush {
    /// `None` if the batch flushes nothing. Call it while the shards are held.
    pub(super) fn of(
        holds: &BatchHolds,
        effects: &BTreeMap<ShardId, ShardEffects>,
        replies: &[(QueuedRequest, Reply)],
    ) -> Option<Box<Self>> {
        // A flush writes to every shard.
        let writes = effects.values().next()?.body.writes();
        let databases = Vec::from_iter(writes.filter_map(|write| match &write.command {
            Command::Flush(flush) => Some(flush.target.database()),
            _ => None,
        }));
        let first = *databases.first()?;
        let database = first.filter(|_| databases.iter().all(|other| *other == first));
        let held = effects.keys().map(|shard| Some(cut_shard(*shard, &holds.get(*shard).ok()?.1)));
        let shards = held.collect::<Option<_>>().filter(|_| holds.overdue.lock().is_empty());
        let cut = Cut {
            unix_ms: holds.coordinator.leaders.wall_ms(),
            shards: shards.unwrap_or_default(),
        };
        let plain = replies
            .iter()
            .filter(|(one, _)| matches!(one.request.write.command, Command::Flush(_)));
        // A flush fills its batch, so its request is the last.
        let script = replies.last().and_then(|(one, _)| one.request.write.command.scripts().next());
        Some(Box::new(BatchFlush {
            sender: script.and_then(|script| script.sender.clone()),
            flush: FlushCut::new(database.map(Database::number), false, cut),
            is_nested: databases.len() > plain.count(),
        }))
    }

    /// Records a batch that has not aborted. Only a commit proves that the shards were held together.
    pub(super) fn record(mut self, coordinator: &Coordinator, is_committed: bool) {
        if self.is_nested {
            let text = format!("flush {} in a transaction or script", self.flush.scope());
            let user =
                self.sender.as_ref().map(|it| String::from_utf8_lossy(&it.user).into_owned());
            let address = self
                .sender
                .as_ref()
                .map(|it| SocketAddr::new(Ipv6Addr::from_bits(it.ip).to_canonical(), it.port));
            let from = address.map(tracing::field::display);
            tracing::info!(target: "raftcache::audit", user, from, order = text, "audit");
            let outcome = if is_committed { OrderOutcome::Done } else { OrderOutcome::Unknown };
            let event = ClusterEvent {
                user,
                client: address.map(|address| address.ip()),
                ..ClusterEvent::new(ClusterEventKind::Order, &text, self.flush.cut.unix_ms)
            };
            coordinator.metrics.events.record(event.with_outcome(outcome, None));
        }
        if !is_committed {
            self.flush.cut.shards.clear();
        }
        coordinator.metrics.backup_readers.on_flush(self.flush);
    }
}
