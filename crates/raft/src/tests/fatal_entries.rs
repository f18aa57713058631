//! An entry whose apply panics. Deaths of the process are tested with real processes.

use std::sync::Arc;

use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::testing::probe::{self, Probe};
use raftcache_core::types::{Level, LogKey, NodeId, SlotSet};
use raftcache_storage::fatal_entries::FatalEntries;
use raftcache_storage::snapshot::files::SnapshotFiles;
use raftcache_storage::wal::sim_wal::SimWal;

use crate::replica::StartError;
use crate::replica::survivor::recover_machine;
use crate::testing::kit::{Cluster, NODES, Options, put};

const BYTES_MAX: u64 = 64 << 20;

async fn start() -> Cluster {
    let options = Options { bytes_max: BYTES_MAX, wal: true, ..Options::default() };
    Cluster::with(options).await
}

/// Its last entry reaches `Probe::PartsRun`.
fn large_value() -> String {
    "v".repeat(3 << 20)
}

/// The keys that `shard recover` would restore from a stopped node.
async fn recovered_keys(cluster: &Cluster, node: NodeId, key: LogKey) -> Vec<Vec<u8>> {
    let disks = cluster.nodes[&node].clone();
    let wal = SimWal::new(disks.disk, cluster.options.flush_delay);
    let files = Arc::new(SnapshotFiles::open_as_is(disks.files, "/snapshots"));
    let empty = Box::new(Machine::new(MachineConfig {
        bytes_max: BYTES_MAX,
        hash_seed: 3,
        versions_from: 0,
        migrations_after: Default::default(),
        owned: SlotSet::all(),
        level: Level::MAX,
    }));
    let marker = cluster.fatal_entries[&node].recovery_marker(key);
    let recover = Box::pin(recover_machine(key, &files, Some(wal), None, Some(&marker), empty));
    let machine = Box::new(recover.await.unwrap());
    let mut keys = Vec::from_iter(machine.entries().map(|entry| entry.key().to_vec()));
    keys.sort();
    keys
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_replay_names_its_entry_which_only_a_recovery_skips() {
    let mut cluster = start().await;
    let (led, leader) = cluster.leader(&[]).await;
    put(&leader, "before", "v").await.unwrap();
    put(&leader, "large", &large_value()).await.unwrap();
    let index = leader.replica().progress().applied_index;
    for _ in 0..2 {
        put(&leader, "later", "v").await.unwrap();
        cluster.wait_equal().await;
    }
    let node = cluster.others(led)[0];
    let key = cluster.groups[&node].replica().key();
    cluster.crash(node).await;

    let dir = tempfile::tempdir().unwrap();
    let entries = FatalEntries::open(dir.path(), false).unwrap();
    cluster.fatal_entries.insert(node, Arc::clone(&entries));
    probe::at(Probe::PartsRun, || panic!("injected"));
    assert!(matches!(cluster.start_node(node, true).await, Err(StartError::Panicked)));
    assert_eq!((entries.held().len(), entries.indexes(key)), (1, vec![index]));
    assert_eq!(recovered_keys(&cluster, node, key).await, [&b"before"[..], b"later"]);

    // INV-3: a replica that starts applies the entry.
    cluster.start_node(node, true).await.unwrap();
    cluster.wait_equal().await;
    assert!(entries.indexes(key).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_running_replica_names_its_entry() {
    let mut cluster = start().await;
    let dir = tempfile::tempdir().unwrap();
    let entries = FatalEntries::open(dir.path(), false).unwrap();
    for node in NODES {
        cluster.crash(node).await;
        cluster.fatal_entries.insert(node, Arc::clone(&entries));
        cluster.start_node(node, true).await.unwrap();
    }
    let (_, leader) = cluster.leader(&[]).await;
    probe::at(Probe::PartsRun, || panic!("injected"));
    put(&leader, "large", &large_value()).await.unwrap_err();
    let [held] = entries.held()[..] else { panic!("{:?}", entries.held()) };
    let progress = leader.replica().progress();
    assert_eq!((held.key, held.index), (leader.replica().key(), progress.applied_index + 1));
}
