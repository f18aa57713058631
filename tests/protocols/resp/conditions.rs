//! What Redis 8.4 and Valkey have beside Redis 7.0: conditions on the value of a key, and on many keys.

use crate::resp::client::{Client, Reply, bulk, command, error, ok};
use crate::resp::nodes::Nodes;

const SYNTAX: &str = "ERR syntax error";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_set_if_its_value_is_this_one_or_another() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    assert_eq!(client.ask("SET k a IFEQ a").await, Reply::Nil, "absent");
    assert_eq!(client.ask("EXISTS k").await, Reply::Integer(0));
    assert_eq!(client.ask("SET k a IFNE a EX 100").await, ok());
    assert_eq!(client.ask("SET k b IFNE a").await, Reply::Nil);
    assert_eq!(client.ask("SET k b IFEQ a KEEPTTL").await, ok());
    let Reply::Integer(90..=100) = client.ask("TTL k").await else { panic!("it is kept") };
    // With GET the answer is what was there, whether the key was set or not.
    assert_eq!(client.ask("SET k c IFEQ x GET").await, bulk("b"));
    assert_eq!(client.ask("SET k c GET IFEQ b").await, bulk("b"));
    assert_eq!(client.ask("SET other c IFEQ b GET").await, Reply::Nil);
    assert_eq!(client.ask("SET other c IFNE b GET").await, Reply::Nil);
    assert_eq!(client.ask("MGET k other").await.items(), [bulk("c"), bulk("c")]);
    // A number is compared as it was written.
    assert_eq!(client.ask("SET n 10").await, ok());
    assert_eq!(client.ask("SET n 11 IFEQ 010").await, Reply::Nil);
    assert_eq!(client.ask("SET n 11 IFEQ 10").await, ok());
    for wrong in ["IFEQ", "IFEQ a NX", "XX IFEQ a", "IFNE a IFEQ a"] {
        assert_eq!(client.ask(&format!("SET k v {wrong}")).await, error(SYNTAX), "{wrong}");
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_set_or_deleted_by_its_digest() {
    // As Redis 8.8 answers for `hello`.
    const DIGEST: &str = "9555e8555c62dcfd";
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    assert_eq!(client.ask("DIGEST k").await, Reply::Nil);
    assert_eq!(client.ask(&format!("SET k hello IFDEQ {DIGEST}")).await, Reply::Nil);
    assert_eq!(client.ask(&format!("SET k hello IFDNE {DIGEST}")).await.text(), "OK");
    assert_eq!(client.ask("DIGEST k").await.text(), DIGEST);
    assert_eq!(client.ask(&format!("SET k other IFDNE {DIGEST}")).await, Reply::Nil);
    assert_eq!(client.ask(&format!("DELEX k IFDNE {DIGEST}")).await, Reply::Integer(0));
    assert_eq!(client.ask(&format!("DELEX k IFDEQ {DIGEST}")).await, Reply::Integer(1));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn comparisons_see_what_stands_before_them() {
    let nodes = Nodes::start(1, |config| {
        (config.limits.value_max, config.limits.request_max) = (1 << 20, 2 << 20)
    })
    .await;
    let mut client = nodes.client(0).await;
    let lines = ["SET {t}k a", "SET {t}k b IFEQ a", "SET {t}k c IFEQ a", "GET {t}k"];
    let replies = [ok(), ok(), Reply::Nil, bulk("b")];
    let all: Vec<u8> =
        lines.iter().flat_map(|line| command(&line.split(' ').collect::<Vec<_>>())).collect();
    client.send(&all).await;
    for reply in &replies {
        assert_eq!(client.reply().await, *reply, "in a pipeline");
    }
    assert_eq!(client.ask("MULTI").await, ok());
    for line in lines {
        assert_eq!(client.ask(line).await, Reply::Simple("QUEUED".to_owned()));
    }
    assert_eq!(client.ask("EXEC").await.items(), replies, "in a transaction");
    // The value to compare with is as bounded as that to set.
    let (most, long) = ("v".repeat(1 << 20), "v".repeat((1 << 20) + 1));
    assert_eq!(client.call(&["SET", "{t}k", "b", "IFEQ", &most]).await, Reply::Nil);
    let refused =
        error("ERR condition: has 1048577 bytes; at most 1048576 are allowed (limits.value_max)");
    assert_eq!(client.call(&["SET", "{t}k", "b", "IFEQ", &long]).await, refused);
    // Both together are more than one entry takes. It harms none of those it came with.
    let mut piped = command(&["SET", "{t}k", "x"]);
    piped.extend(command(&["SET", "{t}k", &most, "IFEQ", &most]));
    piped.extend(command(&["GET", "{t}k"]));
    client.send(&piped).await;
    assert_eq!(client.reply().await, ok());
    let refused = client.reply().await;
    assert!(refused.text().starts_with("ERR condition: 1048576 bytes"), "{refused:?}");
    assert_eq!(client.reply().await, bulk("x"));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_deleted_if_its_value_is_this_one_or_another() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    for (delete, deleted) in [
        ("DELEX k IFEQ b", 0),
        ("DELIFEQ k b", 0),
        ("DELEX k IFNE a", 0),
        ("DELEX k IFNE b", 1),
        ("DELEX k IFEQ a", 1),
        ("DELIFEQ k a", 1),
        ("DELEX k", 1),
    ] {
        assert_eq!(client.ask("SET k a").await, ok());
        assert_eq!(client.ask(delete).await, Reply::Integer(deleted), "{delete}");
        assert_eq!(client.ask("EXISTS k").await, Reply::Integer(1 - deleted), "{delete}");
        assert_eq!(client.ask("DEL k").await, Reply::Integer(1 - deleted));
        assert_eq!(client.ask(delete).await, Reply::Integer(0), "{delete}: absent");
    }
    // Who has the lock gives it back, and nobody else.
    let lines = ["MULTI", "SET k mine NX", "DELIFEQ k other", "DELEX k IFEQ mine", "EXEC"];
    client.send(lines.map(|line| line.to_owned() + "\r\n").concat().as_bytes()).await;
    for _ in 0..4 {
        client.reply().await;
    }
    let answers = [ok(), Reply::Integer(0), Reply::Integer(1)];
    assert_eq!(client.reply().await.items(), answers);
    for (call, flags) in [
        ("SET k v IFEQ a", &["RW", "update"][..]),
        ("DELEX k", &["RM", "delete"]),
        ("DELEX k IFEQ a", &["RW", "delete"]),
        ("DELIFEQ k a", &["RM", "access", "delete"]),
    ] {
        assert_eq!(client.ask(&format!("COMMAND GETKEYS {call}")).await.items(), [bulk("k")]);
        let used = client.ask(&format!("COMMAND GETKEYSANDFLAGS {call}")).await;
        let used: Vec<&str> = used.items()[0].items()[1].items().iter().map(Reply::text).collect();
        assert_eq!(used, flags, "{call}");
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_keys_are_set_with_one_end_or_none_is() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    assert_eq!(client.ask("MSETEX 2 {t}a 1 {t}b 2 XX").await, Reply::Integer(0));
    assert_eq!(client.ask("MSETEX 2 {t}a 1 {t}b 2 NX EX 100").await, Reply::Integer(1));
    assert_eq!(client.ask("MSETEX 2 {t}b 3 {t}c 3 NX").await, Reply::Integer(0), "one is there");
    assert_eq!(client.ask("MSETEX 2 {t}b 3 {t}c 3 XX").await, Reply::Integer(0), "one is not");
    assert_eq!(client.ask("MGET {t}a {t}b {t}c").await.items(), [bulk("1"), bulk("2"), Reply::Nil]);
    assert_eq!(client.ask("MSETEX 2 {t}a 4 {t}b 4 KEEPTTL XX").await, Reply::Integer(1));
    for key in ["{t}a", "{t}b"] {
        let Reply::Integer(90..=100) = client.ask(&format!("TTL {key}")).await else {
            panic!("{key} keeps its end")
        };
    }
    assert_eq!(client.ask("MSETEX 2 {t}a 5 {t}c 5").await, Reply::Integer(1));
    assert_eq!(client.ask("MGET {t}a {t}b {t}c").await.items(), ["5", "4", "5"].map(bulk));
    assert_eq!(client.ask("TTL {t}a").await, Reply::Integer(-1));
    // In a pipeline each sees what stands before it.
    client.send(b"DEL {t}a\r\nMSETEX 1 {t}a 6 NX\r\nGET {t}a\r\n").await;
    for reply in [Reply::Integer(1), Reply::Integer(1), bulk("6")] {
        assert_eq!(client.reply().await, reply);
    }
    let many: Vec<String> = (0..16).map(|n| format!("k{n} v")).collect();
    assert_eq!(client.ask(&format!("MSETEX 16 {}", many.join(" "))).await, Reply::Integer(1));
    assert_eq!(client.ask("EXISTS k0 k1 k2 k3").await, Reply::Integer(4));
    assert_eq!(client.ask("MULTI").await, ok());
    assert_eq!(client.ask("MSETEX 1 {t}a 7 NX").await.text(), "QUEUED");
    assert_eq!(client.ask("MSETEX 1 {t}a 7 XX").await.text(), "QUEUED");
    assert_eq!(client.ask("EXEC").await.items(), [0, 1].map(Reply::Integer));
    cluster_clients_find_its_keys(&mut client).await;
    nodes.stop().await;
}

async fn cluster_clients_find_its_keys(client: &mut Client) {
    let keys = client.ask("COMMAND GETKEYS MSETEX 2 a 1 b 2 EX 10").await;
    assert_eq!(keys.items(), [bulk("a"), bulk("b")]);
    let invalid = error("ERR Invalid arguments specified for command");
    assert_eq!(client.ask("COMMAND GETKEYS MSETEX 3 a 1 b 2").await, invalid);
    let info = client.ask("COMMAND INFO MSETEX").await;
    let info = info.items()[0].items();
    assert_eq!(info[3..6], [0, 0, 0].map(Reply::Integer), "they are counted");
    assert!(format!("{:?}", info[2]).contains("movablekeys"));
    assert!(format!("{:?}", info[8]).contains("keynum"));
    // Who asked for the slots is told of keys that lie apart before the node tries.
    assert_eq!(client.ask("CLIENT REDIRECT MOVED").await, ok());
    let crossed = error("CROSSSLOT Keys in request don't hash to the same slot");
    assert_eq!(client.ask("MSETEX 2 {t}a 1 {u}a 2").await, crossed);
    assert_eq!(client.ask("MSETEX 2 {t}a 1 {t}b 2").await, Reply::Integer(1));
}
