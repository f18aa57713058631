//! Each limit of the front end, from outside (INV-8).

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task::spawn;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::resp::client::{Reply, bulk, command, error, ok};
use crate::resp::nodes::Nodes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_no_request_is_told_and_the_connection_ends() {
    let nodes = Nodes::one().await;
    let long = "x".repeat(70_000);
    let cases = [
        ("*1\r\n$536870913\r\n".to_owned(), "invalid bulk length"),
        ("*1\r\n$99999999999999999999\r\n".to_owned(), "invalid bulk length"),
        ("*2147483648\r\n".to_owned(), "invalid multibulk length"),
        ("*1\r\n".repeat(100_000), "expected '$', got '*'"),
        (format!("*{long}"), "too big mbulk count string"),
        (format!("*1\r\n${long}"), "too big bulk count string"),
        (long.clone(), "too big inline request"),
        ("GET \"k\r\n".to_owned(), "unbalanced quotes in request"),
    ];
    for (bytes, text) in cases {
        let mut client = nodes.client(0).await;
        // The node may close before it has read everything.
        drop(client.writer.write_all(b"PING\r\n").await);
        drop(client.writer.write_all(bytes.as_bytes()).await);
        let shown = &bytes[..bytes.len().min(20)];
        assert_eq!(client.reply().await, Reply::Simple("PONG".to_owned()), "{shown}");
        let expected = format!("-ERR Protocol error: {text}\r\n");
        assert_eq!(client.rest().await, expected, "{shown}");
    }
    let mut client = nodes.client(0).await;
    assert_eq!(client.ask("PING").await, Reply::Simple("PONG".to_owned()), "the node lives");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_that_is_too_long_costs_the_command_and_not_the_connection() {
    let nodes = Nodes::start(1, |config| config.limits.value_max = 1 << 20).await;
    let mut client = nodes.client(0).await;
    let value = "v".repeat(1024 * 1024 + 1);
    let refused = client.call(&["SET", "k", &value]).await;
    assert!(
        refused.text().starts_with("ERR ") && refused.text().contains("1048576"),
        "{refused:?}"
    );
    let key = "k".repeat(16_385);
    let refused = client.call(&["SET", &key, "v"]).await;
    assert!(refused.text().starts_with("ERR ") && refused.text().contains("16384"), "{refused:?}");
    assert_eq!(client.ask("SET k v").await, ok());
    nodes.stop().await;
}

/// What Redis takes and this node does not costs the command alone, in a pipeline as well.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_over_long_command_is_refused_by_the_name_of_its_limit() {
    let nodes = Nodes::start(1, |config| {
        config.limits.value_max = 1 << 20;
        config.resp.command.arguments_max = 1 << 16;
        config.resp.command.bulk_max = 4 << 20;
        config.resp.command.request_max = 16 << 20;
    })
    .await;
    let mut client = nodes.client(0).await;
    let long = "v".repeat(5 << 20);
    let pairs: Vec<String> = (0..33_000).map(|key| format!("key{key}")).collect();
    let mut mset = vec!["MSET"];
    mset.extend(pairs.iter().flat_map(|key| [key.as_str(), "v"]));
    let value = "ERR value: has 5242880 bytes; at most 1048576 are allowed (limits.value_max)";
    let cases: [(&[&str], &str); 6] = [
        (&["SET", "k", &long], value),
        (&["mset", "a", "1", "b", &long, "c", "3"], value),
        (&["GET", &long], "ERR key: has 5242880 bytes; at most 16384 are allowed (limits.key_max)"),
        (
            &["ECHO", &long],
            "ERR word: has 5242880 bytes; at most 4194304 are allowed (resp.command.bulk_max)",
        ),
        (
            &mset,
            "ERR command: has 66001 words; at most 65536 are allowed (resp.command.arguments_max)",
        ),
        (
            &[
                "MSET",
                "a",
                &long[..4 << 20],
                "b",
                &long[..4 << 20],
                "c",
                &long[..4 << 20],
                "d",
                &long[..4 << 20],
                "e",
                "1",
            ],
            "ERR command: has more bytes than the 16777216 that are allowed (resp.command.request_max)",
        ),
    ];
    for (words, text) in cases {
        assert_eq!(client.ask("SET there v").await, ok());
        let pipeline = [command(words), command(&["GET", "there"])].concat();
        client.send(&pipeline).await;
        assert_eq!(client.reply().await, error(text));
        assert_eq!(client.reply().await, bulk("v"), "what follows it is served");
        // A transaction does not go on without it.
        assert_eq!(client.ask("MULTI").await, ok());
        assert_eq!(client.call(words).await, error(text));
        assert!(client.ask("EXEC").await.text().starts_with("EXECABORT"));
    }
    assert_eq!(client.ask("EXISTS k a b c key1").await, Reply::Integer(0), "nothing was done");
    let refused = &nodes.served[0].node().metrics().refused;
    assert_eq!(refused.with_label_values(&["resp_command"]).get(), 12);
    nodes.stop().await;
}

/// Both limits go as far as those of Redis.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_may_have_as_many_words_as_redis_takes() {
    let nodes = Nodes::start(1, |config| {
        config.resp.command.arguments_max = 1 << 20;
        config.resp.command.bulk_max = 1 << 29;
        config.resp.command.request_max = 1 << 29;
        config.resp.buffers_size_max = 1 << 30;
    })
    .await;
    let mut client = nodes.client(0).await;
    let Reply::Integer(id) = client.ask("CLIENT ID").await else { panic!("a number") };
    let id = id.to_string();
    let mut list = vec!["1"; 1 << 20];
    list[..4].copy_from_slice(&["CLIENT", "LIST", "ID", &id]);
    assert!(client.call(&list).await.text().starts_with(&format!("id={id} ")));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_never_ends_a_command_is_not_waited_for() {
    let nodes = Nodes::start(1, |config| {
        config.clients.handshake_timeout = Duration::from_millis(300).into()
    })
    .await;
    let started = now();
    let mut client = nodes.client(0).await;
    // A byte at a time, without an end.
    let mut taken = 0;
    for byte in b"*1\r\n$1000\r\n".iter().chain(std::iter::repeat(&b'x')) {
        if client.writer.write_all(&[*byte]).await.is_err() {
            break;
        }
        taken += 1;
        assert!(now() - started < Duration::from_secs(120), "still open after {taken} bytes");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(now() - started >= Duration::from_millis(250));
    nodes.stop().await;
}

/// Neither does one who was understood before: half a command is held in what all connections share.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_a_command_is_not_held_for_long() {
    let nodes =
        Nodes::start(1, |config| config.clients.stall_timeout = Duration::from_millis(300)).await;
    let mut silent = nodes.client(0).await;
    assert_eq!(silent.ask("PING").await.text(), "PONG");
    let started = now();
    silent.writer.write_all(b"*2\r\n$4\r\nECHO\r\n$1000\r\nhalf").await.unwrap();
    let mut rest = Vec::new();
    let ended =
        tokio::time::timeout(Duration::from_secs(120), silent.reader.read_to_end(&mut rest));
    drop(ended.await.expect("it is closed"));
    assert!(rest.is_empty(), "{rest:?}");
    assert!(now() - started >= Duration::from_millis(250));
    // Who asks for nothing is left alone.
    let mut idle = nodes.client(0).await;
    assert_eq!(idle.ask("PING").await.text(), "PONG");
    tokio::time::sleep(Duration::from_millis(700)).await;
    assert_eq!(idle.ask("PING").await.text(), "PONG");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_of_a_million_commands_is_answered_in_order() {
    const COMMANDS: usize = 1_000_000;
    let nodes = Nodes::one().await;
    let client = nodes.client(0).await;
    let (mut reader, mut writer) = (client.reader, client.writer);
    let writing = spawn("writer", async move {
        let increment = command(&["INCR", "counter"]);
        let piece = increment.repeat(1_000);
        for _ in 0..COMMANDS / 1_000 {
            writer.write_all(&piece).await.unwrap();
        }
        writer
    });
    let started = now();
    let mut line = String::new();
    for expected in 1..=COMMANDS {
        use tokio::io::AsyncBufReadExt as _;
        line.clear();
        reader.read_line(&mut line).await.unwrap();
        assert_eq!(line, format!(":{expected}\r\n"));
    }
    println!("{COMMANDS} commands in one pipeline: {:?}", now() - started);
    drop(writing.await.unwrap().expect("it does not panic"));
    nodes.stop().await;
}

/// Everything is sent before anything is read, as `redis-py` sends a pipeline: the answers wait at the
/// node, which has room for them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_may_send_all_before_it_reads() {
    const COMMANDS: usize = 200_000;
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    client.send(&command(&["SET", "k", &"v".repeat(40)]).repeat(COMMANDS)).await;
    for _ in 0..COMMANDS {
        assert_eq!(client.reply().await, ok());
    }
    nodes.stop().await;
}

/// Who never reads is read from no more, and closed in the end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_never_reads_is_closed() {
    let nodes = Nodes::start(1, |config| {
        config.resp.output_size_max = 1024 * 1024;
        config.clients.stall_timeout = Duration::from_millis(500);
    })
    .await;
    let mut client = nodes.client(0).await;
    let value = "v".repeat(60_000);
    assert_eq!(client.call(&["SET", "k", &value]).await, ok());
    let get = command(&["GET", "k"]).repeat(1_000);
    let started = now();
    // 60 MB of answers for every round; the sockets' own buffers hold a few.
    while client.writer.write_all(&get).await.is_ok() {
        assert!(now() - started < Duration::from_secs(120), "still open");
    }
    let mut other = nodes.client(0).await;
    assert_eq!(other.ask("STRLEN k").await, Reply::Integer(60_000));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscriber_may_pause_for_longer_than_the_stall_timeout() {
    let nodes =
        Nodes::start(1, |config| config.clients.stall_timeout = Duration::from_secs(1)).await;
    let mut subscribers = [nodes.client(0).await, nodes.client(0).await];
    for subscriber in &mut subscribers {
        subscriber.ask("SUBSCRIBE news").await;
    }
    let (mut publisher, message) = (nodes.client(0).await, "m".repeat(50_000));
    for _ in 0..140 {
        assert_eq!(publisher.call(&["PUBLISH", "news", &message]).await, Reply::Integer(2));
    }
    subscribers[1].send(b"PING\r\n").await;
    // This connection stalls later than the subscribers, and is closed.
    publisher.send(b"*1\r\n").await;
    publisher.rest().await;
    for subscriber in &mut subscribers {
        for _ in 0..140 {
            assert!(subscriber.reply().await.items()[2].text() == message);
        }
    }
    nodes.stop().await;
}

/// Half commands of all connections together are bounded. They wait at the limit, but not for each other (INV-10).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_commands_share_one_limit() {
    let nodes = Nodes::start(1, |config| {
        config.resp.command.bulk_max = 2 * 1024 * 1024;
        config.resp.command.request_max = 2 * 1024 * 1024;
        config.resp.output_size_max = 1024 * 1024;
        config.resp.buffers_size_max = 2 * 1024 * 1024;
    })
    .await;
    let half =
        [b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1500000\r\n".to_vec(), vec![b'v'; 1_400_000]].concat();
    let (finish, may_finish) = tokio::sync::watch::channel(false);
    let writers = (0..20).map(async |_| {
        let mut client = nodes.client(0).await;
        client.send(&half).await;
        may_finish.clone().wait_for(|may| *may).await.unwrap();
        client.send(&[vec![b'v'; 100_000], b"\r\n".to_vec()].concat()).await;
        assert_eq!(client.reply().await, ok());
    });
    let observer = async {
        let metrics = nodes.served[0].node().metrics();
        // One fits, and two may exceed the limit, or four if some seem slow.
        nodes.until("the others wait", || metrics.waits.waiting.get() >= 14).await;
        assert_eq!(nodes.client(0).await.ask("SET k v").await, ok());
        // Commands that a pause holds up keep their place above the limit (INV-8).
        let mut admin = nodes.client(0).await;
        assert_eq!(admin.ask("CLIENT PAUSE 100000 WRITE").await, ok());
        finish.send_replace(true);
        let is_paused = |client: &&str| client.contains(" flags=b ");
        while admin.ask("CLIENT LIST").await.text().lines().filter(is_paused).count() < 2 {}
        assert!(metrics.waits.waiting.get() >= 14);
        assert_eq!(admin.ask("CLIENT UNPAUSE").await, ok());
    };
    tokio::join!(futures_util::future::join_all(writers), observer);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_past_its_own_limits_is_refused_by_name() {
    let nodes = Nodes::start(1, |config| {
        config.resp.command.arguments_max = 10;
        config.limits.transaction_operations_max = 4;
        config.resp.command.inline_max = 64;
        config.resp.debug_commands = true;
    })
    .await;
    let mut client = nodes.client(0).await;
    assert_eq!(client.ask("MSET a 1 b 2 c 3 d 4").await, ok());
    let text = "ERR operations: are 7, at most 4 (limits.transaction_operations_max)";
    assert_eq!(client.ask("DEL a b c d e f g").await, error(text));
    assert_eq!(client.ask("DEL a b c d").await, Reply::Integer(4));
    assert_eq!(client.ask("MULTI").await, ok());
    for _ in 0..4 {
        assert_eq!(client.ask("SET {t}k v").await, Reply::Simple("QUEUED".to_owned()));
    }
    let refused = client.ask("SET {t}k v").await;
    assert_eq!(
        refused,
        error("ERR a transaction has at most 4 commands (limits.transaction_operations_max)")
    );
    assert!(client.ask("EXEC").await.text().starts_with("EXECABORT"));
    assert!(client.ask("WATCH a b c d e").await.text().contains("at most 4 keys"));
    assert_eq!(client.ask("DEBUG SLEEP 0.01").await, ok());
    assert!(client.ask("DEBUG SLEEP 1e9").await.text().starts_with("ERR "));
    assert_eq!(client.ask("ECHO x").await, bulk("x"));
    let refused = client.ask("DEL 1 2 3 4 5 6 7 8 9 10").await;
    let text = "ERR command: has 11 words; at most 10 are allowed (resp.command.arguments_max)";
    assert_eq!(refused, error(text));
    assert_eq!(client.ask("ECHO y").await, bulk("y"), "the connection lives on");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_answers_of_short_commands_are_refused_and_counted() {
    let nodes = Nodes::start(1, |config| {
        config.resp.keys_size_max = 100;
        config.limits.reads_reply_size_max = 100;
    })
    .await;
    let mut client = nodes.client(0).await;
    for key in ["a", "b", "c"] {
        assert_eq!(client.call(&["SET", key, &"v".repeat(60)]).await, ok());
    }
    assert_eq!(client.ask("KEYS a").await.items(), [bulk("a")]);
    let all = "x".repeat(60);
    assert_eq!(client.ask(&format!("KEYS {all}")).await.items(), []);
    assert_eq!(client.ask("DEL b").await, Reply::Integer(1));
    assert_eq!(client.ask("KEYS *").await.items().len(), 2, "66 bytes");
    for key in 0..3_000 {
        client.send(&command(&["SET", &format!("many{key}"), &"v".repeat(60)])).await;
    }
    for _ in 0..3_000 {
        assert_eq!(client.reply().await, ok());
    }
    let refused = client.ask("KEYS *").await;
    let text = "ERR pattern: matches more than 100 bytes of keys (resp.keys_size_max); use \
                SCAN";
    assert_eq!(refused, error(text));
    let many: String = (0..3_000).map(|key| format!(" many{key}")).collect();
    let refused = client.ask(&format!("MGET{many}")).await;
    assert!(refused.text().starts_with("ERR ") && refused.text().contains("at most 100 ("));
    for limit in ["resp_keys", "reads_reply"] {
        let refused = &nodes.served[0].node().metrics().refused;
        assert!(refused.with_label_values(&[limit]).get() > 0, "{limit}");
    }
    nodes.stop().await;
}
