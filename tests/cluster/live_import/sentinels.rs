//! The URL of `import` or `export` names a Sentinel.

use raftcache_test_support::harness::{ProcessCluster, Shape};
use raftcache_test_support::oracle::Oracle;

use super::rig::{ReplicatingServer, RespSession, RunningCommand, assert_same, six_shards};

#[tokio::test]
async fn a_sentinel_leads_to_its_master_or_the_command_says_why_not() {
    let _turn = crate::half_a_turn().await;
    let (cluster, mut ours) = six_shards().await;
    let run = async |line: String, code: i32, text: &str| {
        RunningCommand::start(&cluster, &line).expect(code, text).await;
    };
    for oracle in [Oracle::Redis7, Oracle::Valkey9] {
        let Some(source) = ReplicatingServer::start(oracle, "").await else { continue };
        let server = ReplicatingServer::sentinel(oracle, "").await.unwrap();
        let (mut theirs, mut sentinel) = (source.session(), server.session());
        let (at, file) = (&server.address, server.dir.path().join("password"));
        ours.run("FLUSHALL");
        theirs.run("SET order 1, CONFIG SET requirepass secret");
        run(format!("import --from {at}"), 2, "knows no master").await;
        sentinel.run(&format!("SENTINEL MONITOR orders 127.0.0.1 {} 2", source.ports[0]));
        run(format!("import --from {at}"), 2, "as the master orders").await;
        run(format!("import --from secret@{at}"), 0, "copied 1 keys").await;
        assert_eq!(ours.ask::<u8>("INCR order"), 2);
        run(format!("import --verify --from secret@{at}"), 1, &source.address).await;
        run(format!("export --replace --to secret@{at}"), 0, &source.address).await;
        assert_eq!(theirs.ask::<u8>("GET order"), 2);

        // Nothing listens on the port of the cluster bus.
        sentinel.run(&format!("SENTINEL MONITOR dead 127.0.0.1 {} 2", source.ports[1]));
        let import = format!("import --replace --from secret@{at}");
        run(import.clone(), 2, "dead, orders; add ?master_name=").await;
        run(format!("{import}?master_name=other"), 2, "only dead, orders").await;
        run(format!("{import}?master_name=dead"), 3, "as the master dead").await;
        let direct = format!("import --from secret@{}?master_name=orders", source.address);
        run(direct, 2, "is no Sentinel").await;

        let import = format!("{import}?master_name=orders");
        theirs.run("ACL SETUSER app on >secret ~* +@all");
        run(import.replace("secret@", "app:secret@"), 0, &source.address).await;
        sentinel.run("ACL SETUSER default >secret");
        run(import.clone(), 0, &source.address).await;
        sentinel.run("ACL SETUSER default resetpass >own, ACL SETUSER watcher on >other +@all");
        run(import.clone(), 2, "--from-sentinel-password-file").await;
        let flag = format!("--from-sentinel-password-file {}", file.display());
        for (query, password) in [("", "own"), ("&sentinel_username=watcher", "other")] {
            std::fs::write(&file, password).unwrap();
            run(format!("{import}{query} {flag}"), 0, &source.address).await;
        }
    }
}

#[tokio::test]
async fn a_dead_master_is_followed_to_the_successor_that_any_sentinel_names() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = ReplicatingServer::start(Oracle::Redis7, "").await else { return };
    let flags = format!("--replicaof 127.0.0.1 {}", source.ports[0]);
    let replica = ReplicatingServer::start(Oracle::Redis7, &flags).await.unwrap();
    replica.session().until_says("INFO replication", "master_link_status:up").await;
    let monitor = format!("sentinel monitor orders 127.0.0.1 {} 1", source.ports[0]);
    let first = ReplicatingServer::sentinel(Oracle::Redis7, &monitor).await.unwrap();
    let second = ReplicatingServer::sentinel(Oracle::Redis7, &monitor).await.unwrap();
    let (cluster, mut ours) = six_shards().await;
    first.session().until_says("INFO sentinel", "slaves=1,sentinels=2").await;
    let import = RunningCommand::follow(&cluster, &first.address, "").await;
    source.session().run("INCR counter, WAIT 1 0");
    drop((source, first));
    second.session().run("SENTINEL FAILOVER orders");
    // The promotion closes the replica's connections.
    second.session().until_says("INFO sentinel", &replica.address).await;
    let mut promoted = replica.session();
    promoted.run("INCR counter");
    ours.until_says("GET counter", "2").await;
    drop(second);
    promoted.run("INCR counter");
    let said = import.finish("has replaced the master").await;
    assert!(said.contains("no Sentinel names a master"), "{said}");
    assert_same(&ours.contents(1), &promoted.contents(1));
}

#[tokio::test]
async fn a_raftcache_sentinel_leads_an_import_to_its_cluster_but_not_an_export() {
    let _turn = crate::half_a_turn().await;
    let source = ProcessCluster::with_sentinels(Shape::new("memory")).await;
    let (cluster, mut ours) = six_shards().await;
    let mut theirs = RespSession::open(&source.members[0].resp).unwrap();
    theirs.run("MSET a 1 b 2 c 3, SELECT 1, RPUSH list a");
    let at = source.members[1].sentinel.as_ref().unwrap();
    RunningCommand::start(&cluster, &format!("import --from {at}"))
        .expect(0, "copied 4 keys")
        .await;
    assert_same(&ours.contents(2), &theirs.contents(2));
    RunningCommand::start(&cluster, &format!("export --to {at}"))
        .expect(2, "is a raftcache node")
        .await;
}
