//! Snapshots and survivors of a group whose values are mostly cold.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::types::limits::SNAPSHOT_CHUNK_BYTES;
use raftcache_core::types::*;
use raftcache_storage::metrics::StorageMetrics;
use raftcache_storage::sim_files::ScratchFaults;
use raftcache_storage::snapshot::files::SnapshotFiles;
use raftcache_storage::wal::Wal;
use raftcache_storage::wal::sim_wal::SimWal;

use crate::replica::survivor::recover_machine;
use crate::testing::kit::{Cluster, get, put, soon};
use crate::testing::spilling::{filled, value_of};

fn snapshot_index(cluster: &Cluster, node: NodeId) -> u64 {
    cluster.groups[&node].replica().progress().snapshot_index
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_received_and_restored_within_the_budget() {
    let (mut cluster, node, leader) = filled(true).await;
    let follower = cluster.others(node)[0];
    cluster.isolate(follower);
    for key in (100..400).map(|n| n.to_string()) {
        put(&leader, &key, &value_of(&key)).await.unwrap();
    }
    leader.replica().snapshot_now(soon()).await.unwrap();
    leader.replica().purge_to_snapshot().await.unwrap();
    put(&leader, "after", "x").await.unwrap();
    let slow = ScratchFaults { latency: Duration::from_millis(50), ..ScratchFaults::default() };
    cluster.nodes[&follower].files.set_scratch_faults(slow);
    cluster.network.heal();
    let is_installed = |cluster: &Cluster| {
        let residency = &cluster.residencies[&follower];
        assert!(residency.bytes() < residency.bytes_max() + 2 * SNAPSHOT_CHUNK_BYTES as u64);
        snapshot_index(cluster, follower) > 0
    };
    cluster.until("the snapshot is installed", is_installed).await;
    cluster.wait_equal().await;
    assert!(cluster.residencies.values().all(|it| it.usage().backstop_loads() == 0));
    cluster.crash(follower).await;
    cluster.start_node(follower, true).await.unwrap();
    cluster.until("the snapshot is restored", is_installed).await;
    cluster.wait_equal().await;
    assert_eq!(cluster.metrics.of::<StorageMetrics>().tier.promotions.get(), 0);
    for key in (0..400).map(|n| n.to_string()) {
        let found = get(&cluster.groups[&follower], &key, Consistency::Stale).await.unwrap();
        assert!(found.unwrap() == value_of(&key), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_value_stops_the_replica_and_leaves_no_snapshot() {
    let (cluster, node, leader) = filled(true).await;
    let failing = ScratchFaults { reads: Some(ErrorKind::Other), ..ScratchFaults::default() };
    cluster.nodes[&node].files.set_scratch_faults(failing);
    assert!(leader.replica().snapshot_now(soon()).await.is_err());
    assert!(leader.replica().check_running().is_err());
    let files = SnapshotFiles::open_as_is(cluster.nodes[&node].files.clone(), "/snapshots");
    assert_eq!(files.keys().unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn a_survivor_applies_its_uncommitted_entries_to_cold_values() {
    for is_durable in [false, true] {
        let (cluster, node, leader) = filled(is_durable).await;
        leader.replica().snapshot_now(soon()).await.unwrap();
        cluster.isolate(node);
        let value = Value { data: "!".into(), kind: ValueKind::Text };
        let append = Command::Append(Append { key: "0".into(), value, new_ttl_ms: None });
        let error = leader.write(vec![append.into()], soon()).await.unwrap_err();
        assert_eq!(error.outcome(), Outcome::Unknown);
        leader.shutdown().await;
        let (disks, residency) = (cluster.nodes[&node].clone(), &cluster.residencies[&node]);
        let wal: Option<Arc<dyn Wal>> = if is_durable {
            disks.disk.crash();
            Some(SimWal::new(disks.disk, cluster.options.flush_delay))
        } else {
            leader.replica().leave_snapshot().await.unwrap();
            None
        };
        let files = Arc::new(SnapshotFiles::open_as_is(disks.files, "/snapshots"));
        let empty = Box::new(Machine::new(MachineConfig {
            bytes_max: 1 << 20,
            hash_seed: 3,
            versions_from: 0,
            migrations_after: Default::default(),
            owned: SlotSet::all(),
            level: Level::MAX,
        }));
        let key = leader.replica().key();
        let machine = Box::new(
            recover_machine(key, &files, wal, Some(residency), None, empty).await.unwrap(),
        );
        assert_eq!((machine.entries().count(), residency.usage().backstop_loads()), (101, 0));
        assert!(
            machine.entries().filter(|entry| entry.stored_value().cold().is_some()).count() > 80
        );
        for entry in machine.entries() {
            let key = std::str::from_utf8(entry.key()).unwrap();
            assert!(entry.value() == value_of(key) + if key == "0" { "!" } else { "" }, "{key}");
        }
    }
}
