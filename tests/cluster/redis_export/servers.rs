//! `raftcache export --to`.

use raftcache_test_support::harness::FORMS;
use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::process::until;

use super::sample::Sample;
use super::{RealServer, ask, library, run, six_shards};

fn set_keys(count: usize, bytes: usize) -> String {
    let pairs = (0..count).map(|n| format!(" key{n} {}", "v".repeat(bytes)));
    format!("MSET{}", String::from_iter(pairs))
}

#[tokio::test]
async fn large_and_small_values_of_every_type_arrive_in_each_server() {
    let _turn = crate::half_a_turn().await;
    let (cluster, mut ours) = six_shards().await;
    let sample = Sample { element_bytes: 64_000, has_field_ttls: true };
    sample.fill(&mut ours);
    for oracle in Oracle::ALL {
        let Some(mut server) = RealServer::start(oracle, None, &[]).await else { continue };
        let export = format!("export --to {}", server.url);
        if server.ask::<Vec<String>>("COMMAND LIST FILTERBY PATTERN httl").is_empty() {
            run(
                &cluster,
                &export,
                1,
                &["3 keys were NOT EXPORTED whole", "without the TTLs of its fields"],
            );
            Sample { has_field_ttls: false, ..sample }.check(&mut server);
            continue;
        }
        server.ask::<()>(&format!("MSET list old big-list old; {}", library("seven", 1)));
        run(&cluster, &export, 1, &["exported 24 keys", "2 keys existed", "library \"seven\""]);
        assert_eq!(server.ask::<Vec<String>>("MGET list big-list"), ["old", "old"]);
        run(&cluster, &format!("{export} --replace"), 0, &["exported 26 keys"]);
        sample.check(&mut server);
    }
}

#[tokio::test]
async fn a_cluster_gets_each_key_at_its_master_and_the_libraries_at_all() {
    let _turn = crate::half_a_turn().await;
    let mut masters = Vec::new();
    for slots in ["0 8000", "8001 16383"] {
        let flags = ["--cluster-enabled", "yes"];
        let Some(mut master) = RealServer::start(Oracle::Redis7, None, &flags).await else {
            return;
        };
        master.ask::<()>(&format!("CLUSTER ADDSLOTSRANGE {slots}"));
        masters.push(master);
    }
    let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", masters[1].ports[0], masters[1].ports[1]);
    masters[0].ask::<()>(&meet);
    let (cluster, mut ours) = six_shards().await;
    ask::<()>(&mut ours, &format!("{}; {}", set_keys(3_000, 1), library("seven", 7)));
    ask::<()>(
        &mut ours,
        &format!("XADD staged}} 1 f {}; SELECT 3; SET other 1", "x".repeat(16_378)),
    );
    until("the masters agree", FORMS, async || {
        let is_ok = |master: &mut RealServer| {
            master.ask::<String>("CLUSTER INFO").contains("cluster_state:ok")
        };
        masters.iter_mut().all(is_ok).then_some(())
    })
    .await;
    let url = masters[0].url.clone();
    run(
        &cluster,
        &format!("export --to {url}"),
        1,
        &["exported 3001 keys", "database 3, key \"other\""],
    );
    run(
        &cluster,
        &format!("import --verify --from {url}"),
        1,
        &["\n1 keys DIFFER", "\"other\": it is only in the cluster"],
    );
    run(&cluster, &format!("export --replace --to {url}/0"), 0, &["exported 3001 keys"]);
    run(&cluster, &format!("import --verify --from {url}/0"), 0, &["verified 3001 keys"]);
    assert_eq!(masters.iter_mut().map(|master| master.ask::<u64>("DBSIZE")).sum::<u64>(), 3_001);
    masters.iter_mut().for_each(|master| assert_eq!(master.ask::<u64>("FCALL seven 0"), 7));
    masters[1].ask::<()>("FUNCTION FLUSH");
    run(&cluster, &format!("import --verify --from {url}/0"), 1, &["missing on a master"]);
}

#[tokio::test]
async fn a_server_that_is_full_or_refuses_fails_the_export() {
    let _turn = crate::half_a_turn().await;
    let Some(mut server) = RealServer::start(Oracle::Redis7, None, &["--maxmemory", "3mb"]).await
    else {
        return;
    };
    let (cluster, mut ours) = six_shards().await;
    ask::<()>(&mut ours, &set_keys(2_000, 2_000));
    let export = format!("export --replace --to {}", server.url);
    run(&cluster, &format!("{export}/16"), 2, &["no database 16, only 0 to 15"]);
    run(&cluster, &format!("{export}/15"), 0, &["exported 0 keys"]);
    run(&cluster, &export, 1, &["the export stopped after", "OOM"]);
    server.ask::<()>("CONFIG SET maxmemory-policy allkeys-lru");
    run(&cluster, &export, 1, &["EVICTED"]);
    server.ask::<()>("ACL SETUSER default -restore");
    run(&cluster, &export, 2, &["NOPERM"]);
    let said = run(&cluster, &export.replace("//", "//nobody:hunter2@"), 2, &["--to"]);
    assert!(!said.contains("hunter2"), "{said}");
    for command in ["export --replace --to", "import --verify --from"] {
        run(
            &cluster,
            &format!("{command} {}", cluster.members[0].resp),
            2,
            &["is a raftcache node"],
        );
    }
}

#[tokio::test]
async fn clusters_at_the_released_levels_are_exported() {
    let _turn = crate::half_a_turn().await;
    for level in crate::released_levels::RELEASED {
        // The data of level 3 has hash fields with TTLs, which Redis 7.0 lacks.
        let oracle = if level >= 3 { Oracle::Redis8 } else { Oracle::Redis7 };
        let Some(mut server) = RealServer::start(oracle, None, &[]).await else { return };
        let cluster = crate::released_levels::start_on(level, "raft-engine").await;
        ask::<()>(&mut super::connect(&cluster), "SET added v EX 9000");
        // The server has no modules for the documents and filters of level 4.
        for name in ["json3", "json600", "filter3", "filter600"] {
            ask::<()>(&mut super::connect(&cluster), &format!("DEL {name}early {name}late"));
        }
        // Nor has it the released entries of level 5.
        ask::<()>(&mut super::connect(&cluster), "DEL producedearly producedlate");
        run(&cluster, &format!("export --skip-locks --to {}", server.url), 0, &[]);
        run(&cluster, &format!("import --verify --from {}", server.url), 0, &["no differences"]);
        assert!(matches!(server.ask::<i64>("TTL added"), 8_000..=9_001));
        assert!(server.ask::<u64>("DBSIZE") > 1);
    }
}
