//! Writes arrive in whichever form a server replicates them.

use raftcache_test_support::harness::FORMS;
use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::process::until;

use super::rig::{ReplicatingServer, RespSession, RunningCommand, assert_same, six_shards};

pub const OF_ALL_SERVERS: &str = "SET a 1 EX 900, SET a 2 XX GET KEEPTTL, SETEX b 900 1, GETEX b PERSIST, SETNX c 1,
    GETSET c 2, INCRBYFLOAT f 1.1, MSETNX m1 1 m2 2 m3 3, EXPIRE m1 900 NX, EXPIRE m1 990 GT, PEXPIRE m2 -1, GETDEL m3,
    APPEND c x, SETRANGE c 9 y, SETBIT bits 9 1, BITFIELD bits INCRBY u8 0 3, BITOP OR both bits c, RENAME m1 m4,
    HSET h a 1 b 2, HINCRBYFLOAT h a 1.5, HINCRBY h c 4, HDEL h b, SADD s 1 2 3 4 5 6, SMOVE s s2 6, SPOP s, SPOP s 2,
    SUNIONSTORE s3 s s2, RPUSH l 1 2 3 4 5 6 7 8, BLPOP l 1, LMPOP 1 l LEFT COUNT 2, BLMOVE l l2 LEFT RIGHT 1,
    LSET l 0 9, ZADD z 1 a 2 b 3 c 4 d, ZINCRBY z 0.1 d, BZPOPMIN z 1, ZUNIONSTORE z2 2 z s, ZRANGESTORE z3 z 0 1,
    GEOADD geo 13 38 p 13.1 38 q, PFADD hll a b, PFCOUNT hll, PFMERGE hll2 hll, XADD x MAXLEN ~ 10 * a 1,
    XADD x NOMKSTREAM MINID ~ 0 LIMIT 10 * a 2, XADD x * a 3, XGROUP CREATE x g 0, XREADGROUP GROUP g c COUNT 2 STREAMS x >,
    XREADGROUP GROUP g d NOACK STREAMS x >, XAUTOCLAIM x g e 0 0 COUNT 1, XTRIM x MAXLEN 2, PUBLISH channel 1,
    EVAL redis.call(unpack(ARGV)) 0 INCR scripted, MULTI, INCR t, SELECT 2, INCR t, EXEC, SET flushed 1, FLUSHDB, SET kept 1,
    SELECT 0, COPY a a2 DB 3, MOVE b 1, SWAPDB 1 3";
pub const OF_NEWER_SERVERS: &str = "SET n 1, SET n 2 IFEQ 1, MSETEX 2 n1 1 n2 2 NX EX 900, HSET ttls a 1 b 2 c 3 d 4,
    HEXPIRE ttls 900 NX FIELDS 2 a b, HINCRBYFLOAT ttls a 1.5, HGETEX ttls PERSIST FIELDS 1 b, HGETDEL ttls FIELDS 1 d,
    HSETEX ttls FXX EX 990 FIELDS 1 c 5";

#[tokio::test]
async fn every_form_is_replayed_from_each_server() {
    let _turn = crate::half_a_turn().await;
    let (cluster, mut ours) = six_shards().await;
    for (oracle, is_diskless) in
        [(Oracle::Redis7, "yes"), (Oracle::Redis8, "yes"), (Oracle::Valkey9, "no")]
    {
        let flags = format!("--repl-diskless-sync {is_diskless}");
        let Some(source) = ReplicatingServer::start(oracle, &flags).await else { continue };
        let mut theirs = source.session();
        theirs.load_library("old");
        theirs.run("SET before 1");
        let import = RunningCommand::follow(&cluster, &source.address, "--delete-existing").await;
        theirs.run("FLUSHALL, FUNCTION DELETE old");
        theirs.load_library("new");
        theirs.run(OF_ALL_SERVERS);
        if oracle != Oracle::Redis7 {
            theirs.run(OF_NEWER_SERVERS);
        }
        theirs.run("SET last yes");
        ours.until_says("GET last", "yes").await;
        assert_eq!(theirs.ask::<u32>("WAIT 1 300"), 0, "the import cannot be promoted");
        import.finish("read 0 keys again\n1 snapshots").await;
        assert_same(&ours.contents(4), &theirs.contents(4));
        assert_eq!(
            (ours.ask("FCALL new 0"), ours.ask::<Vec<redis::Value>>("FUNCTION LIST").len()),
            (7, 1)
        );
    }
}

#[tokio::test]
async fn a_key_survives_if_its_deadline_passes_while_its_renewal_lags() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = ReplicatingServer::start(Oracle::Valkey9, "").await else { return };
    let ((cluster, mut ours), mut theirs) = (six_shards().await, source.session());
    theirs.run("MSET kept 1 counter 5 renamed 1 ends 1, RPUSH list a, HSET ttls a 1 b 2");
    let import = RunningCommand::follow(&cluster, &source.address, "").await;
    import.process.signal("STOP");
    theirs.run(
        "MULTI, PEXPIRE kept 200, PEXPIRE counter 200, PEXPIRE renamed 200, PEXPIRE list 200, HPEXPIRE ttls 200 FIELDS 1 a,
        PEXPIRE ends 200, PERSIST kept, INCR counter, EXPIRE counter 900, RENAME renamed other, PERSIST other,
        LMOVE list taken LEFT LEFT, HPERSIST ttls FIELDS 1 a, INCR ends, EXEC, SET clock 1 PX 800",
    );
    theirs.until_says("TYPE clock", "none").await;
    import.process.signal("CONT");
    let said = import.finish("caught up").await;
    assert!(!said.contains("read 0 keys"), "{said}");
    assert_same(&ours.contents(1), &theirs.contents(1));
}

async fn until_keeps(ours: &mut RespSession, keeps_any: bool) {
    until(&format!("whether a key is kept: {keeps_any}"), FORMS, async || {
        let keeps_none = ours.ask::<String>("INFO memory").contains("raftcache_kept_memory:0\r");
        (keeps_none != keeps_any).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_replayed_string_is_kept_if_its_source_never_evicts_it() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = ReplicatingServer::start(Oracle::Redis7, "").await else { return };
    let ((cluster, mut ours), mut theirs) = (six_shards().await, source.session());
    for (policy, ttl, is_kept) in [("allkeys-lru", "", false), ("noeviction", "EX 900", true)] {
        theirs.run(&format!("FLUSHALL, CONFIG SET maxmemory-policy {policy}"));
        let import = RunningCommand::follow(&cluster, &source.address, "--delete-existing").await;
        theirs.run(if is_kept { "DEL k" } else { "INCR k" });
        until_keeps(&mut ours, !is_kept).await;
        theirs.run(&format!("SET k {} {ttl}", "v".repeat(300)));
        until_keeps(&mut ours, is_kept).await;
        import.finish("read 0 keys again").await;
    }
}

#[tokio::test]
async fn a_selection_takes_values_from_outside_and_leaves_other_keys_alone() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = ReplicatingServer::start(Oracle::Redis7, "").await else { return };
    let ((cluster, mut ours), mut theirs) = (six_shards().await, source.session());
    ours.run("SET mine 1");
    let from = format!("{}/0", source.address);
    RunningCommand::start(&cluster, &format!("import --follow --from {from}"))
        .expect(2, "--delete-existing")
        .await;
    let import = RunningCommand::follow(&cluster, &from, "--match in*").await;
    theirs.run("SET in:old 1, SELECT 1, SET in:swapped yes, SWAPDB 0 1, SELECT 0");
    ours.until_says("GET in:swapped", "yes").await;
    theirs.run(
        "FLUSHALL, MSET in:a 1 out 2 in:b 3 mine 4, RENAME out in:c, INCR in:c, RENAME in:a out, SADD set 2 1, DEL mine in:b,
        SUNIONSTORE in:set set, SORT in:set STORE in:sorted, SELECT 1, SET in:moved 1, MOVE in:moved 0, SET in:far 1, SELECT 0",
    );
    theirs.run(&format!("RPUSH in:long {}", "x ".repeat(9_000)));
    import.finish("2 snapshots").await;
    theirs.run("DEL out set, SET mine 1");
    assert_same(&ours.contents(2), &theirs.contents(1));
}

#[tokio::test]
async fn what_raftcache_lacks_is_read_again_or_named() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = ReplicatingServer::start(Oracle::Redis8, "--databases 17").await else {
        return;
    };
    let ((cluster, mut ours), mut theirs) = (six_shards().await, source.session());
    let import = RunningCommand::follow(&cluster, &source.address, "").await;
    let long = "k".repeat(20_000);
    theirs.run(&format!(
        "XADD x 1 a 1, XADD x 2 a 2, XGROUP CREATE x g 0, XREADGROUP GROUP g c STREAMS x >, XTRIM x MAXLEN 1 DELREF,
        XADD y IDMP p m * a 1, XADD y IDMPAUTO p MAXLEN ~ 9 * a 2, XNACK x g FAIL IDS 1 2, XADD z 1 a 1, XADD z 2 a 2,
        XGROUP CREATE y g 0, XGROUP CREATE z g 0, XTRIM z MINID ~ 2 DELREF, XCFGSET x IDMP-DURATION 9, SET bits a, BITOP ONE one bits bits, VADD vectors VALUES 1 1 e, ARSET array 1 a,
        SET {long} 1, SELECT 16, SET far 1, SELECT 0, SET last 1"
    ));
    import.process.signal("TERM");
    let said = import.expect(1, "4 keys were NOT COPIED").await;
    assert!(
        ["\"vectors\"", "\"array\"", "\"far\"", "\"kkk"].iter().all(|key| said.contains(key)),
        "{said}"
    );
    assert_eq!(said.matches("without what XADD IDMP").count(), 1, "{said}");
    theirs.run(&format!("DEL vectors array {long}"));
    assert_same(&ours.contents(1), &theirs.contents(1));

    theirs.run("ACL SETUSER default -psync");
    let line = format!("import --follow --delete-existing --from {}", source.address);
    RunningCommand::start(&cluster, &line).expect(2, "run the plain import").await;
    assert_same(&ours.contents(1), &theirs.contents(1));
}

/// Creates the user that the guide prints, and returns the source's address with that login.
fn as_user_of_the_guide(source: &ReplicatingServer) -> String {
    let guide = include_str!("../../../docs/guide/live-migration.md");
    source.session().run(guide.lines().find(|line| line.starts_with("ACL SETUSER")).unwrap());
    format!("mover:PASSWORD@{}", source.address)
}

#[tokio::test]
async fn the_user_of_the_guide_follows_and_verifies_beside_an_idle_worker() {
    let _turn = crate::half_a_turn().await;
    let (cluster, _) = six_shards().await;
    for (oracle, flags) in [
        (Oracle::Redis7, ""),
        (Oracle::Redis8, ""),
        (Oracle::Valkey9, ""),
        (Oracle::Valkey9, "--cluster-enabled yes"),
    ] {
        let Some(source) = ReplicatingServer::start(oracle, flags).await else { continue };
        let mut theirs = source.session();
        if !flags.is_empty() {
            theirs.run("CLUSTER ADDSLOTSRANGE 0 16383");
            theirs.until_says("CLUSTER INFO", "cluster_state:ok").await;
        }
        let from = as_user_of_the_guide(&source);
        let import = RunningCommand::follow(&cluster, &from, "--delete-existing").await;
        theirs.load_library("library");
        // The long string is read in pages, under `WATCH`.
        theirs.run(
            "SET string 1 EX 900, HSET hash a 1, RPUSH list b a, SADD set a, ZADD zset 1 a, SETRANGE long 5000000 x,
            XGROUP CREATE jobs g $ MKSTREAM, XREADGROUP GROUP g idle STREAMS jobs >, XADD jobs 1 a 1,
            XREADGROUP GROUP g busy STREAMS jobs >, XAUTOCLAIM jobs g sweeper 900000 0",
        );
        import.finish("caught up").await;
        let verify = format!("import --verify --from {from}");
        RunningCommand::start(&cluster, &verify).expect(0, "verified 7 keys").await;
        theirs.run("XCLAIM jobs g idle 0 1 JUSTID");
        RunningCommand::start(&cluster, &verify).expect(1, "the owner differs").await;
    }
}

#[tokio::test]
async fn a_result_that_redis_leaves_open_is_read_again() {
    let _turn = crate::half_a_turn().await;
    let (cluster, mut ours) = six_shards().await;
    for oracle in Oracle::ALL {
        let Some(source) = ReplicatingServer::start(oracle, "").await else { continue };
        let mut theirs = source.session();
        let import = RunningCommand::follow(&cluster, &source.address, "--delete-existing").await;
        theirs.run(
            "ZADD equal 0 a 0 b 0 c, ZRANGESTORE part equal [a [b BYLEX, ZREMRANGEBYLEX equal [b [b,
            ZADD mixed 1 b 2 z 3 c 4 a 5 y 6 d 7 e, ZRANGESTORE range mixed [b [d BYLEX, ZREMRANGEBYLEX mixed [b [d,
            ZADD x 0.1 m, ZADD y 0.2 m, ZADD z 0.3 m, ZUNIONSTORE sum 3 z y x, ZINTERSTORE most 3 x y z AGGREGATE MAX,
            SET last yes",
        );
        ours.until_says("GET last", "yes").await;
        import.finish("read 3 keys again").await;
        assert_same(&ours.contents(1), &theirs.contents(1));
    }
}

/// `&@` is a key, `^` a field or database, and `%` a TTL of about the lag.
const RANDOM_WRITES: &str = "INCR s@, APPEND s@ 1, SET s@ 1 PX %, RENAME s@ s@, COPY s@ s@ REPLACE, RPUSH l@ %,
    LMOVE l@ l@ LEFT RIGHT, HINCRBY h@ ^ 1, HSET h@ ^ 1, HPEXPIRE h@ % FIELDS 1 ^, HPERSIST h@ FIELDS 1 ^, RENAME h@ h@,
    SADD t@ %, SUNIONSTORE t@ t@ t@, PEXPIRE &@ %, PERSIST &@, PERSIST &@, PERSIST &@, MOVE &@ ^, SELECT ^";

#[tokio::test]
async fn random_writes_with_short_ttls_end_equal_for_the_user_of_the_guide() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = ReplicatingServer::start(Oracle::Valkey9, "").await else { return };
    let ((cluster, mut ours), mut theirs) = (six_shards().await, source.session());
    let import = RunningCommand::follow(&cluster, &as_user_of_the_guide(&source), "").await;
    let (writes, mut draws) = (Vec::from_iter(RANDOM_WRITES.split(',')), 0_u64);
    let mut below = |end: usize| {
        draws += 1;
        xxhash_rust::xxh3::xxh3_64(&draws.to_le_bytes()) as usize % end
    };
    for step in 0..6_000 {
        let write = if step % 2_900 == 0 { "SWAPDB 0 1" } else { writes[below(writes.len())] };
        let line = String::from_iter(write.chars().map(|letter| match letter {
            '@' => below(15).to_string(),
            '^' => below(2).to_string(),
            '%' => (1 + below(50)).to_string(),
            '&' => ["s", "l", "h", "t"][below(4)].to_owned(),
            other => other.to_string(),
        }));
        // The source refuses some, such as the `RENAME` of an absent key.
        let reply =
            redis::Cmd::new().arg(Vec::from_iter(line.split_whitespace())).exec(&mut theirs.0);
        assert!(reply.err().is_none_or(|error| error.code() == Some("ERR")), "{line}");
    }
    theirs.run("SET clock 1 PX 800");
    theirs.until_says("TYPE clock", "none").await;
    import.finish("caught up").await;
    assert_same(&ours.contents(2), &theirs.contents(2));
}
