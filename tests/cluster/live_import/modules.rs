//! JSON documents and Bloom filters, in and out. No server with RedisJSON or RedisBloom is at hand.

use std::process::{Command, Stdio};

use raftcache_test_support::harness::{FORMS, ProcessCluster};
use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;
use raftcache_test_support::skip;

use super::module_server::ModuleServer;
use super::rig::{ReplicatingServer, RespSession, RunningCommand, six_shards};
use crate::logs::Killed;

async fn run(cluster: &ProcessCluster, line: &str, code: i32, text: &str) -> String {
    RunningCommand::start(cluster, line).expect(code, text).await
}

/// Two documents and two filters. The larger filter has about `bytes`.
fn fill(session: &mut RespSession, bytes: usize) {
    session.ask::<()>(r#"JSON.SET cart $ {"z":1,"a":[1.0,"é"]}"#);
    let element = format!("\"{}\",", "x".repeat(97));
    session.ask::<()>(&format!("JSON.SET large $ [{}0]", element.repeat(1_500)));
    session.run(&format!("BF.RESERVE wide 0.04 {bytes}, BF.MADD wide a b c, EXPIRE cart 9000"));
    session.run("BF.INSERT seen CAPACITY 2 ITEMS a b c d e f g");
}

fn payloads(session: &mut RespSession) -> Vec<Vec<u8>> {
    assert!(session.ask::<i64>("TTL cart") > 8_000);
    ["cart", "large", "wide", "seen"].map(|key| session.ask(&format!("DUMP {key}"))).into()
}

#[tokio::test]
async fn documents_and_filters_pass_through_a_file() {
    let _turn = crate::half_a_turn().await;
    let ((cluster, mut ours), dir) = (six_shards().await, tempfile::tempdir().unwrap());
    fill(&mut ours, 200_000);
    let (expected, path) = (payloads(&mut ours), dir.path().join("dump.rdb"));
    let export = format!("export --replace --file {}", path.display());
    let import = format!("import --from-file {}", path.display());
    run(&cluster, &format!("{export} --format valkey-9"), 1, "valkey-bloom hashes differently")
        .await;
    ours.run("DEL wide seen");
    run(&cluster, &format!("{import}.resp"), 0, "copied 2 keys").await;
    run(&cluster, &export, 0, "2 of them are Bloom filters").await;
    match Command::new("redis-check-rdb").arg(&path).output() {
        Ok(check) => assert!(check.status.success(), "{check:?}"),
        Err(error) => skip::missing(format!("redis-check-rdb: {error}")),
    }
    ours.run("FLUSHALL");
    run(&cluster, &import, 0, "copied 4 keys").await;
    assert!(payloads(&mut ours) == expected);
    for levels in [127, 128] {
        let (open, close) = ("[".repeat(levels), "]".repeat(levels));
        ours.ask::<()>(&format!("JSON.SET deep{levels} $ {open}{close}"));
    }
    let deep = format!("{export}.deep --match deep*");
    for format in ["portable", "redis-7.4"] {
        let said = run(&cluster, &format!("{deep} --format {format}"), 1, "exported 1 keys").await;
        assert!(said.contains("\"deep128\": the document is in the file of commands"), "{said}");
    }
    run(&cluster, &format!("{deep} --format valkey-9"), 0, "exported 2 keys").await;
}

#[tokio::test]
async fn a_server_with_the_modules_is_filled_scanned_and_followed() {
    let _turn = crate::half_a_turn().await;
    let ((cluster, mut ours), dir) = (six_shards().await, tempfile::tempdir().unwrap());
    // The filter goes out in chunks.
    fill(&mut ours, 4_300_000);
    let (expected, path) = (payloads(&mut ours), dir.path().join("dump.rdb"));
    run(&cluster, &format!("export --match cart --file {}", path.display()), 0, "").await;
    let keys = RespSession::open(&cluster.members[0].resp).unwrap();
    let (server, url) = ModuleServer::start(keys, std::fs::read(&path).unwrap());
    let source = || server.lock().unwrap();
    run(&cluster, &format!("export --to {url}"), 0, "exported 4 keys").await;
    ours.run("FLUSHDB");
    run(&cluster, &format!("import --from {url}"), 0, "copied 4 keys").await;
    assert!(payloads(&mut ours) == expected);

    source().keys.run("DEL large wide seen");
    let import = RunningCommand::follow(&cluster, &url, "--delete-existing").await;
    // As if these were the source's defaults.
    source().keys.run("BF.RESERVE seen 0.001 3 EXPANSION 4");
    source().write("BF.ADD seen a; JSON.MSET cart $.z 2 other $ []; JSON.ARRAPPEND other $ 1 2");
    until("the filter arrives", FORMS, async || ours.ask::<bool>("EXISTS seen").then_some(()))
        .await;
    source().write("_FT._CREATEIFNX carts ON JSON SCHEMA $.z NUMERIC");
    source().write("BF.MADD seen b c d e; JSON.NUMINCRBY cart $.z 5; JSON.DEL cart $.a[0]");
    {
        // As a server that keeps an emptied document.
        let mut source = source();
        source.write("JSON.DEL other $[*]");
        source.keys.run("JSON.SET other $ []");
    }
    import.finish("").await;
    assert_eq!(ours.ask::<String>("JSON.GET other"), "[]");
    assert_eq!(ours.ask::<String>("JSON.GET cart"), r#"{"z":7,"a":["é"]}"#);
    assert_eq!(ours.ask::<Vec<u64>>("BF.INFO seen CAPACITY"), [15]);

    let verify = format!("import --verify --from {url}");
    ours.run("JSON.DEL cart $.z, JSON.SET cart $.z 7");
    // RedisJSON misreads the last digit.
    ours.run("JSON.ARRAPPEND other $ 0.9578604552347343");
    source().keys.run("JSON.ARRAPPEND other $ 0.9578604552347344");
    run(&cluster, &verify, 0, "verified 3 keys").await;
    ours.run("JSON.SET cart $.z 7.0, BF.ADD seen ours");
    source().keys.run("BF.ADD seen theirs");
    let said = run(&cluster, &verify, 1, "the document differs").await;
    assert!(said.contains("the filter's bits differ"), "{said}");
}

#[tokio::test]
async fn other_servers_exchange_only_the_types_that_they_share() {
    let _turn = crate::half_a_turn().await;
    let Some(plain) = ReplicatingServer::start(Oracle::Redis7, "").await else { return };
    let (cluster, mut ours) = six_shards().await;
    fill(&mut ours, 20_000);
    ours.run("SET string 1");
    let said = run(&cluster, &format!("export --to {}", plain.address), 1, "exported 1 keys").await;
    assert!(said.contains("lacks RedisJSON") && said.contains("lacks RedisBloom"), "{said}");

    let (dir, port) = (tempfile::tempdir().unwrap(), free_ports(1, 1)[0].to_string());
    let mut kvrocks = Command::new("kvrocks");
    kvrocks.args(["--bind", "127.0.0.1", "--port", &port, "--dir"]).arg(dir.path());
    let _child = match kvrocks.stdout(Stdio::null()).spawn() {
        Ok(child) => Killed(child),
        Err(error) => return skip::missing(format!("kvrocks: {error}")),
    };
    let address = format!("127.0.0.1:{port}");
    let mut theirs =
        until("Kvrocks listens", FORMS, async || RespSession::open(&address).ok()).await;
    run(&cluster, &format!("export --to {address}"), 1, "exported 3 keys").await;
    theirs.run("BF.ADD seen a");
    ours.run("FLUSHALL");
    let said = run(&cluster, &format!("import --from {address}"), 1, "copied 3 keys").await;
    assert!(said.contains("\"seen\": DUMP does not return this Bloom filter"), "{said}");
    assert_eq!(ours.ask::<String>("JSON.GET cart"), theirs.ask::<String>("JSON.GET cart"));
    assert!(ours.ask::<i64>("TTL cart") > 8_000 && !ours.ask::<bool>("EXISTS seen"));
}
