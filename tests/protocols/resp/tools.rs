//! Commands for tools, where no Redis can serve as the oracle.

use raftcache_node::config::Durability;

use crate::resp::client::{Reply, bulk, command, ok};
use crate::resp::nodes::Nodes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_monitor_sees_only_what_its_user_may_read_and_ends_with_its_right() {
    let nodes = Nodes::one().await;
    let (mut client, mut monitor) = (nodes.client(0).await, nodes.client(0).await);
    assert_eq!(client.ask("ACL SETUSER app on nopass ~app:* &news +@all -waitaof").await, ok());
    assert!(client.ask("ACL LIST").await.items()[0].text().ends_with("+@all -waitaof"));
    assert_eq!(monitor.ask("AUTH app x").await, ok());
    assert!(monitor.ask("WAITAOF 0 0 0").await.text().starts_with("NOPERM"));
    assert_eq!(monitor.ask("MONITOR").await, ok());
    let lines = "SET k secret,MSET app:1 v k secret,EVAL return 1 app:1 secret,ECHO secret,PUBLISH c secret,\
                 SET app:1 v,PUBLISH news m";
    for line in lines.split(',') {
        client.ask(line).await;
    }
    for end in [r#"] "SET" "app:1" "v""#, r#"] "PUBLISH" "news" "m""#] {
        let line = monitor.reply().await;
        assert!(line.text().ends_with(end), "{line:?}");
    }
    assert_eq!(client.ask("ACL SETUSER app -monitor").await, ok());
    client.ask("GET app:1").await;
    assert_eq!(monitor.rest().await, "");
    drop((client, monitor));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_monitor_gets_short_lines_without_passwords_and_is_closed_if_it_falls_behind() {
    let nodes = Nodes::start(1, |config| config.resp.pubsub_size_max = 16 << 20).await;
    let (mut client, mut monitor) = (nodes.client(0).await, nodes.client(0).await);
    assert_eq!(monitor.ask("MONITOR").await, ok());
    client.ask("ACL SETUSER app >secret").await;
    client.ask("HELLO 2 AUHT app secret").await;
    let line = monitor.reply().await;
    assert!(line.text().contains("HELLO") && !line.text().contains("secret"), "{line:?}");
    let long = "\0".repeat(140_000);
    let words = ["PING", &long, "next"];
    client.call(&words).await;
    let end = r#" more bytes)" "... (1 more arguments)""#;
    assert!(monitor.reply().await.text().ends_with(end));
    let mut lines = 0;
    while !client.ask("CLIENT LIST FLAGS O").await.text().is_empty() {
        client.call(&words).await;
        lines += 1;
        assert!(lines < 4_000, "the backlog has no bound");
    }
    drop((client, monitor));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waitaof_counts_a_disk_only_if_writes_are_flushed() {
    for durability in [Durability::Memory, Durability::WalAsync, Durability::Wal] {
        let nodes = Nodes::start(1, |config| config.durability = durability).await;
        let mut client = nodes.client(0).await;
        client.ask("SET k v").await;
        let reply = client.ask("WAITAOF 1 0 0").await;
        match durability {
            Durability::Wal | Durability::WalAsync => {
                assert_eq!(reply.items(), [1, 0].map(Reply::Integer))
            }
            _ => assert!(reply.text().starts_with("ERR WAITAOF cannot be used"), "{reply:?}"),
        }
        nodes.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_without_touch_does_not_save_its_key_from_eviction() {
    let nodes =
        Nodes::start(3, |config| (config.cluster.shards, config.cluster.entries_max) = (1, 8))
            .await;
    for (at, (mode, exists)) in (0..3).flat_map(|at| [(at, ("on", 0)), (at, ("off", 1))]) {
        let mut client = nodes.client(at).await;
        assert_eq!(client.ask(&format!("CLIENT NO-TOUCH {mode}")).await, ok());
        assert_eq!(client.ask("SET read v").await, ok());
        for n in 0..12 {
            client
                .send(&[command(&["GET", "read"]), command(&["SET", &n.to_string(), "v"])].concat())
                .await;
            assert!([bulk("v"), Reply::Nil].contains(&client.reply().await));
            assert_eq!(client.reply().await, ok());
        }
        assert_eq!(client.ask("EXISTS read").await, Reply::Integer(exists), "{mode} at {at}");
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusterscan_and_reports_cover_all_shards() {
    let (nodes, at) = Nodes::six_shards(1).await;
    let mut client = nodes.client(at).await;
    assert_eq!(client.ask("MSET a 1 b 2 c 3").await, ok());
    for (options, keys) in [("COUNT 99", 3), ("SLOT 15495", 1), ("SLOT 15495 MATCH b", 0)] {
        let page = client.ask(&format!("CLUSTERSCAN 0 {options}")).await;
        assert_eq!((page.items()[0].text(), page.items()[1].items().len()), ("0", keys));
    }
    let stats = client.ask("MEMORY STATS").await;
    assert!(stats.items().chunks(2).any(|pair| pair == [bulk("keys.count"), Reply::Integer(3)]));
    drop(client);
    nodes.stop().await;
}
