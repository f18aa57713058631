//! Defers the machine's indexes while the replica catches up: during its replay, and until it is a voter.
//!
//! It leaves scans to other replicas meanwhile. One sort at the end is cheaper than an insert for each key, the more so in a large shard.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::StateStore;
use crate::apply::machine_lock::MachineLock;
use crate::apply::replay_progress::ReplayProgress;
use crate::apply::state_machine::StateMachine;
use crate::types::{LogId, SnapshotMeta, StoredMembership};

/// The indexes of a machine with at most these live bytes take about a millisecond.
const BUILT_IN_PLACE_BYTES_MAX: u64 = 1 << 20;

impl<M: StateMachine> MachineLock<M> {
    /// Whether apply pauses for the indexes, now or at the end of the catch-up.
    pub(crate) fn has_long_sort_ahead(&self) -> bool {
        self.lacks_indexes.load(Ordering::Relaxed) && self.live_bytes() > BUILT_IN_PLACE_BYTES_MAX
    }
}

impl<M: StateMachine> StateStore<M> {
    /// For a replica that starts, and will replay its log up to the index `committed`.
    pub(crate) fn with_replay(self, replay: &Arc<ReplayProgress>, committed: u64) -> Self {
        self.shared.write().machine.defer_indexes();
        self.shared.lacks_indexes.store(true, Ordering::Relaxed);
        StateStore { replay: Arc::clone(replay), replay_end: Some(committed), ..self }
    }

    fn is_catching_up(&self, applied: Option<LogId>, membership: &StoredMembership) -> bool {
        self.replay_end.is_some_and(|end| {
            applied.is_none_or(|id| id.index < end)
                || membership.voter_ids().all(|voter| voter != self.key.replica)
        })
    }

    /// Builds the indexes if the entry that was just applied has ended the catch-up.
    pub(super) async fn check_caught_up(&mut self) {
        let is_catching_up = {
            let state = self.shared.read();
            self.is_catching_up(state.applied, &state.membership)
        };
        if is_catching_up {
            return;
        }
        self.replay_end = None;
        if self.shared.live_bytes() <= BUILT_IN_PLACE_BYTES_MAX {
            self.shared.read().machine.build_indexes();
        } else {
            let _working = self.long_work.begin(self.key.group);
            self.shared.write_long(|state| state.machine.build_indexes()).await;
        }
        self.shared.lacks_indexes.store(false, Ordering::Relaxed);
    }

    /// Builds the indexes of a snapshot's machine before it is installed, unless the catch-up goes on after it.
    pub(super) async fn index_restored(&mut self, machine: Box<M>, meta: &SnapshotMeta) -> Box<M> {
        if self.is_catching_up(meta.last_log_id, &meta.last_membership) {
            return machine;
        }
        self.replay_end = None;
        let build = move || {
            machine.build_indexes();
            machine
        };
        let machine = self.files.offload(build).await;
        self.shared.lacks_indexes.store(false, Ordering::Relaxed);
        machine
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::storage::{RaftSnapshotBuilder as _, RaftStateMachine as _};
    use openraft::{EntryPayload, Membership};
    use raftcache_base::metrics::Metrics;
    use raftcache_core::shard::machine::{Machine, MachineConfig};
    use raftcache_core::types::{GroupId, Level, LogKey, NodeId, ReplicaId, SlotSet};
    use raftcache_storage::health::Reporter;
    use raftcache_storage::sim_files::SimFiles;
    use raftcache_storage::snapshot::files::SnapshotFiles;

    use super::*;
    use crate::types::{Entry, ReplicaNode, log_id};

    /// The store of replica 1 or 2.
    fn start(replica: u64, committed: u64) -> StateStore<Machine> {
        let key = LogKey { group: GroupId(1), replica: ReplicaId(replica) };
        let machine = Machine::new(MachineConfig {
            bytes_max: 1 << 20,
            hash_seed: 1,
            owned: SlotSet::all(),
            versions_from: 0,
            migrations_after: Default::default(),
            level: Level::MAX,
        });
        let files = Arc::new(SnapshotFiles::new(SimFiles::new(1), "/snapshots").unwrap());
        let storage = Reporter::unwatched(Metrics::new());
        StateStore::new(key, machine, files, Arc::default(), storage)
            .with_replay(&Arc::default(), committed)
    }

    fn is_deferred(store: &StateStore<Machine>) -> bool {
        let is_deferred = store.shared.read().machine.has_deferred_places();
        assert_eq!(store.shared.lacks_indexes.load(Ordering::Relaxed), is_deferred);
        is_deferred
    }

    /// Applies a membership in which replica 2 is a learner before index 4, and then a voter.
    async fn apply(store: &mut StateStore<Machine>, index: u64) {
        let voters = BTreeSet::from_iter((1..=if index < 4 { 1 } else { 2 }).map(ReplicaId));
        let nodes =
            BTreeMap::from([1, 2].map(|id| (ReplicaId(id), ReplicaNode { node: NodeId(id) })));
        let payload = EntryPayload::Membership(Membership::new(vec![voters], nodes).unwrap());
        let entry = Entry { log_id: log_id(1, index), payload };
        store.apply(futures_util::stream::iter([Ok((entry, None))])).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_places_are_built_after_the_replay_and_the_promotion() {
        for (replica, committed, built_at) in [(1, 0, 1), (1, 3, 3), (2, 0, 4), (2, 5, 5)] {
            let mut store = start(replica, committed);
            for index in 1..=6 {
                apply(&mut store, index).await;
                assert_eq!(
                    is_deferred(&store),
                    index < built_at,
                    "{replica} at {index} of {committed}"
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_places_of_a_snapshot_are_built_unless_the_catch_up_goes_on() {
        let mut leader = start(1, 0);
        apply(&mut leader, 3).await;
        for (replica, committed, has_served, defers) in
            [(1, 3, false, false), (1, 4, false, true), (2, 0, false, true), (1, 0, true, false)]
        {
            let mut store = start(replica, committed);
            if has_served {
                apply(&mut store, 1).await;
            }
            let built = leader.get_snapshot_builder().await.build_snapshot().await.unwrap();
            store.install_snapshot(&built.meta, built.snapshot).await.unwrap();
            assert_eq!(is_deferred(&store), defers, "{replica} of {committed}");
            apply(&mut store, 4).await;
            assert!(!is_deferred(&store));
        }
    }
}
