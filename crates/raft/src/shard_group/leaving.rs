//! The source side of a migration: the leader reads the outgoing slots while the group goes on, and throttles their
//! writers.

use std::sync::atomic::{AtomicBool, Ordering};

use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::watch;
use raftcache_core::shard::machine::{Machine, MigrationLag};
use raftcache_core::shard::migration::catch_up::FINAL_DELTA_BYTES_MAX;
use raftcache_core::shard::migration::outgoing::FinalDelta;
use raftcache_core::shard::replies::session::Slots;
use raftcache_core::shard::unfilled::Unfilled;
use raftcache_core::types::{Error, Manifest, MigrationId, Part, Reason, SlotSet, Write};
use tokio::time::timeout_at;

use super::ShardGroup;

/// Slows the writers of slots that change faster than they are sent (`raftcache_core::shard::migration::catch_up`).
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Whether there is a `bound`. Without one, a write reads only this flag.
    is_on: AtomicBool,
    /// A cross-shard batch has used the throttled slots. A hold names no slots, so all holds then count as writers.
    covers_batches: AtomicBool,
    bound: watch::Sender<Option<ChangedBound>>,
}

/// Writes to `slots` wait while more than `bytes` of them have changed and are not sent; without `bytes`, in any case.
#[derive(Debug)]
struct ChangedBound {
    migration: MigrationId,
    slots: SlotSet,
    bytes: Option<u64>,
    holds_scripts: bool,
}

impl ChangedBound {
    fn covers(&self, write: &Write) -> bool {
        Slots::any_in(&write.command, &self.slots)
            || (self.holds_scripts && write.command.scripts().any(|script| !script.read_only))
    }
}

impl Throttle {
    pub(super) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// A batch is about to lock these slots.
    pub(super) fn on_batch(&self, slots: &SlotSet) {
        if self.is_on()
            && self.bound.borrow().as_ref().is_some_and(|bound| bound.slots.intersects(slots))
        {
            self.covers_batches.store(true, Ordering::Relaxed);
        }
    }

    fn set(&self, bound: Option<ChangedBound>) {
        self.is_on.store(bound.is_some(), Ordering::Relaxed);
        self.bound.send_replace(bound);
    }
}

/// Tracks the changes of outgoing slots until it is dropped.
#[derive(Debug)]
pub struct Leaving {
    group: ShardGroup,
    migration: MigrationId,
    slots: SlotSet,
    /// Number of the next part.
    next: u32,
    /// Whether the scripts of other slots count as writers.
    holds_scripts: bool,
    /// In which this replica led when the tracking began.
    term: Option<u64>,
}

impl ShardGroup {
    /// Starts to track outgoing slots. One migration at a time.
    pub fn follow(&self, migration: MigrationId, slots: SlotSet) -> Leaving {
        self.inner.replica.with_machine_mut(|machine| machine.follow(migration, slots.clone()));
        let term = self.inner.replica.leader_term();
        Leaving { group: self.clone(), migration, slots, next: 0, holds_scripts: false, term }
    }

    /// Waits until the throttle lets these writes pass.
    pub(super) async fn pass_throttle(
        &self,
        writes: &[Write],
        deadline: Instant,
    ) -> Result<(), Error> {
        let is_covered = |bound: &ChangedBound| writes.iter().any(|write| bound.covers(write));
        self.await_throttle(&is_covered, deadline).await
    }

    /// Waits until the throttle lets a cross-shard batch hold this shard.
    pub(super) async fn pass_batch_throttle(&self, deadline: Instant) -> Result<(), Error> {
        if !self.inner.throttle.covers_batches.load(Ordering::Relaxed) {
            return Ok(());
        }
        Box::pin(self.await_throttle(&|_: &ChangedBound| true, deadline)).await
    }

    async fn await_throttle(
        &self,
        is_covered: &(dyn Fn(&ChangedBound) -> bool + Sync),
        deadline: Instant,
    ) -> Result<(), Error> {
        let waits = |bound: &ChangedBound| {
            let behind = self.inner.replica.with_machine(|machine| machine.lag(bound.migration));
            behind.is_some_and(|behind| Some(behind.changed_bytes) > bound.bytes)
                && is_covered(bound)
        };
        let mut bound = self.inner.throttle.bound.subscribe();
        let passed = self.inner.replica.between_long_entries(async {
            while bound.borrow_and_update().as_ref().is_some_and(waits) {
                // The group holds the sender.
                let _ = bound.changed().await;
            }
        });
        timeout_at(deadline, passed).await.map_err(|_| Reason::DeadlineBeforePropose.into())
    }

    /// Whether slots of a migration are still on their way here.
    pub fn is_moving(&self, migration: MigrationId) -> bool {
        let standing = |machine: &Machine| machine.ownership().slot_state(migration);
        self.inner.replica.with_machine(standing).is_some()
    }

    /// See `Machine::portion`.
    pub fn portion(&self, among: &SlotSet, keys_max: usize, bytes_max: u64) -> SlotSet {
        self.inner.replica.with_machine(|machine| machine.portion(among, keys_max, bytes_max))
    }
}

impl Leaving {
    /// The next parts to send; `None` if the machine was replaced and no longer tracks the slots, or if the replica has
    /// stopped for an unreadable value.
    pub async fn next_parts(&mut self) -> Option<Vec<Part>> {
        let replica = &self.group.inner.replica;
        let (migration, next) = (self.migration, self.next);
        let parts =
            replica.with_machine_mut(|machine| machine.next_parts_lazily(migration, next))?;
        let parts = self.fill(parts).await.ok()?;
        self.next += parts.len() as u32;
        replica.send_rate().pass(parts.iter().map(|part| part.records.len()).sum()).await;
        Some(parts)
    }

    /// Reads the cold values of parts.
    ///
    /// # Errors
    /// If one is unreadable. The replica then stops.
    pub async fn fill(&self, parts: Vec<Unfilled<Part>>) -> Result<Vec<Part>, Error> {
        let mut filled = Vec::with_capacity(parts.len());
        for part in parts {
            filled.push(self.group.inner.replica.fill_stream(part).await?);
        }
        Ok(filled)
    }

    /// From now on writes to the slots wait while more than `bytes` of them have changed and are not sent. Each call
    /// makes waiting writes check again.
    pub fn throttle(&self, bytes: u64) {
        self.bound(Some(bytes));
    }

    /// From now on all writes to the slots wait.
    pub fn pause_writes(&self) {
        self.bound(None);
    }

    /// The last resort: all scripts of the shard wait too, because a script can write keys that it does not declare.
    pub fn pause_writes_and_scripts(&mut self) {
        self.holds_scripts = true;
        self.pause_writes();
    }

    /// Ends a pause or a throttle.
    pub fn resume_writes(&self) {
        self.group.inner.throttle.set(None);
    }

    /// Whether the unsent patches of large collections are small enough to fence; `None` as for `next_parts`.
    pub fn has_small_patches(&self) -> Option<bool> {
        let delta =
            self.group.inner.replica.with_machine(|machine| machine.tree_delta(self.migration))?;
        Some(delta.encode_within(FINAL_DELTA_BYTES_MAX).is_some())
    }

    fn bound(&self, bytes: Option<u64>) {
        let bound = ChangedBound {
            migration: self.migration,
            slots: self.slots.clone(),
            bytes,
            holds_scripts: self.holds_scripts,
        };
        self.group.inner.throttle.set(Some(bound));
    }

    /// How much was not sent yet; `None` as for `next_parts`.
    pub fn behind(&self) -> Option<MigrationLag> {
        self.group.inner.replica.with_machine(|machine| machine.lag(self.migration))
    }

    /// The data still unsent when the slots were fenced, and the number of the next part. `None` as for `next_parts`,
    /// or if that is too much to send behind the fence.
    pub fn take_final_delta(&self) -> Option<(FinalDelta, u32)> {
        let take = |machine: &mut Machine| machine.take_final_delta(self.migration);
        Some((self.group.inner.replica.with_machine_mut(take)?, self.next))
    }

    /// Advances the manifest from the log time of the fence to the present one, so that TTLs have run on meanwhile. Call
    /// it just before the seal is sent. The target stamps the seal later, so no deadline becomes early.
    pub fn with_current_time(&self, manifest: Manifest) -> Manifest {
        // A later term may have begun with time that no replica counted, which must not shorten a lock.
        let now_ms = self.term.and_then(|term| self.group.inner.replica.clock().now_ms(term));
        // The target rounds its stamp down.
        let passed_ms = now_ms.unwrap_or(0).saturating_sub(1);
        Manifest { log_time_ms: manifest.log_time_ms.max(passed_ms), ..manifest }
    }
}

impl Drop for Leaving {
    fn drop(&mut self) {
        let unfollow = |machine: &mut Machine| machine.unfollow(self.migration);
        self.group.inner.replica.with_machine_mut(unfollow);
        self.group.inner.throttle.covers_batches.store(false, Ordering::Relaxed);
        self.group.inner.throttle.set(None);
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::script::ScriptSource;
    use raftcache_core::types::slot::slot_of;
    use raftcache_core::types::{Command, Database, Script};

    use super::*;

    fn script(key: &'static str) -> Write {
        Write::from(Command::Script(Box::new(Script {
            source: ScriptSource::new("return 1".into()),
            keys: vec![key.into()],
            is_keyless: false,
            reports_reads: false,
            may_span: false,
            is_function: false,
            args: vec![key.into()],
            key_count: 1,
            database: Database::ZERO,
            read_only: false,
            settings: Default::default(),
            user: None,
            sender: None,
            growth: 0,
        })))
    }

    #[test]
    fn scripts_of_other_slots_wait_only_as_the_last_resort() {
        for holds_scripts in [false, true] {
            let slots = SlotSet::from_iter([slot_of(b"moving")]);
            let bound =
                ChangedBound { migration: MigrationId(1), slots, bytes: None, holds_scripts };
            assert!(bound.covers(&script("{moving}:wait")));
            assert_eq!(bound.covers(&script("other")), holds_scripts);
            assert!(!bound.covers(&Write::from(Command::Tick)));
        }
    }
}
