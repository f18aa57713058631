//! `WATCH` and a doomed `EXEC` at a leader.

use raftcache_core::types::{
    Command, Consistency, Expiry, Reply, Transaction, TransactionStep, Version, Watch, Write,
};

use crate::testing::kit::{Cluster, Options, get, put, set, soon};

/// Sets a key that was watched as absent in the empty shard.
fn exec(key: &'static str) -> Write {
    let watch = Watch { is_observed: true, ..Watch::absent_since(key.into(), Version(0)) };
    let steps = vec![TransactionStep::Write(set(key, "mine", Expiry::Never).command)];
    Command::Transaction(Transaction::new(vec![watch], steps)).into()
}

#[tokio::test(start_paused = true)]
async fn a_watch_and_a_doomed_exec_need_no_other_node() {
    let cluster = Cluster::with(Options::default()).await;
    let (node, leader) = cluster.leader(&[]).await;
    put(&leader, "k", "theirs").await.unwrap();
    let mixed = vec![exec("k"), exec("free"), exec("k"), set("other", "v", Expiry::Never)];
    let replies = leader.write(mixed, soon()).await.unwrap();
    assert!(matches!(
        replies[..],
        [Reply::Aborted { .. }, Reply::Transaction(_), Reply::Aborted { .. }, Reply::Set { .. }]
    ));
    cluster.isolate(node);
    let alone = leader.write(vec![exec("k")], soon()).await.unwrap();
    assert_eq!(alone[..], replies[..1]);
    assert_eq!(get(&leader, "k", Consistency::Unconfirmed).await.unwrap().unwrap(), "theirs");
}
