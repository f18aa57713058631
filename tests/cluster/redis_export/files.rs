//! `raftcache export --file`.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftcache_client::{FillAnswer, FillOptions};
use raftcache_jepsen::spilling::{SpillCounts, settings};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::process::until;

use super::sample::Sample;
use super::{RealServer, ask, connect, library, run, six_shards};
use crate::logs::Killed;

fn names_in(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    names.map(|name| name.into_string().unwrap()).collect()
}

/// Sends the file of commands as `redis-cli --pipe` does, and returns the number of errors.
fn pipe(server: &mut RealServer, rdb: &Path) -> usize {
    let commands = [fs::read(rdb.with_extension("rdb.resp")).unwrap(), b"PING\r\n".to_vec()];
    server.connection.send_packed_command(&commands.concat()).unwrap();
    let replies = std::iter::repeat_with(|| server.connection.recv_response().unwrap());
    let replies = replies.take_while(|reply| *reply != redis::Value::SimpleString("PONG".into()));
    replies.filter(|reply| matches!(reply, redis::Value::ServerError(_))).count()
}

#[tokio::test]
async fn each_server_loads_its_formats_with_compressed_and_spilled_values() {
    let _turn = crate::half_a_turn().await;
    let mut cluster =
        ProcessCluster::prepare(Shape { nodes: 1, shards: 6, ..Shape::new("memory") });
    let mut config = File::options().append(true).open(cluster.config(0)).unwrap();
    config.write_all(settings(0, &cluster.data_dir(0)).as_bytes()).unwrap();
    cluster.launch(0);
    cluster.all_ready().await;
    let sample = Sample { element_bytes: 16_000, has_field_ttls: true };
    sample.fill(&mut connect(&cluster));
    until("values are compressed and spilled", FORMS, async || {
        let mut counts = SpillCounts::default();
        counts.observe(&cluster.page(0, "/metrics").await.1);
        (counts.saved_bytes > 0 && counts.demotions > 0).then_some(())
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("dump.rdb");
    let export = format!("export --file {}", path.display());

    run(&cluster, &export, 1, &["3 keys were NOT EXPORTED whole", "\"hash\": the TTLs", "--pipe"]);
    for oracle in Oracle::ALL {
        let Some(mut server) = RealServer::start(oracle, Some(&path), &[]).await else { continue };
        let has_field_ttls = pipe(&mut server, &path) == 0;
        assert!(has_field_ttls || oracle == Oracle::Redis7);
        Sample { has_field_ttls, ..sample }.check(&mut server);
    }
    for (oracle, format) in [(Oracle::Redis8, "redis-7.4"), (Oracle::Valkey9, "valkey-9")] {
        run(&cluster, &format!("{export} --replace --format {format}"), 0, &["exported 26 keys"]);
        assert_eq!(names_in(dir.path()), ["dump.rdb"]);
        let Some(mut server) = RealServer::start(oracle, Some(&path), &[]).await else { continue };
        sample.check(&mut server);
        run(&cluster, &format!("import --verify --from {}", server.url), 0, &["verified 26 keys"]);
    }
}

#[tokio::test]
async fn data_that_a_file_cannot_hold_is_named_and_the_rest_loads() {
    let _turn = crate::half_a_turn().await;
    let (cluster, mut ours) = six_shards().await;
    let client = crate::backup::connect(&cluster).await;
    client.lock("job", "me", Duration::from_secs(600)).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("dump.rdb");
    let export = format!("export --replace --file {}", path.display());
    run(&cluster, &export, 1, &["lock \"job\"", "1 locks were NOT EXPORTED"]);
    run(&cluster, &format!("{export} --skip-locks"), 0, &["exported 0 keys"]);

    let answer = client.get_or_fill("kept", Default::default()).await.unwrap();
    let FillAnswer::Fill { token, .. } = answer else { panic!("{answer:?}") };
    let options = FillOptions { soft: Some(Duration::from_secs(9)), ..FillOptions::default() };
    client.fill("kept", token, "filled", options).await.unwrap();
    let ambiguous = "x".repeat(16_378);
    ask::<()>(&mut ours, &format!("XADD odd 1 f {ambiguous}; XADD odd 2 f v"));
    ask::<()>(&mut ours, &library("seven", 7).replace("redis.", "server."));
    run(
        &cluster,
        &format!("{export} --match k*"),
        0,
        &["exported 1 keys\n1 of them had a soft TTL"],
    );
    run(&cluster, &export, 1, &["key \"odd\"", "library \"seven\""]);
    for oracle in Oracle::ALL {
        let Some(mut server) = RealServer::start(oracle, Some(&path), &[]).await else { continue };
        assert_eq!(server.ask::<Vec<String>>("KEYS *"), ["kept"]);
        assert_eq!(server.ask::<String>("GET kept"), "filled");
        assert_eq!(pipe(&mut server, &path), usize::from(oracle != Oracle::Valkey9), "{oracle}");
        assert!(server.ask::<redis::Value>("XRANGE odd - +") == ask(&mut ours, "XRANGE odd - +"));
    }
}

#[tokio::test]
async fn a_file_has_one_instant_and_a_failed_export_keeps_it() {
    let _turn = crate::half_a_turn().await;
    let (mut cluster, mut ours) = six_shards().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("dump.rdb");
    let export = format!("export --file {}", path.display());
    let keys = Vec::from_iter((0..24).map(|n| format!("k{n}")));
    let mut increment_each = || keys.iter().for_each(|key| ask(&mut ours, &format!("INCR {key}")));
    increment_each();
    let is_done = AtomicBool::new(false);
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                increment_each();
            }
        });
        let output = crate::orders::ask(&cluster, 1, &Vec::from_iter(export.split(' ')));
        is_done.store(true, Ordering::Relaxed);
        output
    });
    assert!(output.status.success(), "{output:?}");
    if let Some(mut server) = RealServer::start(Oracle::Redis7, Some(&path), &[]).await {
        let counts: Vec<u64> = server.ask(&format!("MGET {}", keys.join(" ")));
        assert!(counts.iter().rev().is_sorted() && counts[0] <= counts[23] + 1, "{counts:?}");
    }

    let before = fs::read(&path).unwrap();
    run(&cluster, &export, 2, &["--replace"]);
    run(
        &cluster,
        &format!("export --replace --file {}", dir.path().display()),
        2,
        &["not a regular file"],
    );
    run(&cluster, &format!("{export} --replace --temp-dir {}", path.display()), 2, &["--temp-dir"]);
    (0..2).for_each(|at| cluster.kill(at));
    let mut command = Command::new(raftcache_test_support::binary());
    command.args(export.split(' ')).args(["--replace", "--addr", &cluster.members[2].grpc]);
    let mut stuck = Killed(command.spawn().unwrap());
    until("the export has begun", FORMS, async || {
        names_in(dir.path()).into_iter().find(|name| name.starts_with("raftcache-snapshot-"))
    })
    .await;
    assert!(
        Command::new("sh")
            .arg("-c")
            .arg(format!("kill {}", stuck.0.id()))
            .status()
            .unwrap()
            .success()
    );
    assert_eq!(stuck.0.wait().unwrap().code(), Some(1));
    assert_eq!(names_in(dir.path()), ["dump.rdb"]);
    assert_eq!(fs::read(&path).unwrap(), before);
}
