//! The source works as it would without the import.

use raftcache_test_support::harness::FORMS;
use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::process::until;

use super::rig::{ReplicatingServer, RespSession, RunningCommand, assert_same, six_shards};

/// A shutdown that waits for the import outlasts the test.
const PATIENT: &str = "--shutdown-timeout 3600";

/// Masters with these slot ranges, and last a replica of the first.
async fn valkey_cluster(ranges: &[&str]) -> Option<Vec<ReplicatingServer>> {
    let flags = format!("--cluster-enabled yes {PATIENT}");
    let mut servers = Vec::new();
    for _ in 0..=ranges.len() {
        servers.push(ReplicatingServer::start(Oracle::Valkey9, &flags).await?);
    }
    let mut nodes = Vec::from_iter(servers.iter().map(ReplicatingServer::session));
    for (epoch, (node, range)) in (1..).zip(nodes.iter_mut().zip(ranges)) {
        node.run(&format!("CLUSTER SET-CONFIG-EPOCH {epoch}, CLUSTER ADDSLOTSRANGE {range}"));
    }
    for (at, node) in nodes.iter_mut().enumerate() {
        for peer in &servers[..at] {
            node.run(&format!("CLUSTER MEET 127.0.0.1 {} {}", peer.ports[0], peer.ports[1]));
        }
    }
    for node in &mut nodes {
        node.until_says("CLUSTER INFO", "cluster_state:ok").await;
    }
    let first_id: String = nodes[0].ask("CLUSTER MYID");
    nodes[ranges.len()].run(&format!("CLUSTER REPLICATE {first_id}"));
    nodes[ranges.len()].until_says("INFO replication", "master_link_status:up").await;
    for node in &mut nodes {
        node.until_says("CLUSTER NODES", &format!("slave {first_id}")).await;
    }
    Some(servers)
}

/// Returns once the server has ended.
async fn shut_down(server: &ReplicatingServer, options: &[&str]) {
    let command = redis::cmd("SHUTDOWN").arg(options).get_packed_command();
    let mut session = server.session();
    session.0.send_packed_command(&command).unwrap();
    let has_ended = async || RespSession::open(&server.address).err();
    until("the server has ended", FORMS, has_ended).await;
}

/// `{b}` is at slot 3300.
#[tokio::test]
async fn valkey_sets_slots_and_hands_over_at_its_shutdown() {
    let _turn = crate::half_a_turn().await;
    let Some(servers) = valkey_cluster(&["0 5000", "5001 9000", "9001 16383"]).await else {
        return;
    };
    let (cluster, mut ours) = six_shards().await;
    let (mut master, mut replica) = (servers[0].session(), servers[3].session());
    let import = RunningCommand::follow(&cluster, &servers[0].address, "").await;
    for _ in 0..3 {
        master.run("INCR {b}counter, CLUSTER SETSLOT 0 STABLE TIMEOUT 60000");
    }
    master.run("INCR {b}counter, WAIT 1 0");
    assert_eq!(master.ask::<u32>("WAIT 2 500"), 1, "only the real replica counts");

    shut_down(&servers[0], &["NOSAVE", "FAILOVER"]).await;
    replica.until_says("INFO replication", "role:master").await;
    replica.until_says("CLUSTER INFO", "cluster_state:ok").await;
    replica.run("INCR {b}counter");
    ours.until_says("GET {b}counter", "5").await;
    import.finish("3 snapshots").await;
    assert_same(&ours.contents(1), &replica.contents(1));
}

/// No other master can name it, or vote for it.
#[tokio::test]
async fn the_successor_of_the_only_master_of_a_cluster_is_found() {
    let _turn = crate::half_a_turn().await;
    let Some(servers) = valkey_cluster(&["0 16383"]).await else { return };
    let (cluster, mut ours) = six_shards().await;
    let import = RunningCommand::follow(&cluster, &servers[0].address, "").await;
    servers[0].session().run("INCR counter, WAIT 1 0");
    shut_down(&servers[0], &["NOSAVE"]).await;
    let mut replica = servers[1].session();
    replica.run("CLUSTER FAILOVER TAKEOVER");
    replica.until_says("CLUSTER INFO", "cluster_state:ok").await;
    replica.run("INCR counter");
    ours.until_says("GET counter", "2").await;
    import.finish("has replaced the master").await;
}

async fn until_refuses_writes(source: &mut RespSession) {
    let refusal = async || redis::cmd("DEL").arg("absent").exec(&mut source.0).err();
    let error = until("the source refuses writes", FORMS, refusal).await;
    assert_eq!(error.code(), Some("NOREPLICAS"));
}

#[tokio::test]
async fn the_import_stands_in_for_no_replica_and_delays_no_shutdown() {
    let _turn = crate::half_a_turn().await;
    let (cluster, mut ours) = six_shards().await;
    for oracle in Oracle::ALL {
        let Some(source) = ReplicatingServer::start(oracle, PATIENT).await else { continue };
        let replica = ReplicatingServer::start(oracle, "").await.unwrap();
        let (mut theirs, mut spare) = (source.session(), replica.session());
        let attach = format!("REPLICAOF 127.0.0.1 {}", source.ports[0]);
        spare.run(&attach);
        theirs.until_says("INFO replication", "state=online").await;
        theirs.run("CONFIG SET min-replicas-to-write 1");
        let follow = || RunningCommand::follow(&cluster, &source.address, "--delete-existing");
        let mut import = follow().await;

        theirs.run("INCR counter");
        spare.run("REPLICAOF NO ONE");
        until_refuses_writes(&mut theirs).await;
        import.until_prints("paused: it has fewer replicas").await;
        spare.run(&attach);
        theirs.until_says("INFO replication", "min_slaves_good_slaves:2").await;
        theirs.run("INCR counter");
        ours.until_says("GET counter", "2").await;

        theirs.run("INCR counter, CONFIG SET min-replicas-to-write 9");
        theirs.until_says("INFO replication", "connected_slaves:1").await;
        theirs.run("PUBLISH channel moves-the-offset");
        import.finish("1 snapshots").await;
        assert_same(&ours.contents(1), &theirs.contents(1));

        theirs.run("CONFIG SET min-replicas-to-write 0");
        let _import = follow().await;
        theirs.run("SET last yes");
        shut_down(&source, &["NOSAVE"]).await;
        ours.until_says("GET last", "yes").await;
    }
}
