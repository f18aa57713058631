//! Brings what was received from one master into the cluster: a snapshot, and then the commands behind it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs::File;

use anyhow::{Context as _, ensure};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task::spawn_blocking;
use raftcache_core::types::Database;
use tokio::time::timeout;

use super::command_stream::CommandStream;
use super::followed_keys::{FollowedKeys, SourceKey};
use super::master_link::{MasterLink, MasterState, ReplicationPoint};
use super::replay_plan::{GuardedWrite, ReplayPlan};
use super::reread::{RereadKey, reread};
use super::source_command::{DatabaseChange, SourceCommand};
use super::spool::disk_error;
use super::volatile_keys::{VolatileKeys, Volatility};
use super::{LiveImport, Outage, RETRY_PAUSE, is_unavailable};
use crate::redis_import::rdb_file::{PRODUCERS_WARNING, RdbFile, RdbItem, name_module_data};
use crate::redis_import::{RETRY_TIME_MAX, parse_number};
use crate::redis_server::connection::RedisConnection;

/// Bytes of the stream for one batch, and for a transaction that stays atomic.
const BATCH_BYTES_MIN: u64 = 8 << 10;
const BATCH_BYTES_MAX: u64 = 128 << 10;
const ATOMIC_BYTES_MAX: u64 = 16 << 20;
/// Slower batches shrink, to stay below the time limit of scripts.
const BATCH_MS: u64 = 1_000;
/// Items of a snapshot between two turns of the other masters.
const ITEMS_PER_TURN: usize = 2_048;
const REREAD_KEYS_MAX: usize = 128;
/// `DUMP` blocks the source, which then gets a rest of so many times its length.
const REREAD_REST_FACTOR: u32 = 4;
/// With a longer spool, stale keys wait: the stream may yet replace them.
const REREAD_LAG_BYTES_MAX: u64 = 4 << 20;
/// With more, the replay waits until they are read.
const STALE_KEYS_MAX: usize = 100_000;
const AHEAD_KEYS_MAX: usize = 2_000_000;

pub(super) async fn replay(
    import: &LiveImport<'_>,
    link: &MasterLink,
    followed: &FollowedKeys,
) -> anyhow::Result<Infallible> {
    // A write must not rebuild a part of a key that was evicted.
    let floor = if import.options.allow_eviction { Volatility::Key } else { Volatility::None };
    loop {
        let snapshot = {
            let mut state = link.state.lock();
            (state.applied, state.reached) = (None, None);
            state.snapshot.take()
        };
        let Some((file, offset)) = snapshot else {
            link.changed.notified().await;
            continue;
        };
        let mut replayer = Replayer {
            import,
            link,
            followed,
            stream: CommandStream::at(offset),
            history: String::new(),
            database: 0,
            transaction: None,
            batch: Vec::new(),
            batch_bytes: BATCH_BYTES_MIN,
            applied: offset,
            plan: ReplayPlan { volatile: VolatileKeys::at_least(floor), ..ReplayPlan::default() },
            master: None,
            reread_at: now(),
            outage: Outage::default(),
            warned: BTreeSet::new(),
        };
        Box::pin(replayer.load(file)).await?;
        Box::pin(replayer.follow()).await?;
    }
}

/// `None` once the spool no longer continues the snapshot that the replayer took.
fn continued_history(state: &MasterState) -> Option<String> {
    state.received.as_ref().filter(|_| state.snapshot.is_none()).map(|at| at.history.clone())
}

/// Lives from one snapshot to the next.
struct Replayer<'a> {
    import: &'a LiveImport<'a>,
    link: &'a MasterLink,
    followed: &'a FollowedKeys,
    stream: CommandStream,
    history: String,
    database: u32,
    /// Where an open `MULTI` begins in the batch.
    transaction: Option<usize>,
    batch: Vec<GuardedWrite>,
    /// The size at which a batch is sent.
    batch_bytes: u64,
    /// The offset before the batch.
    applied: u64,
    plan: ReplayPlan,
    /// For reading keys again.
    master: Option<RedisConnection>,
    reread_at: Instant,
    outage: Outage,
    warned: BTreeSet<String>,
}

impl Replayer<'_> {
    fn warn_once(&mut self, warning: &str) -> anyhow::Result<()> {
        if !self.warned.contains(warning) {
            self.warned.insert(warning.to_owned());
            self.import.note(warning)?;
        }
        Ok(())
    }

    async fn load(&mut self, file: File) -> anyhow::Result<()> {
        const WHAT: &str = "the source's snapshot";
        let Replayer { import, link, followed, .. } = *self;
        let (started, length) = (now(), file.metadata().map_err(disk_error)?.len());
        let mut file = spawn_blocking(|| RdbFile::open_checked(file)).await?.context(WHAT)?;
        link.state.lock().copy_step = Some("deleting the old keys".to_owned());
        import.cluster.clear(followed).await?;
        let mut keys = 0_u64;
        'file: while continued_history(&link.state.lock()).is_some() {
            let percent = file.position() * 100 / length;
            link.state.lock().copy_step =
                Some(format!("copied {keys} keys, {percent} % of the snapshot"));
            tokio::task::yield_now().await;
            let mut writer = import.writer.lock().await;
            for _ in 0..ITEMS_PER_TURN {
                match file.next_item().context(WHAT)? {
                    None => break 'file,
                    Some(RdbItem::Key(key))
                        if followed.selects(key.database, &key.key)
                            && followed.has_slot_of(&key.key) =>
                    {
                        self.plan.volatile.raise(key.database, &key.key, Volatility::of(&key));
                        key.write(&mut writer).await?;
                        keys += 1;
                    }
                    Some(RdbItem::Property(name, value)) if name == "repl-stream-db" => {
                        self.database = parse_number(&value).unwrap_or(0);
                    }
                    Some(RdbItem::ModuleData(name)) => name_module_data(&name)?,
                    Some(RdbItem::Key(_) | RdbItem::Property(..) | RdbItem::Library(_)) => {}
                }
            }
        }
        if file.had_producers {
            self.warn_once(PRODUCERS_WARNING)?;
        }
        import.writer.lock().await.flush().await?;
        link.state.lock().copy_step = None;
        import.libraries_changed.set(true);
        import.counts.borrow_mut().snapshots += 1;
        let seconds = (now() - started).as_secs_f64();
        import.note(&format!(
            "{}: loaded {keys} keys of a snapshot in {seconds:.2} s",
            link.address()
        ))
    }

    /// Returns when another snapshot is needed.
    async fn follow(&mut self) -> anyhow::Result<()> {
        loop {
            let Some(history) = continued_history(&self.link.state.lock()) else { return Ok(()) };
            if history != self.history {
                self.plan.distrust_reads(0);
                self.history = history;
            }
            let (is_at_goal, lag_bytes) = self.publish();
            let must_wait = self.transaction.is_none()
                && (is_at_goal || self.plan.stale.len() > STALE_KEYS_MAX);
            let is_rested = now() >= self.reread_at || (is_at_goal && self.master.is_some());
            let may_reread =
                self.transaction.is_none() && (must_wait || lag_bytes <= REREAD_LAG_BYTES_MAX);
            let rereads = may_reread && is_rested && !self.plan.stale.is_empty();
            if rereads {
                self.reread_stale().await?;
            }
            let has_replayed = !must_wait && self.replay_batch().await?;
            if rereads || has_replayed {
                tokio::task::yield_now().await;
            } else {
                let rest = self.reread_at.checked_duration_since(now()).unwrap_or(RETRY_PAUSE);
                let _is_woken = timeout(rest, self.link.changed.notified()).await.is_ok();
            }
        }
    }

    /// Returns whether the replay is at its goal, and the bytes of the spool.
    fn publish(&self) -> (bool, u64) {
        let applied = ReplicationPoint { history: self.history.clone(), offset: self.applied };
        let mut state = self.link.state.lock();
        let goal = state
            .goal
            .clone()
            .filter(|goal| self.transaction.is_none() && applied.has_reached(goal));
        let is_at_goal = goal.is_some();
        state.reached = goal.filter(|_| self.plan.stale.is_empty());
        (state.applied, state.stale_keys) = (Some(applied), self.plan.stale.len());
        (is_at_goal, state.spool.bytes())
    }

    /// False if no command has arrived. The batch is empty afterwards, unless the end of a transaction is missing.
    async fn replay_batch(&mut self) -> anyhow::Result<bool> {
        let start = self.stream.offset;
        while self.transaction.is_some() || self.stream.offset - self.applied < self.batch_bytes {
            let Some(args) = self.stream.next_command()? else {
                if self.refill()? {
                    continue;
                }
                break;
            };
            match SourceCommand::parse(args, self.database, &self.import.key_ranges)? {
                SourceCommand::Ignored => {}
                SourceCommand::Skipped(warning) => self.warn_once(&warning)?,
                SourceCommand::Select(database) => self.database = database,
                SourceCommand::Multi => self.transaction = Some(self.batch.len()),
                SourceCommand::Exec => self.transaction = None,
                SourceCommand::Function => self.import.libraries_changed.set(true),
                SourceCommand::Databases(change) => {
                    self.plan.distrust_reads(self.applied);
                    self.send_batch().await?;
                    Box::pin(self.change_databases(change)).await?;
                    return Ok(true);
                }
                SourceCommand::Writes(writes) => {
                    let first = self.transaction.unwrap_or(self.batch.len());
                    for write in writes {
                        if write.had_producer {
                            self.warn_once(PRODUCERS_WARNING)?;
                        }
                        let continues = self.batch.len() > first;
                        let admitted = self.plan.admit(write, self.stream.offset, self.followed);
                        self.batch
                            .extend(admitted.map(|write| GuardedWrite { continues, ..write }));
                    }
                }
            }
            if self.stream.offset - self.applied > ATOMIC_BYTES_MAX {
                self.send_batch().await?;
            }
        }
        if self.transaction.is_none() {
            self.send_batch().await?;
        }
        Ok(self.stream.offset > start)
    }

    /// Takes no bytes of a new history before `follow` has seen it.
    fn refill(&mut self) -> anyhow::Result<bool> {
        let mut state = self.link.state.lock();
        let continues = continued_history(&state).as_ref() == Some(&self.history);
        Ok(continues && state.spool.pop(&mut self.stream.input).map_err(disk_error)?)
    }

    async fn send_batch(&mut self) -> anyhow::Result<()> {
        let started = now();
        let failed = self.import.cluster.replay(&self.batch).await?;
        let took_ms = ((now() - started).as_millis() as u64).max(BATCH_MS / 2);
        self.batch_bytes =
            (self.batch_bytes * BATCH_MS / took_ms).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX);
        self.plan.record_failures(&self.batch, &failed);
        self.import.counts.borrow_mut().writes_replayed += (self.batch.len() - failed.len()) as u64;
        self.batch.clear();
        self.transaction = self.transaction.and(Some(0));
        self.applied = self.stream.offset;
        self.plan.pass(self.applied);
        Ok(())
    }

    async fn change_databases(&mut self, change: DatabaseChange) -> anyhow::Result<()> {
        let Replayer { import, link, followed, .. } = *self;
        match change {
            DatabaseChange::Flush(Some(only)) if !followed.has_database(only) => {}
            DatabaseChange::Flush(only) => {
                let flushed =
                    FollowedKeys { database: only.or(followed.database), ..followed.clone() };
                import.cluster.clear(&flushed).await?;
                flushed.databases().for_each(|database| self.plan.volatile.flush(database));
            }
            DatabaseChange::Swap(a, b)
                if a == b || !(followed.has_database(a) || followed.has_database(b)) => {}
            DatabaseChange::Swap(a, b) => {
                let follows_all = followed.database.is_none()
                    && followed.pattern == "*"
                    && followed.slots.is_empty();
                if follows_all
                    && Database::new(a.max(b)).is_some()
                    && import.cluster.swap(a, b).await?
                {
                    self.plan.swap(a, b);
                } else {
                    import.note(&format!(
                        "{}: SWAPDB {a} {b} needs a new snapshot",
                        link.address()
                    ))?;
                    link.update(|state| (state.received, state.snapshot) = (None, None));
                }
            }
        }
        Ok(())
    }

    async fn read_from_master(&mut self, keys: &[SourceKey]) -> anyhow::Result<Vec<RereadKey>> {
        let mut master = match self.master.take() {
            Some(master) => master,
            None => self.import.source.connect(&self.link.address(), 0).await?,
        };
        // `DUMP` of a large key takes long.
        master.timeout = master.timeout.max(RETRY_TIME_MAX);
        let reads =
            reread(&mut master, keys, &self.history, !self.followed.slots.is_empty()).await?;
        self.master = Some(master);
        Ok(reads)
    }

    async fn reread_stale(&mut self) -> anyhow::Result<()> {
        let keys = Vec::from_iter(self.plan.stale.iter().take(REREAD_KEYS_MAX).cloned());
        let started = now();
        let reads = Box::pin(self.read_from_master(&keys)).await;
        self.reread_at = now() + (now() - started) * REREAD_REST_FACTOR;
        let reads = match reads {
            Err(error) if is_unavailable(&error) => {
                self.reread_at += RETRY_PAUSE;
                return self.import.note(&self.outage.tolerate(error)?);
            }
            reads => reads?,
        };
        self.outage.end();
        let keys = &keys[..reads.len()];
        // The writer leaves the old value where the new one has expired, or fails.
        let held = &keys[..keys.partition_point(|key| Database::new(key.database).is_some())];
        let refused = self.import.cluster.delete(held).await?;
        let mut writer = self.import.writer.lock().await;
        for (key, RereadKey { offset, found }) in keys.iter().zip(reads) {
            self.plan.stale.remove(key);
            self.plan.ahead.insert(key.clone(), offset);
            self.plan.volatile.forget(key);
            if refused.contains(&key) {
                writer.fail(
                    key.database,
                    &key.name,
                    "the cluster refuses this name, for its length or for lack of a right",
                )?;
            } else if let Some(found) = found {
                self.plan.volatile.raise(key.database, &key.name, Volatility::of(&found));
                found.write(&mut writer).await?;
            }
        }
        self.import.counts.borrow_mut().keys_reread += keys.len() as u64;
        ensure!(
            self.plan.ahead.len() <= AHEAD_KEYS_MAX,
            "more than {AHEAD_KEYS_MAX} keys were read again within the lag: the cluster follows too slowly"
        );
        writer.flush().await
    }
}
