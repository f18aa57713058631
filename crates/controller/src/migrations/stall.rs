//! Detects stalled migrations. Every node sees a stall in the routing table, so the alarm needs neither the source's
//! leader nor the controller. Reports of progress within a migration only postpone it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::table::{Phase, RoutingTable};

use super::MoveProgress;

/// Time without progress before the alarm: enough for some elections and some aborted migrations.
const STALLED_AFTER: Duration = Duration::from_secs(30);

/// Why slots do not move, while that is so. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct MoveAlarm {
    text: Arc<Mutex<Option<String>>>,
    progress: Arc<MoveProgress>,
}

impl MoveAlarm {
    /// The text of the alarm, if it is active.
    pub fn get(&self) -> Option<String> {
        self.text.lock().clone()
    }

    pub fn progress(&self) -> &MoveProgress {
        &self.progress
    }
}

/// The number of slots committed to a target that does not serve them yet.
fn unowned(table: &RoutingTable) -> usize {
    let given = table
        .migrations
        .values()
        .filter(|entry| entry.phase == Phase::Committed && !entry.target_ended);
    given.map(|entry| entry.slots.len()).sum()
}

/// Follows the progress of moves.
#[derive(Debug)]
pub(super) struct StallWatch {
    alarm: MoveAlarm,
    /// The number of slots left to move, and when it last changed or a migration advanced.
    left: (usize, Instant),
}

impl StallWatch {
    pub(super) fn new(alarm: MoveAlarm) -> Self {
        StallWatch { alarm, left: (0, now()) }
    }

    /// Raises or ends the alarm.
    pub(super) fn observe(&mut self, table: &RoutingTable) {
        let left = table.slots_to_move().max(unowned(table));
        let advanced_at = if left != self.left.0 || left == 0 {
            self.alarm.progress.forget_attempts();
            Some(now())
        } else {
            self.alarm
                .progress
                .advanced_at()
                .filter(|at| *at > self.left.1 && at.elapsed() < STALLED_AFTER)
        };
        if let Some(at) = advanced_at {
            self.left = (left, at);
            if self.alarm.text.lock().take().is_some() {
                tracing::info!(left, "slots move again");
            }
        }
        if self.left.1.elapsed() < STALLED_AFTER || self.alarm.text.lock().is_some() {
            return;
        }
        let seconds = self.left.1.elapsed().as_secs();
        tracing::warn!(left, seconds, "alarm: slots do not move; see raftcache migrations");
        let text = format!(
            "{left} slots are to move, and none has for over {seconds} s: see raftcache migrations"
        );
        *self.alarm.text.lock() = Some(text);
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::table::{Migration, ShardPlacement};
    use raftcache_core::types::{Generation, MigrationId, ShardId, SlotSet};
    use tokio::time::advance;

    use super::*;

    const SOURCE_BYTES: u64 = 100;

    /// So many slots are to go to shard 1, in this migration.
    fn table(left: usize, running: Option<u64>) -> RoutingTable {
        let migration =
            |id| (MigrationId(id), Migration::new(ShardId(0), ShardId(1), SlotSet::all(), id));
        RoutingTable {
            slots: vec![ShardId(0); left],
            target: vec![ShardId(1); left],
            migrations: running.map(migration).into_iter().collect(),
            shards: [(ShardId(0), ShardPlacement::new(Generation(1), SOURCE_BYTES, 0, Vec::new()))]
                .into(),
            ..RoutingTable::default()
        }
    }

    /// The second in which the alarm is raised, if it is within 1,000.
    async fn raised_at(watch: &mut StallWatch, table: impl Fn(u64) -> RoutingTable) -> Option<u64> {
        for second in 0..1_000 {
            watch.observe(&table(second));
            if watch.alarm.get().is_some() {
                return Some(second);
            }
            advance(Duration::from_secs(1)).await;
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_migration_is_no_stall_unless_it_always_starts_again() {
        let watch = &mut StallWatch::new(MoveAlarm::default());
        let (source, observer) = (MoveProgress::default(), watch.alarm.clone());
        let send = |second: u64, attempt_s: u64| {
            if second.is_multiple_of(attempt_s) {
                source.on_attempt(ShardId(0));
            }
            source.on_part(ShardId(0));
            observer.progress.on_report(&source.report());
            observer.progress.on_report(&MoveProgress::default().report());
            table(1, Some(second / attempt_s))
        };
        assert_eq!(raised_at(watch, |second| send(second, u64::MAX)).await, None);
        assert_eq!(raised_at(watch, |_| table(1, Some(0))).await, Some(29), "it has stopped");
        source.forget_attempts();
        assert_eq!(raised_at(watch, |second| send(second, 20)).await, Some(49));
    }

    #[tokio::test(start_paused = true)]
    async fn the_alarm_is_raised_without_progress_and_ends_with_it() {
        let watch = &mut StallWatch::new(MoveAlarm::default());
        assert_eq!(raised_at(watch, |_| table(0, None)).await, None);
        assert_eq!(raised_at(watch, |_| table(9, None)).await, Some(30), "none begins");
        assert!(
            watch
                .alarm
                .get()
                .unwrap()
                .starts_with("9 slots are to move, and none has for over 30 s")
        );
        assert_eq!(
            raised_at(watch, |s| table(8, Some(s / 10))).await,
            Some(30),
            "each is given up"
        );
        assert_eq!(raised_at(watch, |_| table(7, Some(1))).await, Some(30), "one never advances");
        let mut given = table(0, Some(2));
        given.migrations.values_mut().for_each(|entry| entry.phase = Phase::Committed);
        assert_eq!(
            raised_at(watch, |_| given.clone()).await,
            Some(30),
            "the last slots are not served"
        );
        assert_eq!(raised_at(watch, |s| table(99 - s as usize / 20, Some(s))).await, None);
    }
}
