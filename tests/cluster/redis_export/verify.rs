//! `raftcache import --verify`.

use raftcache_test_support::oracle::Oracle;

use super::{RealServer, ask, library, run, six_shards};

const HASH: &str = "HSET @ f v g v; HPEXPIREAT @ 4102444800000 FIELDS 1 g";
const STREAM: &str = "XADD @ 1 f v; XADD @ 2 f v; XGROUP CREATE @ g 0; XGROUP CREATECONSUMER @ g b; \
    XREADGROUP GROUP g a COUNT 1 STREAMS @ >";
const EXPIRING: &str = "SET @ v PXAT 4102444800000";

/// Commands for both sides, a later change of the source, and the message. `@` is the key.
#[rustfmt::skip]
const DIFFERENCES: &[(&str, &str, &str)] = &[
    ("SET @ v", "DEL @", "it is only in the cluster"),
    (EXPIRING, "DEL @", "it is only in the cluster"),
    ("DEL @", EXPIRING, "it is missing in the cluster"),
    ("DEL @", HASH, "it is missing in the cluster"),
    ("SET @ v", "SELECT 16; SET @ v; SELECT 0", "it is missing in the cluster"),
    ("SELECT 2; SET @ v; SELECT 0", "SELECT 2; DEL @; SELECT 0", "it is only in the cluster"),
    ("SET @ 1", "SET @ 01", "the value differs"),
    ("SETRANGE @ 2000000 a", "SETRANGE @ 1500000 a", "the value differs"),
    ("PFADD @ a; PFCOUNT @", "PFADD @ b", "the value differs"),
    ("SADD @ a", "DEL @; RPUSH @ a", "the type is list in the source and set in the cluster"),
    ("SET @ v", "EXPIRE @ 9000", "it has a TTL only in the source"),
    (EXPIRING, "PERSIST @", "it has a TTL only in the cluster"),
    (EXPIRING, "PEXPIREAT @ 4102444805500", "it expires 5"),
    ("RPUSH @ a b", "LMOVE @ @ LEFT RIGHT", "element 0 differs"),
    ("RPUSH @ a b", "RPOP @", "the length is 1 in the source and 2"),
    ("SADD @ 2 1", "SADD @ 3", "member \"3\" is missing"),
    ("SADD @ 2 1", "SREM @ 1", "member \"1\" is only"),
    ("ZADD @ 0.1 a", "ZADD @ 2 b", "member \"b\" is missing"),
    ("ZADD @ 0.1 a", "ZINCRBY @ 1e-16 a", "the score of \"a\""),
    (HASH, "HSET @ f w", "field \"f\" has another value"),
    (HASH, "HSET @ h v", "field \"h\" is missing"),
    (HASH, "HDEL @ g", "field \"g\" is only"),
    (HASH, "HPERSIST @ FIELDS 1 g", "field \"g\" has a TTL only in the cluster"),
    (HASH, "HPEXPIREAT @ 4102444805500 FIELDS 1 g", "field \"g\" expires 5"),
    ("XADD @ 1 f v", "DEL @; XADD @ 1 f w", "entry 1-0 differs"),
    (STREAM, "XDEL @ 2", "entry 2-0 is only"),
    (STREAM, "XSETID @ 9", "the last id is 9-0"),
    (STREAM, "XGROUP CREATE @ h 0", "group \"h\" is missing"),
    (STREAM, "XGROUP SETID @ g 2", "group \"g\": the last delivered id"),
    (STREAM, "XGROUP DELCONSUMER @ g b", "group \"g\": consumer \"b\" is only"),
    (STREAM, "XACK @ g 1", "group \"g\": pending entry 1-0 is only"),
    (STREAM, "XCLAIM @ g b 0 1 JUSTID", "group \"g\": pending entry 1-0: the owner differs"),
    (STREAM, "XCLAIM @ g a 0 1", "group \"g\": pending entry 1-0: the delivery count is 2"),
];

#[tokio::test]
async fn each_kind_of_difference_is_named() {
    let _turn = crate::half_a_turn().await;
    let (cluster, mut ours) = six_shards().await;
    let cases = || DIFFERENCES.iter().zip((0..).map(|n| format!("k{n}")));
    let mut fill = Vec::from_iter(cases().map(|(case, key)| case.0.replace('@', &key)));
    fill.extend(["SET same 1".to_owned(), library("changed", 1), library("deleted", 1)]);
    ask::<()>(&mut ours, &fill.join("; "));
    let dense = ["--databases", "17", "--hll-sparse-max-bytes", "0"];
    let without_dump = ["--databases", "17", "--rename-command", "DUMP", ""];
    for (oracle, flags) in [
        (Oracle::Valkey9, &dense[..]),
        (Oracle::Redis8, &dense[..2]),
        (Oracle::Redis8, &without_dump),
    ] {
        let Some(mut source) = RealServer::start(oracle, None, flags).await else { continue };
        let verify = format!("import --verify --from {}", source.url);
        source.ask::<()>(&fill.join("; "));
        run(&cluster, &verify, 0, &["verified 32 keys: no differences", "within 1000 ms"]);

        source.ask::<()>(&format!(
            "FUNCTION DELETE deleted; {}; {}",
            library("changed", 2),
            library("added", 1)
        ));
        run(
            &cluster,
            &verify,
            1,
            &[
                "\"added\": it is missing",
                "\"changed\": it has other code",
                "\"deleted\": it is only",
            ],
        );

        cases().for_each(|(case, key)| source.ask(&case.1.replace('@', &key)));
        let said = run(&cluster, &format!("{verify} --skip-functions"), 1, &["\n33 keys DIFFER"]);
        for ((.., message), key) in cases() {
            assert!(said.contains(&format!("\"{key}\": {message}")), "{oracle} {key}: {said}");
        }
        run(&cluster, &format!("{verify} --match s*"), 0, &["verified 1 keys"]);
        run(
            &cluster,
            &format!("{verify} --match k12 --ttl-tolerance-ms 7s"),
            0,
            &["verified 1 keys"],
        );
        run(&cluster, &format!("{verify}/2"), 1, &["compared 1 keys\n1 keys DIFFER"]);
    }
}

#[tokio::test]
async fn a_key_or_field_may_be_absent_only_if_it_is_about_to_expire() {
    let _turn = crate::half_a_turn().await;
    let Some(mut source) = RealServer::start(Oracle::Valkey9, None, &[]).await else { return };
    let (cluster, mut ours) = six_shards().await;
    let fill = "SET @ v EX 600; HSETEX hash-@ EX 600 FIELDS 1 f v; HSET both f v; HSETEX both EX 600 FIELDS 1 @ v";
    ask::<()>(&mut ours, &fill.replace('@', "ours"));
    source.ask::<()>(&fill.replace('@', "theirs"));
    let verify = format!("import --verify --from {}", source.url);
    run(&cluster, &verify, 1, &["5 keys DIFFER"]);
    run(
        &cluster,
        &format!("{verify} --ttl-tolerance-ms 700s"),
        0,
        &["verified 1 keys", "4 keys expired"],
    );
}
