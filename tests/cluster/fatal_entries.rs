//! Nodes that die in one log entry at every start. A failpoint stops them inside the entry, and SIGKILL ends them there
//! as the kernel would.

use std::collections::BTreeSet;
use std::path::PathBuf;

use raftcache_admin_model::{FatalEntry, NodeStatus, StatusPage};
use raftcache_client::Client;
use raftcache_core::testing::probe::Probe;
use raftcache_core::types::GroupId;
use raftcache_storage::fatal_entries::marked_entry;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::backup::connect;
use crate::half_a_turn;
use crate::orders::{ask, raftcache};

const KEYS: usize = 40;
const LARGE: &str = "large";

/// Three nodes with a committed entry that none of them gets through.
struct Stuck {
    cluster: ProcessCluster,
    failpoint: PathBuf,
    group: GroupId,
    index: u64,
}

async fn status(cluster: &ProcessCluster, at: usize) -> Option<NodeStatus> {
    let (_, body) = cluster.page(at, "/status").await;
    serde_json::from_str::<StatusPage>(&body).ok().map(|page| page.status)
}

async fn check_keys(client: &Client) {
    for n in 0..KEYS {
        assert!(client.get(format!("key:{n}")).await.unwrap().is_some(), "INV-2: key:{n}");
    }
}

impl Stuck {
    async fn start() -> Stuck {
        let cluster = ProcessCluster::start(Shape { shards: 2, ..Shape::new("wal") }).await;
        let client = connect(&cluster).await;
        for n in 0..KEYS {
            client.set(format!("key:{n}"), "value").await.unwrap();
        }
        let failpoint = cluster.dir.path().join(format!("{:?}", Probe::PartsRun));
        std::fs::write(&failpoint, "").unwrap();
        let stuck = until("all replicas are in the entry", FORMS, async || {
            (std::fs::metadata(&failpoint).unwrap().len() > 0).then_some(())?;
            let mut next = BTreeSet::new();
            for at in 0..3 {
                let replicas = status(&cluster, at).await?.replicas;
                let own = replicas.iter().find(|it| it.committed_index > it.applied_index)?;
                next.insert((own.group, own.applied_index + 1));
            }
            next.pop_first().filter(|_| next.is_empty())
        });
        let (group, index) = tokio::select! {
            written = client.set(LARGE, vec![7u8; 3 << 20]) => panic!("it passed: {written:?}"),
            stuck = stuck => stuck,
        };
        Stuck { cluster, failpoint, group, index }
    }

    /// Kills and restarts each node that is in the entry, until none gets there any more. Returns a node that has
    /// stopped its replica.
    async fn kill_until_held(&mut self) -> (usize, FatalEntry) {
        let Stuck { cluster, group, index, .. } = self;
        (0..3).for_each(|at| cluster.kill(at));
        (0..3).for_each(|at| cluster.launch(at));
        let mut deaths = [0; 3];
        let held = until("the nodes run without the replica", FORMS, async || {
            let mut held = Vec::new();
            let mut without_commit = 0;
            for (at, deaths) in deaths.iter_mut().enumerate() {
                // Until a process answers, the mark may be that of its predecessor.
                let Some(status) = status(cluster, at).await else { continue };
                let marked = marked_entry(&cluster.data_dir(at));
                if marked.is_some_and(|entry| (entry.key.group, entry.index) == (*group, *index)) {
                    cluster.kill(at);
                    cluster.launch(at);
                    *deaths += 1;
                } else if let Some(own) = status.replicas.iter().find(|it| it.group == *group) {
                    without_commit += usize::from(own.committed_index < *index);
                } else {
                    held.extend(status.fatal_entries.iter().map(|entry| (at, *entry)));
                }
            }
            (held.len() >= 2 && held.len() + without_commit == 3).then_some(held)
        })
        .await;
        for (at, entry) in &held {
            assert_eq!((GroupId::of_shard(entry.shard), entry.index), (*group, *index));
            assert_eq!(deaths[*at], 2);
        }
        *held.iter().max_by_key(|(_, entry)| entry.last_index).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_nodes_name_the_entry_and_a_recovery_keeps_all_other_writes() {
    let _turn = half_a_turn().await;
    let mut stuck = Stuck::start().await;
    let (at, FatalEntry { shard, index, .. }) = stuck.kill_until_held().await;
    let cluster = &mut stuck.cluster;
    let log = cluster.process(at).err();
    let line = log.lines().find(|line| line.contains("died again in this log entry")).unwrap();
    assert!(line.contains(&index.to_string()) && line.contains("runbook"), "{line}");
    assert!(cluster.page(at, "/metrics").await.1.contains("\nraftcache_fatal_entries 1\n"));
    cluster.ready(at).await;
    let status = ask(cluster, at, &["status"]);
    let (shard, from) = (shard.0.to_string(), (at + 1).to_string());
    let text = String::from_utf8(status.stdout).unwrap();
    assert!(text.contains(&format!("`raftcache shard recover {shard} --from {from}`")), "{text}");
    assert_eq!(status.status.code(), Some(1));

    // About half of these keys are in the other shard.
    let client = connect(cluster).await;
    let writes = (0..KEYS).map(|n| Box::pin(client.set(format!("other:{n}"), "value")));
    futures_util::future::select_ok(writes).await.expect("the other shard serves");

    let said = raftcache(cluster, at, &["shard", "recover", &shard, "--from", &from]);
    assert!(said.contains(&format!("log entry {index} is SKIPPED")), "{said}");
    check_keys(&client).await;
    assert!(client.get(LARGE).await.unwrap().is_none());
    cluster.all_ready().await;
    cluster.converged().await;
    let page = cluster.status(at).await;
    assert_eq!((page.status.fatal_entries, page.table.alarms.len()), (vec![], 1), "INV-7");
}

/// Deaths in one entry may also come from an operator, or from a memory limit that is raised later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_applies_the_entry_once_the_cause_is_gone() {
    let _turn = half_a_turn().await;
    let mut stuck = Stuck::start().await;
    stuck.kill_until_held().await;
    std::fs::remove_file(&stuck.failpoint).unwrap();
    let cluster = &mut stuck.cluster;
    for at in 0..3 {
        cluster.kill(at);
        cluster.launch(at);
    }
    cluster.all_ready().await;
    let client = connect(cluster).await;
    check_keys(&client).await;
    assert!(client.get(LARGE).await.unwrap().is_some());
    cluster.converged().await;
    let page = cluster.status(0).await;
    assert_eq!((page.status.fatal_entries, page.table.alarms), (vec![], vec![]));
}
