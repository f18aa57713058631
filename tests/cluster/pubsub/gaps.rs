//! A subscriber gets every message in order, or is closed.

use std::thread;

use super::*;

const PUBLISH_COUNT: &str = "redis.call('publish','c',redis.call('incr',KEYS[1]))";

fn expect_numbers(subscriber: &mut WordClient, numbers: std::ops::RangeInclusive<usize>) {
    numbers.for_each(|number| assert_eq!(subscriber.read(), format!("message c {number}")));
}

/// Clients at all nodes count one key up. Some scripts also write a key of another shard, so they run at the coordinator.
fn scripts_publish_in_write_order(cluster: &ProcessCluster) {
    let mut subscribers = [0, 1, 2].map(|node| subscriber(cluster, node, "c"));
    thread::scope(|scope| {
        for client in 0..6 {
            let mut publisher = at(cluster, client % 3);
            scope.spawn(move || {
                for turn in 0..50 {
                    let other = if turn % 4 == 0 { turn.to_string() } else { "n".to_owned() };
                    let script = format!("redis.call('get',KEYS[2]);{PUBLISH_COUNT};return(1)");
                    assert_eq!(publisher.ask(&format!("EVAL {script} 2 n {other}")), "1");
                }
            });
        }
    });
    subscribers.iter_mut().for_each(|subscriber| expect_numbers(subscriber, 1..=300));
}

fn transactions_publish_in_write_order(cluster: &ProcessCluster) {
    let mut subscriber = at(cluster, 1);
    assert_eq!(subscriber.ask("SSUBSCRIBE s"), "ssubscribe s 1");
    thread::scope(|scope| {
        for client in 0..6 {
            let mut publisher = at(cluster, client % 3);
            scope.spawn(move || {
                for value in (0..40).map(|turn| 100 * client + turn) {
                    publisher.ask(&format!("MULTI\nRPUSH order {value}\nSPUBLISH s {value}\nEXEC"));
                }
            });
        }
    });
    for value in at(cluster, 0).ask("LRANGE order 0 -1").split(' ') {
        assert_eq!(subscriber.read(), format!("smessage s {value}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_scripts_and_transactions_arrive_in_write_order() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { shards: 3, ..Shape::new("wal") }).await;
    transactions_publish_in_write_order(&cluster);
    scripts_publish_in_write_order(&cluster);
}

async fn dropped_messages(cluster: &ProcessCluster, node: usize) -> u64 {
    let (_, page) = cluster.page(node, "/metrics").await;
    let count = page.lines().find_map(|line| line.strip_prefix("raftcache_pubsub_dropped_total "));
    count.unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscriber_outlives_graceful_restarts_and_is_closed_after_a_loss() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("wal")).await;
    let mut kept = subscriber(&cluster, 0, "c");
    let script = format!("EVAL {PUBLISH_COUNT};return(1) 1 n");
    for node in [1, 2] {
        assert_eq!(at(&cluster, node).ask(&script), "1");
        cluster.stop(node).await;
        assert_eq!(at(&cluster, 0).ask(&script), "1");
        cluster.launch(node);
        cluster.all_ready().await;
    }
    at(&cluster, 2).ask("PUBLISH c 5");
    expect_numbers(&mut kept, 1..=5);

    // The node hangs until two messages for it are dropped. The first may have reached its socket.
    let (mut publisher, before) = (at(&cluster, 1), dropped_messages(&cluster, 1).await);
    let mut last = 5;
    cluster.process(0).signal("STOP");
    until("a message is dropped", FORMS, async || {
        last += 1;
        publisher.ask(&format!("PUBLISH c {last}"));
        (dropped_messages(&cluster, 1).await > before + 1).then_some(())
    })
    .await;
    cluster.process(0).signal("CONT");
    for number in 6.. {
        if kept.0.fill_buf().unwrap().is_empty() {
            break;
        }
        assert_eq!(kept.read(), format!("message c {number}"));
        assert!(number < last, "the subscriber stays open");
    }
    cluster.all_ready().await;
    let mut second = subscriber(&cluster, 1, "c");
    cluster.kill(2);
    cluster.launch(2);
    assert_eq!(second.rest(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspace_subscribers_get_all_events_of_a_large_command() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    let keys = Vec::from_iter((0..30_000).map(|number| format!("{number:0100}")));
    let mut writer = at(&cluster, 0);
    assert_eq!(writer.ask("CONFIG SET notify-keyspace-events Eg$x"), "OK");
    let mut subscribers = [0, 1, 2].map(|node| at(&cluster, node));
    for subscriber in &mut subscribers {
        subscriber.wait_for("CONFIG GET notify-*", "notify-keyspace-events g$xE").await;
        subscriber.send("SUBSCRIBE __keyevent@0__:set __keyevent@0__:del __keyevent@0__:expired");
        subscriber.read_many(3);
    }
    assert_eq!(writer.ask(&format!("MSET {} v", keys.join(" v "))), "OK");
    assert_eq!(writer.ask(&format!("DEL {}\nSET last v PX 1", keys.join(" "))), "30000 OK");
    for subscriber in &mut subscribers {
        for (event, key) in ["set", "del"].iter().flat_map(|of| keys.iter().map(move |k| (of, k))) {
            assert_eq!(subscriber.read(), format!("message __keyevent@0__:{event} {key}"));
        }
        assert_eq!(subscriber.read(), "message __keyevent@0__:set last");
        assert_eq!(subscriber.read(), "message __keyevent@0__:expired last");
    }
}
