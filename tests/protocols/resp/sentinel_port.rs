//! `listen.sentinel`, and the data port that it names.

use std::net::SocketAddr;
use std::time::Duration;

use raftcache_test_support::process::until;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::resp::client::{Client, Reply, bulk, command, ok};
use crate::resp::nodes::Nodes;

const ASK: &str = "SENTINEL get-master-addr-by-name orders";
const PATIENCE: Duration = Duration::from_secs(60);

async fn data_client(nodes: &Nodes, at: usize) -> Client {
    Client::connect(&nodes.listen[at].resp_sentinel.unwrap().to_string()).await
}

async fn assert_refused(client: &mut Client, lines: &[&str], start: &str) {
    for line in lines {
        let reply = client.ask(line).await;
        assert!(
            matches!(&reply, Reply::Error(text) if text.starts_with(start)),
            "{line}: {reply:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_finds_the_master_and_reaches_nothing_else() {
    let nodes =
        Nodes::with_sentinels(1, |config| config.auth.password = "data".to_owned().into()).await;
    let mut stranger = nodes.sentinel(0).await;
    let port = nodes.listen[0].resp_sentinel.unwrap().port().to_string();
    assert_eq!(stranger.ask(ASK).await.items(), [bulk("127.0.0.1"), bulk(&port)]);
    let mut user = data_client(&nodes, 0).await;
    assert_refused(&mut user, &["GET k"], "NOAUTH").await;
    assert!(
        user.ask("HELLO 2 AUTH default data SETNAME shop")
            .await
            .items()
            .contains(&bulk("standalone"))
    );
    assert_refused(&mut user, &["SENTINEL masters"], "ERR unknown command").await;

    assert_eq!(stranger.ask("AUTH data").await, ok());
    let data =
        ["GET k", "FLUSHALL", "EVAL x 0", "MULTI", "MONITOR", "CONFIG GET *", "PUBSUB CHANNELS"];
    assert_refused(&mut stranger, &data, "ERR unknown command").await;
    let orders = [
        "CLIENT KILL TYPE normal",
        "CLIENT PAUSE 100000",
        "CLIENT TRACKING ON BCAST",
        "ACL LIST",
        "ACL SETUSER default nopass",
        "SHUTDOWN",
        "PUBLISH +switch-master x",
        "PUBLISH __sentinel__:hello x",
        "SENTINEL failover mymaster",
        "SENTINEL remove mymaster",
        "SENTINEL monitor a 127.0.0.1 1 1",
        "SENTINEL config set announce-port 1",
        "PSUBSCRIBE a b c d e f g h i j k l m n o p q",
    ];
    assert_refused(&mut stranger, &orders, "ERR").await;
    assert!(stranger.call(&["PING", &"x".repeat(100_000)]).await.text().contains("too large"));
    assert_refused(&mut stranger, &["CLIENT LIST", "CLIENT LIST USER default"], "NOPERM").await;
    let info = stranger.ask("INFO all").await;
    assert!(info.text().contains("redis_mode:sentinel") && !info.text().contains("keyspace"));
    assert_eq!(stranger.ask("COMMAND INFO get").await.items(), [Reply::Nil]);
    assert_eq!(stranger.ask("ROLE").await.items()[0], bulk("sentinel"));

    stranger.ask("PSUBSCRIBE *").await;
    assert_eq!(user.ask("PUBLISH news private").await, Reply::Integer(0));
    assert_eq!(stranger.ask("PING").await.items(), [bulk("pong"), bulk("")]);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_port_has_its_own_password() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "watch\n").unwrap();
    let nodes = Nodes::with_sentinels(1, |config| {
        config.auth.password = "data".to_owned().into();
        config.sentinel.password_file = file.path().into();
        config.listen.resp_sentinel = None;
    })
    .await;
    let (mut client, mut plain) = (nodes.sentinel(0).await, nodes.client(0).await);
    assert_refused(&mut plain, &["AUTH watch"], "WRONGPASS").await;
    for line in ["AUTH data", "ACL SETUSER app on >own", "ACL SETUSER guest on nopass"] {
        assert_eq!(plain.ask(line).await, ok());
    }
    assert_refused(&mut client, &["AUTH data", "HELLO 3 AUTH guest any"], "WRONGPASS").await;
    assert_refused(&mut client, &[ASK, "PING", "INFO", "HELLO 3", "PSUBSCRIBE *"], "NOAUTH").await;
    assert!(client.ask("HELLO 3 AUTH default watch").await.items().contains(&bulk("sentinel")));
    assert_eq!(client.ask(ASK).await.items()[1], bulk(&nodes.resp_port(0).to_string()));
    let mut app = nodes.sentinel(0).await;
    assert_eq!(app.ask("AUTH app own").await, ok());
    assert_eq!(plain.ask("ACL SETUSER app off").await, ok());
    assert_eq!(app.rest().await, "");
    assert_eq!(client.ask("PING").await.text(), "PONG");
    nodes.stop().await;
}

/// Sends `INFO`, then increments `n` during `change` and until the connection ends. Returns the number of replies.
async fn count_until_closed(address: SocketAddr, change: impl Future<Output = ()>) -> i64 {
    let (input, mut output) = TcpStream::connect(address).await.unwrap().into_split();
    let mut lines = BufReader::new(input).lines();
    output.write_all(b"INFO replication\r\nPING\r\n").await.unwrap();
    while lines.next_line().await.unwrap().unwrap() != "+PONG" {}
    let count = async {
        let mut replies = 0_i64;
        while output.write_all(b"INCR n\r\n").await.is_ok()
            && matches!(lines.next_line().await, Ok(Some(_)))
        {
            replies += 1;
        }
        replies
    };
    let (replies, ()) = tokio::join!(tokio::time::timeout(PATIENCE, count), change);
    replies.unwrap()
}

/// Asks for the name `late` after a stranger has asked for more names than a node keeps.
async fn late_subscriber(nodes: &Nodes, at: usize) -> Client {
    let (mut stranger, mut subscriber) = (nodes.sentinel(at).await, nodes.sentinel(at).await);
    for number in 0..100 {
        stranger.ask(&format!("SENTINEL master stranger{number}")).await;
    }
    subscriber.ask("SENTINEL master late").await;
    subscriber.ask("SUBSCRIBE +switch-master").await;
    subscriber
}

/// Orders the nodes as they succeed a master: the preferred leader of the only shard, then by id.
fn order_by_succession(nodes: &mut Nodes) {
    let table = nodes.served[0].node().service().table();
    let leader = table.shards.values().next().unwrap().replicas[0].node.0 as usize - 1;
    nodes.served[..=leader].rotate_right(1);
    nodes.listen[..=leader].rotate_right(1);
    nodes.resp[..=leader].rotate_right(1);
}

/// Waits until all Sentinels name the only node with the role of a master, and two replicas. Returns its position.
async fn settled_master(nodes: &Nodes) -> usize {
    until("all name one master", PATIENCE, async || {
        let (mut masters, mut infos) = (Vec::new(), Vec::new());
        for at in 0..3 {
            infos.push(nodes.sentinel(at).await.ask("INFO").await);
            if data_client(nodes, at).await.ask("ROLE").await.items()[0] == bulk("master") {
                masters.push(at);
            }
        }
        let [master] = masters[..] else { return None };
        let address = nodes.listen[master].resp_sentinel.unwrap();
        let line = format!("status=ok,address={address},slaves=2,sentinels=3");
        infos.iter().all(|info| info.text().contains(&line)).then_some(master)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_and_events_follow_the_master_until_the_quorum_is_lost() {
    let mut nodes = Nodes::with_sentinels(3, |config| config.cluster.shards = 1).await;
    order_by_succession(&mut nodes);
    let first = settled_master(&nodes).await;
    nodes.sentinel(first).await.ask(ASK).await;
    let (mut writer, mut listeners) = (data_client(&nodes, first).await, Vec::new());
    assert_eq!(writer.ask("ROLE").await.items()[2].items().len(), 2);
    for at in (0..3).filter(|at| *at != first) {
        let mut reader = data_client(&nodes, at).await;
        until("it is a replica", PATIENCE, async || {
            (data_client(&nodes, at).await.ask("ROLE").await.items()[0] == bulk("slave"))
                .then_some(())
        })
        .await;
        assert!(reader.ask("INFO replication").await.text().contains("role:slave"));
        assert!(reader.ask("HELLO").await.items().contains(&bulk("replica")));
        assert_eq!(nodes.client(at).await.ask("ROLE").await.items()[0], bulk("master"));
        assert_eq!(reader.ask("READONLY").await, ok());
        for value in (0..20).map(|number| number.to_string()) {
            assert_eq!(writer.call(&["SET", "k", &value]).await, ok());
            assert_eq!(reader.ask("GET k").await, bulk(&value));
        }
        listeners.push((late_subscriber(&nodes, at).await, reader));
    }

    nodes.listen.remove(first);
    let mut writer = data_client(&nodes, 0).await;
    let successor = nodes.listen[0].resp_sentinel.unwrap();
    let stop = Box::pin(async {
        nodes.served.remove(first).stop_with_all().await.unwrap();
    });
    let replies = count_until_closed(successor, stop).await;
    let end = format!(" {}", successor.port());
    let is_switch = |text: &str| text.starts_with("orders ") && text.ends_with(&end);
    for (listener, _) in &mut listeners {
        while !is_switch(listener.reply().await.items()[2].text()) {}
    }
    while !listeners[1].0.reply().await.items()[2].text().starts_with("late ") {}
    assert_eq!(listeners[0].1.rest().await, "", "a promotion closes the replica's clients");
    let mut plain = Client::connect(&nodes.listen[0].resp.to_string()).await;
    assert_eq!(plain.ask("READONLY").await.text(), "OK");
    assert_eq!(writer.ask("ROLE").await.items()[0], bulk("master"), "one without INFO stays");
    let applied = until("the shard has a leader", PATIENCE, async || {
        let reply = data_client(&nodes, 0).await.ask("INCRBY n 0").await;
        if let Reply::Integer(applied) = reply { Some(applied) } else { None }
    })
    .await;
    assert!(applied <= replies, "{applied} increments, but {replies} replies");

    let mut leaving = data_client(&nodes, 1).await;
    assert_eq!(leaving.ask("PING").await.text(), "PONG");
    let write_late = async {
        listeners[1].0.rest().await;
        leaving.send(&command(&["INCR", "n"])).await;
        leaving.rest().await
    };
    let (stopped, reply) =
        tokio::join!(Box::pin(nodes.served.remove(1).stop_with_all()), write_late);
    stopped.unwrap();
    assert_eq!(reply, "", "a stopping node closes the connection instead of refusing");
    assert_eq!(writer.rest().await, "");
    listeners[0].0.rest().await;
    let mut late = nodes.sentinel(0).await;
    assert_refused(&mut late, &["SENTINEL ckquorum orders"], "NOQUORUM").await;
    late.send(&command(&["HELLO", "3"])).await;
    assert_eq!(late.rest().await, "");
    assert_eq!(plain.ask("PING").await.text(), "PONG");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_sees_other_sentinel_clients_only_while_the_cluster_has_no_password() {
    let nodes = Nodes::with_sentinels(1, |_| {}).await;
    let mut stranger = nodes.sentinel(0).await;
    let mut user = data_client(&nodes, 0).await;
    assert_eq!(stranger.ask("CLIENT LIST").await.text().lines().count(), 1);
    assert_refused(&mut stranger, &["CLIENT LIST USER default"], "ERR").await;
    assert_eq!(user.ask("ACL SETUSER default >data").await, ok());
    assert_eq!(stranger.ask(ASK).await.items()[0], bulk("127.0.0.1"));
    assert_eq!(stranger.ask("AUTH any").await, ok());
    assert_refused(&mut stranger, &["CLIENT LIST"], "NOPERM").await;
    nodes.stop().await;
}
