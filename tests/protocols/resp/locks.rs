//! `LOCK.ACQUIRE`, `LOCK.RENEW` and `LOCK.RELEASE`. `tests/grpc/locks.py` has the waiters of several nodes and protocols.

use raftcache_client::{CallReply, Options};

use crate::resp::client::{Client, Reply, bulk, command, error, ok};
use crate::resp::nodes::Nodes;

async fn acquire(client: &mut Client, arguments: &str) -> i64 {
    let reply = client.ask(&format!("LOCK.ACQUIRE {arguments}")).await;
    let Reply::Integer(token) = reply else { panic!("{arguments}: {reply:?}") };
    token
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_has_one_holder_in_each_database() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    let token = acquire(&mut client, "l me 60000").await;
    let other = token + 1;
    for (line, reply) in [
        ("LOCK.ACQUIRE l me 60000 WAIT 60000".to_owned(), Reply::Integer(token)),
        ("LOCK.ACQUIRE l you 60000".to_owned(), Reply::Nil),
        ("LOCK.ACQUIRE l you 60000 WAIT 0".to_owned(), Reply::Nil),
        ("LOCK.ACQUIRE l you 60000 WAIT 5".to_owned(), Reply::Nil),
        (format!("LOCK.RENEW l you {token} 60000"), Reply::Integer(0)),
        (format!("LOCK.RENEW l me {other} 60000"), Reply::Integer(0)),
        (format!("LOCK.RENEW l me {token} 60000"), Reply::Integer(1)),
        (format!("LOCK.RELEASE l you {token}"), Reply::Integer(0)),
        ("SELECT 1".to_owned(), ok()),
        (format!("LOCK.RELEASE l me {token}"), Reply::Integer(0)),
    ] {
        assert_eq!(client.ask(&line).await, reply, "{line}");
    }
    acquire(&mut client, "l you 60000 WAIT 60000").await;
    assert_eq!(client.ask("SELECT 0").await, ok());
    for released in [1, 0] {
        let reply = client.ask(&format!("LOCK.RELEASE l me {token}")).await;
        assert_eq!(reply, Reply::Integer(released));
    }
    assert!(acquire(&mut client, "l you 60000").await > token);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_arguments_name_their_field() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    assert_eq!(client.ask("SET value 1").await, ok());
    let long_owner = format!("LOCK.ACQUIRE l {} 9 WAIT 9", "o".repeat(65));
    for (line, part) in [
        ("LOCK.ACQUIRE l me 0", "ttl: 0 ms, 1 to 86400000"),
        ("LOCK.ACQUIRE l me -1", "ttl: is negative"),
        ("LOCK.ACQUIRE l me 9 WAIT -1", "wait: is negative"),
        ("LOCK.ACQUIRE l me 9 WAIT 86400001", "at most 86400000"),
        ("LOCK.ACQUIRE l me 9 WAIT", "syntax error"),
        ("LOCK.ACQUIRE l me 9 BLOCK 1", "syntax error"),
        (long_owner.as_str(), "owner: 65 bytes, 1 to 64"),
        ("LOCK.RENEW l me 0 9", "token: is 0"),
        ("LOCK.RELEASE l me x", "token: is no"),
        ("LOCK.ACQUIRE value me 9", "WRONGTYPE"),
        ("LOCK.ACQUIRE value me 9 WAIT 60000", "WRONGTYPE"),
    ] {
        let reply = client.ask(line).await;
        assert!(matches!(&reply, Reply::Error(text) if text.contains(part)), "{line}: {reply:?}");
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_or_a_script_fences_a_write() {
    const FENCED: &str = "if redis.call('lock.renew', KEYS[1], ARGV[1], ARGV[2], 60000) == 1 then \
        return redis.call('set', KEYS[2], ARGV[3]) end";
    let nodes = Nodes::one().await;
    let (mut client, mut other) = (nodes.client(0).await, nodes.client(0).await);
    let token = acquire(&mut client, "l me 60000").await.to_string();
    for is_lost in [false, true] {
        assert_eq!(client.ask("WATCH l").await, ok());
        assert_eq!(client.ask(&format!("LOCK.RENEW l me {token} 60000")).await, Reply::Integer(1));
        if is_lost {
            assert_eq!(other.ask(&format!("LOCK.RELEASE l me {token}")).await, Reply::Integer(1));
        }
        let value = is_lost.to_string();
        assert_eq!(client.ask("MULTI").await, ok());
        client.ask(&format!("SET watched {value}")).await;
        client.ask("EXEC").await;
        client.call(&["EVAL", FENCED, "2", "l", "scripted", "me", &token, &value]).await;
        assert_eq!(
            client.ask("MGET watched scripted").await.items(),
            [bulk("false"), bulk("false")]
        );
    }
    nodes.stop().await;
}

/// The overlay of a script has versions of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_that_is_taken_in_or_beside_a_script_has_its_real_token() {
    const TWICE: &str = "local token = redis.call('lock.acquire', KEYS[1], 'other', 60000) \
        redis.call('lock.release', KEYS[1], 'other', token) \
        return redis.call('lock.acquire', KEYS[1], 'me', 60000)";
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    let in_script = client.call(&["EVAL", TWICE, "1", "a"]).await;
    assert_eq!(client.ask("MULTI").await, ok());
    client.ask("LOCK.ACQUIRE b me 60000").await;
    client.call(&["EVAL", "return 1", "1", "b"]).await;
    let in_multi = client.ask("EXEC").await.items()[0].clone();
    let script = command(&["EVAL", "return redis.call('incr', KEYS[1])", "1", "{c}count"]);
    let between = command(&["LOCK.ACQUIRE", "c", "me", "60000"]);
    client.send(&[&script[..], &between[..], &script[..]].concat()).await;
    let [_, in_pipeline, _] = [client.reply().await, client.reply().await, client.reply().await];
    for (key, reply) in [("a", in_script), ("b", in_multi), ("c", in_pipeline)] {
        let token = acquire(&mut client, &format!("{key} me 60000")).await;
        assert_eq!(reply, Reply::Integer(token), "{key}");
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_plain_command_waits_and_client_unblock_ends_that() {
    let nodes = Nodes::one().await;
    let (mut client, mut admin) = (nodes.client(0).await, nodes.client(0).await);
    acquire(&mut admin, "l admin 600000").await;
    let words = ["LOCK.ACQUIRE", "l", "me", "9", "WAIT", "600000"];
    assert_eq!(client.ask("MULTI").await, ok());
    client.call(&words).await;
    assert_eq!(client.ask("EXEC").await.items(), [Reply::Nil]);
    let script = "return redis.call('lock.acquire', KEYS[1], 'me', 9, 'wait', 600000)";
    assert_eq!(client.call(&["EVAL", script, "1", "l"]).await, Reply::Nil);
    let Reply::Integer(id) = client.ask("CLIENT ID").await else { panic!("no id") };
    client.send(&command(&words)).await;
    while admin.ask(&format!("CLIENT UNBLOCK {id} ERROR")).await != Reply::Integer(1) {}
    assert_eq!(client.reply().await, error("UNBLOCKED client unblocked via CLIENT UNBLOCK"));
    nodes.stop().await;
}

/// Sends `line` alone, in pipelines, in a transaction and in a script. It must fail alone, and leave its keys as they are.
async fn fails_whole(client: &mut Client, line: &str, keys: &[String]) {
    const CALL: &str = "return redis.pcall(unpack(ARGV))";
    let words = Vec::from_iter(line.split(' '));
    let plain = command(&words);
    let scripted = command(&[&["EVAL", CALL, "1", &keys[0]][..], &words[..]].concat());
    let other = format!("{}other", keys[0]);
    let mset = command(&["MSET", &other, "1", &other, "2"]);
    let script = command(&["EVAL", "return redis.call('set', KEYS[1], 1)", "1", &other]);
    let is_refused = |reply: &Reply| reply.text().starts_with("WRONGTYPE");
    for request in [&plain, &scripted] {
        client.send(request).await;
        let reply = client.reply().await;
        assert!(is_refused(&reply), "{line}: {reply:?}");
    }
    for (neighbor, is_atomic) in [(&mset, false), (&script, false), (&mset, true), (&script, true)]
    {
        let three = [&neighbor[..], &plain[..], &neighbor[..]].concat();
        let replies = if is_atomic {
            client.send(&[command(&["MULTI"]), three, command(&["EXEC"])].concat()).await;
            for _ in 0..4 {
                assert!(matches!(client.reply().await, Reply::Simple(_)), "{line}");
            }
            client.reply().await.items().to_vec()
        } else {
            client.send(&three).await;
            vec![client.reply().await, client.reply().await, client.reply().await]
        };
        let fails_alone = replies[0] == ok() && is_refused(&replies[1]) && replies[2] == ok();
        assert!(fails_alone, "{line}: {replies:?}");
    }
    let stored = client.ask(&format!("MGET {}", keys.join(" "))).await;
    assert_eq!(stored.items(), vec![bulk("old"); keys.len()], "{line}");
}

/// INV-9.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_with_a_lock_among_its_keys_changes_nothing() {
    let nodes = Nodes::with_cluster_ports(1, |config| {
        (config.cluster.shards, config.cluster.shard_size_max) = (6, 64 << 20);
    })
    .await;
    let options = Options::new([nodes.listen[0].grpc.to_string()]);
    let grpc = raftcache_client::Client::connect(options).await.unwrap();
    let (plain, cluster) = (nodes.listen[0].resp, nodes.listen[0].resp_cluster.unwrap());
    for (address, tag) in [(plain, ""), (plain, "{s}"), (cluster, "{c}")] {
        let mut client = Client::connect(&address.to_string()).await;
        let keys = ["a", "b", "c"].map(|name| format!("{tag}{name}"));
        acquire(&mut client, &format!("{tag}lock me 600000")).await;
        for key in &keys {
            assert_eq!(client.call(&["SET", key, "old"]).await, ok());
        }
        for line in ["MSET ?lock 1 ?a 1 ?b 1 ?c 1", "DEL ?a ?b ?c ?lock", "UNLINK ?a ?lock ?b"] {
            let line = line.replace('?', tag);
            let called = grpc.call(line.split(' ')).await.unwrap();
            let is_refused =
                matches!(&called, CallReply::Error(text) if text.starts_with("WRONGTYPE"));
            assert!(is_refused, "{line}: {called:?}");
            fails_whole(&mut client, &line, &keys).await;
        }
    }
    nodes.stop().await;
}
