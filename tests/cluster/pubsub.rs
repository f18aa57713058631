//! Pub/sub, keyspace notifications and invalidations between the clients of three nodes.

mod gaps;

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use raftcache_client::pb;
use raftcache_test_support::client::client;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;

use crate::half_a_turn;

/// Commands and replies are words with spaces between them.
struct WordClient(BufReader<TcpStream>);

impl WordClient {
    fn connect(address: &str) -> Self {
        let socket = TcpStream::connect(address).unwrap();
        socket.set_read_timeout(Some(FORMS)).unwrap();
        socket.set_nodelay(true).unwrap();
        WordClient(BufReader::new(socket))
    }

    /// Sends one command for each line, all together.
    fn send(&mut self, lines: &str) {
        let packed = |line: &str| {
            redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).get_packed_command()
        };
        self.0.get_mut().write_all(&Vec::from_iter(lines.lines().map(packed)).concat()).unwrap();
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.0.read_line(&mut line).unwrap() > 0, "the node closed the connection");
        line.trim_end().to_owned()
    }

    fn read(&mut self) -> String {
        match self.line().split_at(1) {
            ("*" | ">", count) => self.read_many(count.parse().unwrap()),
            ("%", count) => self.read_many(2 * count.parse::<usize>().unwrap()),
            ("$", _) => self.line(),
            ("_", _) => "null".to_owned(),
            (_, text) => text.to_owned(),
        }
    }

    fn read_many(&mut self, count: usize) -> String {
        Vec::from_iter((0..count).map(|_| self.read())).join(" ")
    }

    fn ask(&mut self, lines: &str) -> String {
        self.send(lines);
        self.read_many(lines.lines().count())
    }

    /// The number of bytes that come before the node closes the connection.
    fn rest(&mut self) -> u64 {
        io::copy(&mut self.0, &mut io::sink()).unwrap()
    }

    async fn wait_for(&mut self, command: &str, reply: &str) {
        until(command, FORMS, async || (self.ask(command) == reply).then_some(())).await;
    }
}

fn at(cluster: &ProcessCluster, node: usize) -> WordClient {
    WordClient::connect(&cluster.members[node].resp)
}

fn subscriber(cluster: &ProcessCluster, node: usize, channel: &str) -> WordClient {
    let mut client = at(cluster, node);
    assert_eq!(client.ask(&format!("SUBSCRIBE {channel}")), format!("subscribe {channel} 1"));
    client
}

/// Over six keys, so that several shards run the scripts.
fn plain_queued_and_scripted_messages_keep_their_order(cluster: &ProcessCluster) {
    let mut subscribers = [0, 1, 2].map(|node| subscriber(cluster, node, "c"));
    let mut publisher = at(cluster, 0);
    for key in 0..6 {
        let script = format!("EVAL return(redis.call('publish','c',ARGV[1])) 1 {key}");
        let replies = publisher.ask(&format!(
            "PUBLISH c 0\nPUBLISH c 1\n{script} 2\nMULTI\nSETEX {key} 600 v\nPUBLISH c 3\n{script} 4\nEXEC\nPUBLISH c 5"
        ));
        assert!(replies.contains(" OK QUEUED QUEUED QUEUED OK "), "{replies}");
        for subscriber in &mut subscribers {
            (0..6).for_each(|number| assert_eq!(subscriber.read(), format!("message c {number}")));
        }
    }
    assert_eq!(publisher.ask("PUBSUB NUMSUB c d\nPUBSUB CHANNELS"), "c 3 d 0 c");
}

/// A node that answers late is not counted, so each number is awaited.
async fn a_script_counts_the_receivers_of_all_nodes(cluster: &ProcessCluster) {
    let mut subscribers = [0, 1, 2].map(|node| subscriber(cluster, node, "expired"));
    assert_eq!(subscribers[1].ask("PSUBSCRIBE exp*"), "psubscribe exp* 2");
    let script =
        "EVAL return{redis.call('publish','expired',1),redis.call('spublish','expired',1)} 1 k";
    at(cluster, 0).wait_for(script, "4 0").await;
    drop(subscribers);
    at(cluster, 0).wait_for(script, "0 0").await;
}

async fn a_retried_call_publishes_once(cluster: &ProcessCluster) {
    let mut subscriber = subscriber(cluster, 1, "call");
    let script = ["EVAL", "redis.call('publish', 'call', 'script')", "1", "k"];
    for (sequence, args) in [(1, &["PUBLISH", "call", "plain"][..]), (2, &script)] {
        let request_id =
            Some(pb::RequestId { session: vec![7; 16].into(), sequence, ..Default::default() });
        let args = args.iter().map(|arg| (*arg).to_owned()).collect();
        let request = pb::CallRequest { args, request_id, ..Default::default() };
        for node in [0, 2] {
            client(&cluster.members[node].grpc).call(request.clone()).await.unwrap();
        }
    }
    assert_eq!(subscriber.read_many(2), "message call plain message call script");
    at(cluster, 2).ask("PUBLISH call last");
    assert_eq!(subscriber.read(), "message call last");
}

async fn a_blocked_client_gets_its_pushes(cluster: &ProcessCluster) {
    let (mut blocked, mut other) = (at(cluster, 1), at(cluster, 2));
    blocked.ask("HELLO 3");
    blocked.send("PSUBSCRIBE b*\nBLPOP jobs 0");
    assert_eq!(blocked.read(), "psubscribe b* 1");
    other.ask("PUBLISH bell ring");
    assert_eq!(blocked.read(), "pmessage b* bell ring");
    assert_ne!(at(cluster, 1).ask("CLIENT KILL TYPE pubsub"), "0");
    other.wait_for("PUBSUB NUMPAT", "0").await;
}

/// INV-8.
async fn only_the_slow_subscriber_is_closed(cluster: &ProcessCluster) {
    let [mut slow, mut fast] = [1, 1].map(|node| subscriber(cluster, node, "large"));
    let (mut publisher, payload) = (at(cluster, 0), "x".repeat(1 << 19));
    let closed_after = (0..200).find(|_| {
        publisher.ask(&format!("PUBLISH large {payload}"));
        assert!(fast.read().ends_with(&payload));
        publisher.ask("PUBSUB NUMSUB large") == "large 1"
    });
    assert!(slow.rest() < closed_after.expect("the limit is 2 MiB") << 19);
    let (_, metrics) = cluster.page(1, "/metrics").await;
    assert!(metrics.contains("raftcache_pubsub_slow_subscribers_total 1\n"));
}

async fn a_subscriber_that_loses_its_channel_is_closed(cluster: &ProcessCluster) {
    let mut admin = at(cluster, 0);
    assert_eq!(admin.ask("ACL SETUSER app on nopass ~* +@all &kept &lost"), "OK");
    let mut clients = [1, 1].map(|node| at(cluster, node));
    for (client, channel) in clients.iter_mut().zip(["kept", "lost"]) {
        client.wait_for("AUTH app any", "OK").await;
        for command in
            ["SUBSCRIBE x", "PUBLISH x 1", "EVAL return(redis.call('publish','x',1)) 1 k"]
        {
            assert!(
                client.ask(command).contains("no permissions to access the 'x' channel"),
                "{command}"
            );
        }
        assert_eq!(client.ask(&format!("SUBSCRIBE {channel}")), format!("subscribe {channel} 1"));
    }
    assert_eq!(admin.ask("ACL SETUSER app resetchannels &kept"), "OK");
    assert_eq!(clients[1].rest(), 0);
    admin.ask("PUBLISH kept 1");
    assert_eq!(clients[0].read(), "message kept 1");
}

fn a_blocked_subscriber_follows_changes_of_its_user(cluster: &ProcessCluster) {
    let (mut blocked, mut admin) = (at(cluster, 0), at(cluster, 0));
    assert_eq!(admin.ask("ACL SETUSER worker on nopass ~* +@all &bell"), "OK");
    blocked.ask("HELLO 3 AUTH worker any");
    blocked.send("SUBSCRIBE bell\nBLPOP jobs 0");
    assert_eq!(blocked.read(), "subscribe bell 1");
    admin.ask("ACL SETUSER worker &more\nPUBLISH bell ring");
    assert_eq!(blocked.read(), "message bell ring");
    assert_eq!(admin.ask("ACL SETUSER worker resetchannels"), "OK");
    assert_eq!(blocked.rest(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_reach_every_node_once_and_in_order() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "resp.pubsub_size_max=8MiB"];
    let mut cluster = ProcessCluster::start(Shape { shards: 3, flags, ..Shape::new("wal") }).await;
    plain_queued_and_scripted_messages_keep_their_order(&cluster);
    a_script_counts_the_receivers_of_all_nodes(&cluster).await;
    a_retried_call_publishes_once(&cluster).await;
    a_blocked_client_gets_its_pushes(&cluster).await;
    only_the_slow_subscriber_is_closed(&cluster).await;
    a_subscriber_that_loses_its_channel_is_closed(&cluster).await;
    a_blocked_subscriber_follows_changes_of_its_user(&cluster);

    let (mut survivor, mut publisher) = (subscriber(&cluster, 1, "c"), at(&cluster, 0));
    cluster.stop(2).await;
    publisher.ask("PUBLISH c down");
    let cluster_port = format!("127.0.0.1:{}", free_ports(1, 1)[0]);
    cluster.launch_with(2, &["--resp-cluster", &cluster_port]);
    cluster.all_ready().await;
    // The node has replayed the scripts of its log.
    at(&cluster, 2).ask("PUBLISH c up");
    assert_eq!(survivor.read_many(2), "message c down message c up");

    let mut sharded = WordClient::connect(&cluster_port);
    assert_eq!(sharded.ask("PUBSUB NUMSUB c\nSSUBSCRIBE s"), "c 0 ssubscribe s 1");
    publisher.wait_for("SPUBLISH s 1", "1").await;
    assert_eq!(sharded.read(), "smessage s 1");
}

/// Whether the next invalidation names `key`. A busy machine may cause an invalidation of everything at any time. The
/// key's own is then dropped or comes later, so it joins `optional`.
fn is_invalidated_by_name(client: &mut WordClient, key: &str, optional: &mut Vec<String>) -> bool {
    let expected = format!("invalidate {key}");
    let mut frames = std::iter::repeat_with(|| client.read());
    let frame = frames.find(|frame| !optional.contains(frame)).unwrap();
    if frame == "invalidate null" {
        optional.push(expected);
        return false;
    }
    assert_eq!(frame, expected);
    true
}

async fn changes_of_unreadable_keys_stay_hidden(cluster: &ProcessCluster) {
    let (mut admin, mut notified, mut caching) = (at(cluster, 0), at(cluster, 1), at(cluster, 1));
    assert_eq!(admin.ask("CONFIG SET notify-keyspace-events E$x"), "OK");
    assert_eq!(admin.ask("ACL SETUSER app on nopass ~own* &* +@all"), "OK");
    notified.wait_for("AUTH app any", "OK").await;
    notified.wait_for("CONFIG GET notify-*", "notify-keyspace-events $xE").await;
    assert_eq!(notified.ask("PSUBSCRIBE *"), "psubscribe * 1");
    assert!(caching.ask("HELLO 3 AUTH app any\nCLIENT TRACKING on BCAST").ends_with(" OK"));
    let mut optional = Vec::new();
    for tag in 0..6 {
        let is_named = (0..30).any(|attempt| {
            let key = format!("own{{{tag}}}{attempt}");
            admin.ask(&format!("SET hidden{{{tag}}} 1\nSET {key} 1"));
            assert_eq!(notified.read(), format!("pmessage * __keyevent@0__:set {key}"));
            is_invalidated_by_name(&mut caching, &key, &mut optional)
        });
        assert!(is_named, "the feed does not recover");
    }
    admin.ask("PEXPIRE own{0}0 100");
    assert_eq!(notified.read(), "pmessage * __keyevent@0__:expired own{0}0");
    assert_eq!(admin.ask("ACL DELUSER app"), "1");
    assert_eq!(notified.rest(), 0);
    caching.rest();
}

/// At every node, so also where the script is forwarded.
fn undeclared_reads_of_a_script_are_tracked(cluster: &ProcessCluster) {
    for (node, is_queued) in (0..3).flat_map(|node| [(node, false), (node, true)]) {
        let is_named = (0..30).any(|attempt| {
            let (mut caching, key) = (at(cluster, node), format!("read{node}{is_queued}{attempt}"));
            let script = format!("EVAL return(redis.call('strlen',ARGV[1])) 1 {{{key}}} {key}");
            caching.send("HELLO 3\nCLIENT TRACKING on");
            caching.send(&if is_queued { format!("MULTI\n{script}\nEXEC") } else { script });
            while caching.read() != "0" {}
            at(cluster, 0).ask(&format!("SET {key} v"));
            is_invalidated_by_name(&mut caching, &key, &mut Vec::new())
        });
        assert!(is_named, "node {node} invalidates everything");
    }
}

fn a_closed_redirect_is_reported(cluster: &ProcessCluster) {
    let (mut caching, mut target) = (at(cluster, 0), at(cluster, 0));
    let id = target.ask("CLIENT ID");
    // An invalidation of everything forgets a tracked key, but not a prefix.
    caching.ask(&format!("HELLO 3\nCLIENT TRACKING on REDIRECT {id} BCAST"));
    assert_eq!(at(cluster, 0).ask(&format!("CLIENT KILL ID {id}\nSET k 1")), "1 OK");
    assert_eq!(caching.read(), format!("tracking-redir-broken {id}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_changes_reach_other_nodes_and_a_gap_is_reported() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 3, ..Shape::new("memory") }).await;
    changes_of_unreadable_keys_stay_hidden(&cluster).await;
    undeclared_reads_of_a_script_are_tracked(&cluster);
    a_closed_redirect_is_reported(&cluster);

    let mut notified = subscriber(&cluster, 0, "__keyevent@0__:expired");
    let mut caching = at(&cluster, 0);
    caching.send("HELLO 3\nCLIENT TRACKING on\nGET k");
    // An invalidation may overtake the reply of a slow read.
    while caching.read() != "1" {}
    (1..3).for_each(|node| cluster.kill(node));
    assert_eq!(caching.read(), "invalidate null");
    // The shards have lost their majorities, and begin new generations.
    (1..3).for_each(|node| cluster.launch(node));
    assert_eq!(notified.rest(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_counts_subscribers_without_a_silent_peer_and_writes_once() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("memory") }).await;
    let leader = crate::blocked::leader(&cluster).await;
    let _subscribers = [0, 1, 2].map(|node| subscriber(&cluster, node, "c"));
    let mut client = at(&cluster, leader);
    client.wait_for("PUBSUB NUMSUB c", "c 3").await;
    let script = "EVAL return{redis.call('incr',KEYS[1]),redis.call('pubsub','numsub','c')} 1 n";
    assert_eq!(client.ask(script), "1 c 3");
    cluster.process((leader + 1) % 3).signal("STOP");
    assert_eq!(client.ask(script), "2 c 2");
    assert_eq!(client.ask("GET n"), "2");
}
