//! The progress of this node's start, and of the snapshots that it sends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_admin_model::LoadProgress;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::text::units::size;
use raftcache_core::types::{GroupId, NodeId, ShardId};
use raftcache_raft::apply::replay_progress::ReplayProgress;
use raftcache_raft::replication::copies::CopyProgress;

use crate::host::Host;

/// After a longer time in which no replica loads, the next belongs to another start.
const GAP_MAX: Duration = Duration::from_secs(5);
/// A rate says little before this time.
const ESTIMATE_AFTER: Duration = Duration::from_millis(500);

#[derive(Clone)]
struct StartRun {
    began: Instant,
    /// When the last of `loaded` ended.
    advanced_at: Instant,
    loaded: BTreeSet<ShardId>,
    loading: BTreeMap<ShardId, Arc<ReplayProgress>>,
}

/// Follows the replicas that load from the disk. The lock is held briefly.
#[derive(Default)]
pub(crate) struct StartTracker(Mutex<Option<StartRun>>);

/// Shows a replica as loading until it is dropped.
pub(super) struct LoadingGuard<'a>(&'a StartTracker, ShardId);

impl StartTracker {
    pub(super) fn begin(&self, shard: ShardId, replay: &Arc<ReplayProgress>) -> LoadingGuard<'_> {
        let (mut run, at) = (self.0.lock(), now());
        let has_ended = |run: &mut StartRun| {
            run.loading.is_empty()
                && (at - run.advanced_at >= GAP_MAX || run.loaded.contains(&shard))
        };
        run.take_if(has_ended);
        let (loaded, loading) = Default::default();
        let run = run.get_or_insert(StartRun { began: at, advanced_at: at, loaded, loading });
        run.loaded.remove(&shard);
        run.loading.insert(shard, Arc::clone(replay));
        LoadingGuard(self, shard)
    }

    fn running(&self) -> Option<StartRun> {
        self.0.lock().as_ref().filter(|run| !run.loading.is_empty()).cloned()
    }
}

impl Drop for LoadingGuard<'_> {
    fn drop(&mut self) {
        let LoadingGuard(tracker, shard) = *self;
        if let Some(run) = tracker.0.lock().as_mut() {
            run.loading.remove(&shard);
            run.loaded.insert(shard);
            run.advanced_at = now();
        }
    }
}

impl StartRun {
    /// `waiting` are the shards whose replicas do not run yet. Their sizes are unknown, so each weighs by its slots.
    fn progress(
        &self,
        node: NodeId,
        waiting: &BTreeSet<ShardId>,
        slots: &[ShardId],
    ) -> Option<LoadProgress> {
        let loading = Vec::from_iter(self.loading.iter().filter(|(of, _)| waiting.contains(of)));
        let first = self.loaded.len() + 1;
        let numbers = match loading.len() {
            0 => return None,
            1 => format!("replica {first}"),
            count => format!("replicas {first} to {}", first + count - 1),
        };
        let weight = |shards: &BTreeSet<ShardId>| {
            (shards.len() + slots.iter().filter(|owner| shards.contains(owner)).count()) as f64
        };
        let all = &self.loaded | waiting;
        let parts =
            loading.iter().map(|(of, replay)| replay.share() * weight(&BTreeSet::from([**of])));
        let done = weight(&self.loaded) + parts.sum::<f64>();
        let what = format!("{node} starts, and loads {numbers} of {}", all.len());
        Some(estimate(node, &what, done / weight(&all), now() - self.began))
    }
}

impl Host {
    /// `None` unless a replica is loading, without which the node is not ready.
    pub(crate) fn start_progress(&self) -> Option<LoadProgress> {
        let (run, table) = (self.starts.running()?, self.current_table()?);
        let waiting = table.shards.iter().filter(|(shard, placement)| {
            placement.replicas.iter().any(|placed| placed.node == self.node)
                && self.registry.get(GroupId::of_shard(**shard)).is_none()
        });
        run.progress(self.node, &waiting.map(|(shard, _)| *shard).collect(), &table.slots)
    }

    pub(crate) fn copy_progress(&self) -> Vec<LoadProgress> {
        let controller = self.controller_replica().map(|own| (GroupId::CONTROLLER, own.copies()));
        let shards = self.registry.all().into_iter().map(|(id, of)| (id, of.replica().copies()));
        let groups = controller.into_iter().chain(shards);
        groups.flat_map(|(id, copies)| copies.into_iter().map(move |it| of_copy(id, it))).collect()
    }
}

fn of_copy(group: GroupId, copy: CopyProgress) -> LoadProgress {
    let CopyProgress { to, done_bytes, total_bytes, elapsed, is_interrupted } = copy;
    let (verb, elapsed) = match (is_interrupted, done_bytes < total_bytes) {
        (true, _) => ("has stopped answering the copy of", Duration::ZERO),
        (false, true) => ("receives", elapsed),
        (false, false) => ("installs", Duration::ZERO),
    };
    let what = format!("{to} {verb} {group} ({})", size::print_rounded(total_bytes));
    estimate(to, &what, done_bytes as f64 / total_bytes.max(1) as f64, elapsed)
}

/// The progress of work whose `share` took `elapsed`.
fn estimate(node: NodeId, what: &str, share: f64, elapsed: Duration) -> LoadProgress {
    let percent = (100.0 * share) as u8;
    let seconds_left = (percent > 0 && elapsed >= ESTIMATE_AFTER)
        .then(|| (elapsed.as_secs_f64() * (1.0 - share) / share).ceil() as u64);
    let left = match seconds_left {
        None => String::new(),
        Some(seconds @ ..120) => format!(", about {seconds} s left"),
        Some(seconds) => format!(", about {} min left", seconds.div_ceil(60)),
    };
    LoadProgress { node, percent, seconds_left, text: format!("{what}: {percent} %{left}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_has_a_time_left_only_while_bytes_flow() {
        let text = |done_mib: u64, is_interrupted| {
            let (to, elapsed) = (NodeId(3), Duration::from_secs(10));
            let (done_bytes, total_bytes) = (done_mib << 20, 64 << 20);
            let copy = CopyProgress { to, done_bytes, total_bytes, elapsed, is_interrupted };
            of_copy(GroupId::of_shard(ShardId(2)), copy).text
        };
        assert_eq!(text(0, false), "node 3 receives shard 2 (64MiB): 0 %");
        assert_eq!(text(4, false), "node 3 receives shard 2 (64MiB): 6 %, about 3 min left");
        assert_eq!(text(16, false), "node 3 receives shard 2 (64MiB): 25 %, about 30 s left");
        assert_eq!(
            text(16, true),
            "node 3 has stopped answering the copy of shard 2 (64MiB): 25 %"
        );
        assert_eq!(text(64, false), "node 3 installs shard 2 (64MiB): 100 %");
    }

    #[tokio::test(start_paused = true)]
    async fn a_start_spans_the_replicas_that_load_in_a_row() {
        let (tracker, slots) = (StartTracker::default(), [0, 0, 0, 0, 0, 1].map(ShardId));
        let waiting = BTreeSet::from([ShardId(1)]);
        let text = || Some(tracker.running()?.progress(NodeId(3), &waiting, &slots)?.text);
        let first = tracker.begin(ShardId(0), &Arc::default());
        tokio::time::advance(Duration::from_secs(30)).await;
        drop(first);
        let second = tracker.begin(ShardId(1), &Arc::default());
        assert_eq!(
            text().unwrap(),
            "node 3 starts, and loads replica 2 of 2: 75 %, about 10 s left"
        );
        drop(second);
        assert_eq!(text(), None);
        let _again = tracker.begin(ShardId(1), &Arc::default());
        assert_eq!(text().unwrap(), "node 3 starts, and loads replica 1 of 1: 0 %");
    }

    #[tokio::test(start_paused = true)]
    async fn a_start_spans_the_replicas_that_load_side_by_side() {
        let (tracker, slots) = (StartTracker::default(), [0, 1, 2, 3].map(ShardId));
        let text = |running: usize| {
            let waiting = BTreeSet::from_iter(slots[running..].iter().copied());
            tracker.running().unwrap().progress(NodeId(3), &waiting, &slots).unwrap().text
        };
        let [first, _second] = [0, 1].map(|shard| tracker.begin(ShardId(shard), &Arc::default()));
        assert_eq!(text(0), "node 3 starts, and loads replicas 1 to 2 of 4: 0 %");
        tokio::time::advance(Duration::from_secs(10)).await;
        drop(first);
        tokio::time::advance(2 * GAP_MAX).await;
        let _third = tracker.begin(ShardId(2), &Arc::default());
        assert_eq!(text(1), "node 3 starts, and loads replicas 2 to 3 of 4: 25 %, about 60 s left");
    }
}
