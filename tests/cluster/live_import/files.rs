//! Files that the servers saved.

use raftcache_test_support::oracle::Oracle;

use super::commands::{OF_ALL_SERVERS, OF_NEWER_SERVERS};
use super::rig::{ReplicatingServer, RunningCommand, assert_same, six_shards};

#[tokio::test]
async fn a_file_of_each_server_arrives_and_a_damaged_one_writes_nothing() {
    let _turn = crate::half_a_turn().await;
    let (cluster, mut ours) = six_shards().await;
    for (oracle, flags) in [
        (Oracle::Redis7, "--maxmemory-policy allkeys-lru"),
        (Oracle::Redis8, "--maxmemory-policy allkeys-lfu"),
        (Oracle::Valkey9, "--rdbchecksum no"),
    ] {
        let Some(source) = ReplicatingServer::start(oracle, flags).await else { continue };
        let (mut theirs, long) = (source.session(), "long".repeat(5_000));
        theirs.load_library("tools");
        theirs.run(OF_ALL_SERVERS);
        theirs.run(&format!("HSET h2 a {long}, SADD s4 {long}, SADD s5 a, ZADD z4 1 {long}"));
        if oracle != Oracle::Redis7 {
            theirs.run(&format!("{OF_NEWER_SERVERS}, HSETEX ttls2 EX 900 FIELDS 1 a {long}"));
        }
        let expected = theirs.contents(4);
        let (mut code, mut text) = (0, "1 function libraries");
        if oracle == Oracle::Redis8 {
            theirs.run("VADD vectors VALUES 1 1 e, ARINSERT array 1 1.5 a a-longer-text, XADD once IDMP p 1 * a 1");
            (code, text) = (1, "key \"vectors\": the module type vectorset is not supported");
        }
        theirs.run("SAVE");
        ours.run("FLUSHALL, FUNCTION FLUSH");
        let path = source.dir.path().join("dump.rdb");
        let (whole, line) =
            (std::fs::read(&path).unwrap(), format!("import --from-file {}", path.display()));
        let (last, rest) = whole.split_last().unwrap();
        for (bytes, problem) in
            [(rest, "ends too early"), (&[rest, &[!last]].concat(), "checksum is wrong")]
        {
            std::fs::write(&path, bytes).unwrap();
            RunningCommand::start(&cluster, &line).expect(2, problem).await;
        }
        assert_eq!(ours.ask::<u64>("DBSIZE"), 0);
        std::fs::write(&path, whole).unwrap();
        let said = RunningCommand::start(&cluster, &line).expect(code, text).await;
        assert_eq!(said.contains("2 keys were NOT COPIED"), code == 1, "{said}");
        assert_eq!(said.contains("without what XADD IDMP"), code == 1, "{said}");
        assert_eq!(ours.ask::<u8>("DEL once"), u8::from(code == 1));
        assert_same(&ours.contents(4), &expected);
        assert_eq!(ours.ask::<u32>("FCALL tools 0"), 7);
    }
}
