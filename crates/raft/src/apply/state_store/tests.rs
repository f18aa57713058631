//! Tests of the state store.

use futures_util::FutureExt;
use openraft::storage::{RaftLogStorage, RaftSnapshotBuilder};
use raftcache_base::metrics::Metrics;
use raftcache_core::types::{GroupId, ReplicaId};
use raftcache_storage::sim_files::SimFiles;
use raftcache_storage::wal::Recovered;

use super::*;
use crate::apply::cluster_machine::ClusterStateMachine;
use crate::types::log_id;

fn store() -> StateStore<ClusterStateMachine> {
    let key = LogKey { group: GroupId(1), replica: ReplicaId(1) };
    let files = Arc::new(SnapshotFiles::new(SimFiles::new(1), "/snapshots").unwrap());
    let storage = Reporter::unwatched(Metrics::new());
    StateStore::new(key, ClusterStateMachine::default(), files, Arc::default(), storage)
}

/// Applies 64 blank entries, as many as openraft replays in one call.
async fn apply_64(store: &mut StateStore<ClusterStateMachine>) -> Result<(), io::Error> {
    let blank =
        |index| Ok((Entry { log_id: log_id(1, index), payload: EntryPayload::Blank }, None));
    store.apply(futures_util::stream::iter((1..=64).map(blank))).await
}

#[tokio::test]
async fn entries_that_are_left_when_the_replica_has_ended_are_not_applied() {
    let mut store = store();
    let shared = store.shared();
    let leave = async {
        let mut state = shared.write();
        (state.applied, state.stopped) = (Some(log_id(1, 70)), true);
    };
    let (applied, ()) = tokio::join!(biased; apply_64(&mut store), leave);
    assert!(applied.unwrap_err().to_string().ends_with("has stopped"));
    assert_eq!(shared.read().applied, Some(log_id(1, 70)));
}

#[tokio::test(start_paused = true)]
async fn other_tasks_run_after_each_slow_entry() {
    heavy::use_threads();
    let mut store = store();
    let shared = store.shared();
    let slow = |index| {
        // The first poll moves the clock.
        tokio::time::advance(APPLY_TURN_MAX).now_or_never();
        Ok((Entry { log_id: log_id(1, index), payload: EntryPayload::Blank }, None))
    };
    let replay = store.apply(futures_util::stream::iter((1..=4).map(slow)));
    let (replayed, seen) = tokio::join!(biased; replay, async { shared.read().applied });
    replayed.unwrap();
    assert_eq!(seen, Some(log_id(1, 1)));
}

#[tokio::test(start_paused = true)]
async fn other_tasks_run_while_a_log_is_replayed() {
    let mut store = store();
    let shared = store.shared();
    let other = async { shared.read().applied };
    let (replayed, seen) = tokio::join!(biased; apply_64(&mut store), other);
    replayed.unwrap();
    assert_eq!(seen, Some(log_id(1, APPLIED_IN_A_ROW_MAX as u64)));
    assert_eq!(shared.read().applied, Some(log_id(1, 64)));
}

#[tokio::test]
async fn a_follower_yields_once_for_all_that_is_committed() {
    let store = store();
    let mut log = LogStore::open(store.key, None, Recovered::default()).unwrap();
    let mut store = StateStore { log: Some(log.clone()), ..store };
    log.save_committed(Some(log_id(1, 3))).await.unwrap();
    store.yield_to_append(1).await;
    let yields = [2, 3, 4].map(|index| store.yield_to_append(index).now_or_never().is_none());
    assert_eq!(yields, [false, false, true]);
}

/// INV-8. The rest of an abandoned walk would look like its end.
#[tokio::test(start_paused = true)]
async fn apply_abandons_a_stuck_walk_which_then_commits_nothing() {
    let mut store = store();
    let mut builder = store.get_snapshot_builder().await;
    builder.pace = Arc::new(WalkPace::new(100));
    store.pace = Some(Arc::clone(&builder.pace));
    let began = now();
    apply_64(&mut store).await.unwrap();
    assert!(now() > began, "apply has waited");
    assert!(builder.build_or_report().await.is_none());
    assert_eq!(store.files.keys().unwrap(), []);
}

/// A follower that cannot be reached asks without end, and many may ask.
#[tokio::test(start_paused = true)]
async fn on_demand_the_machine_is_walked_once_for_each_promise() {
    let key = LogKey { group: GroupId(1), replica: ReplicaId(1) };
    let files = Arc::new(SnapshotFiles::new(SimFiles::new(1), "/snapshots").unwrap());
    let storage = Reporter::unwatched(Metrics::new());
    let machine = ClusterStateMachine::default();
    let store = StateStore::new(key, machine, Arc::clone(&files), Arc::default(), storage);
    let mut store = StateStore { on_demand: true, ..store };
    assert!(store.get_current_snapshot().await.unwrap().is_none(), "nothing is applied");
    let apply = |store: &StateStore<_>, index| {
        let entry = Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
        store.apply_short(&entry, false).unwrap();
    };
    let mut given = Vec::new();
    for index in 1..=6 {
        apply(&store, index);
        if index == 4 {
            let promise = store.get_snapshot_builder().await.build_snapshot().await.unwrap();
            assert_eq!(promise.meta.last_log_id, Some(log_id(1, 4)));
        }
        let Snapshot { meta, snapshot } = store.get_current_snapshot().await.unwrap().unwrap();
        let SnapshotData::Building(build) = snapshot else { panic!("it is begun") };
        build.written().await.unwrap();
        given.push(meta.last_log_id.unwrap().index);
    }
    assert_eq!(given, [1, 1, 1, 4, 4, 4]);
    assert_eq!(files.keys().unwrap(), [key]);
}
