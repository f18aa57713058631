//! The source loses its backlog, fails over, or moves a slot.

use raftcache_test_support::oracle::Oracle;

use super::rig::{ReplicatingServer, RunningCommand, assert_same, six_shards};

#[tokio::test]
async fn a_full_resync_drops_deleted_keys_and_a_failover_is_followed() {
    let _turn = crate::half_a_turn().await;
    let flags = "--enable-debug-command yes";
    let Some(source) = ReplicatingServer::start(Oracle::Redis7, flags).await else { return };
    let ((cluster, mut ours), mut theirs) = (six_shards().await, source.session());
    theirs.run("MSET deleted 1 counter 1, SADD set a b, SELECT 1, SET deleted 1");
    let import = RunningCommand::follow(&cluster, &source.address, "").await;
    theirs.run(
        "MULTI, CLIENT KILL TYPE replica, DEBUG CHANGE-REPL-ID, DEL deleted, SELECT 0, DEL deleted, SREM set a, INCR counter, EXEC",
    );
    ours.until_says("GET counter", "2").await;

    let flags = format!("--replicaof 127.0.0.1 {}", source.ports[0]);
    let replica = ReplicatingServer::start(Oracle::Redis7, &flags).await.unwrap();
    let mut promoted = replica.session();
    promoted.until_says("INFO replication", "master_link_status:up").await;
    let line = format!("import --follow --from {}", replica.address);
    RunningCommand::start(&cluster, &line).expect(2, "follow its master").await;
    theirs.run("INCR counter");
    ours.until_says("GET counter", "3").await;
    theirs.run("FAILOVER");
    promoted.until_says("INFO replication", "role:master").await;
    promoted.run("INCR counter");
    let said = import.finish("2 snapshots").await;
    assert!(said.contains("has replaced the master"), "{said}");
    assert_same(&ours.contents(2), &promoted.contents(2));
}

/// `{b}` is in the lower half of the slots, at 3300, and `{a}` in the upper one.
#[tokio::test]
async fn a_cluster_is_followed_through_a_dead_master_but_not_through_a_slot_move() {
    let _turn = crate::half_a_turn().await;
    let start = || ReplicatingServer::start(Oracle::Valkey9, "--cluster-enabled yes");
    let Some(seed) = start().await else { return };
    let (other, spare) = (start().await.unwrap(), start().await.unwrap());
    let [mut low, mut high, mut replica] = [&seed, &other, &spare].map(ReplicatingServer::session);
    let [low_id, high_id, replica_id]: [String; 3] =
        [&mut low, &mut high, &mut replica].map(|node| node.ask("CLUSTER MYID"));
    low.run("CLUSTER SET-CONFIG-EPOCH 1, CLUSTER ADDSLOTSRANGE 0 8191");
    high.run("CLUSTER SET-CONFIG-EPOCH 2, CLUSTER ADDSLOTSRANGE 8192 16383");
    for (node, peer) in [(&mut low, &other), (&mut high, &spare), (&mut replica, &seed)] {
        node.run(&format!("CLUSTER MEET 127.0.0.1 {} {}", peer.ports[0], peer.ports[1]));
    }
    let (cluster, mut ours) = six_shards().await;
    for node in [&mut low, &mut high, &mut replica] {
        node.until_says("CLUSTER INFO", "cluster_state:ok").await;
    }
    replica.run(&format!("CLUSTER REPLICATE {low_id}"));
    low.run("RPUSH {b}list 2 1");
    high.run("SET {a}flushed 1");
    let import = RunningCommand::follow(&cluster, &seed.address, "").await;
    high.run("FLUSHALL, SET {a}kept 1");
    low.run("INCR {b}counter, WAIT 1 0");
    drop(seed);
    replica.run("CLUSTER FAILOVER TAKEOVER");
    replica.until_says("CLUSTER INFO", "cluster_state:ok").await;
    replica.run("INCR {b}counter, SORT {b}list STORE {b}sorted");
    import.finish("has replaced the master").await;
    assert_same(
        &ours.contents(1),
        &high.contents(1).into_iter().chain(replica.contents(1)).collect(),
    );

    let import = RunningCommand::follow(&cluster, &other.address, "--delete-existing").await;
    high.run(&format!("CLUSTER SETSLOT 3300 IMPORTING {replica_id}"));
    replica.run(&format!(
        "CLUSTER SETSLOT 3300 MIGRATING {high_id}, MIGRATE 127.0.0.1 {} {{b}}list 0 60000",
        other.ports[0]
    ));
    import.expect(1, "the source moves slots").await;
}
