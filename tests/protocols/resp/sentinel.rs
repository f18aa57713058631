//! The cluster as one Redis with Sentinels. `tests/libraries` has real clients, and kills.

use std::time::Duration;

use raftcache_client::{CallReply, Options};
use raftcache_front::testing::caller::Caller;
use raftcache_test_support::process::until;
use serde_json::json;

use crate::resp::client::{Client, Reply, bulk, error, ok};
use crate::resp::nodes::Nodes;

const ASK: &str = "SENTINEL get-master-addr-by-name any";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_cluster_port_presents_a_cluster() {
    let nodes = Nodes::with_cluster_ports(1, |_| {}).await;
    let mut plain = nodes.client(0).await;
    let mut cluster = Client::connect(&nodes.listen[0].resp_cluster.unwrap().to_string()).await;
    for (client, mode, flag, word) in
        [(&mut plain, "standalone", 0, "no"), (&mut cluster, "cluster", 1, "yes")]
    {
        let info = client.ask("INFO").await;
        assert!(info.text().contains(&format!("redis_mode:{mode}")), "{info:?}");
        assert!(info.text().contains(&format!("cluster_enabled:{flag}")), "{info:?}");
        assert!(client.ask("HELLO").await.items().contains(&bulk(mode)));
        assert_eq!(client.ask("CONFIG GET cluster-enabled").await.items()[1], bulk(word));
    }
    assert!(cluster.ask("CLUSTER NODES").await.text().contains("myself"));
    assert_eq!(
        plain.ask("CLUSTER NODES").await,
        error("ERR This instance has cluster support disabled")
    );
    assert_eq!(plain.ask("MGET a b").await.items(), [Reply::Nil, Reply::Nil]);
    nodes.stop().await;
}

/// Waits until all running nodes name the plain port of one of them. Returns its position.
async fn agreed_master(nodes: &Nodes) -> usize {
    until("all name one master", Duration::from_secs(60), async || {
        let mut named = Vec::new();
        for at in 0..nodes.resp.len() {
            let Reply::Many(_, parts) = nodes.client(at).await.ask(ASK).await else { return None };
            named.push(Vec::from_iter(parts.iter().map(Reply::text)).join(":"));
        }
        nodes.resp.iter().position(|address| named.iter().all(|one| one == address))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_are_moved_off_a_master_that_stops_or_loses_its_quorum() {
    let mut nodes = Nodes::with_cluster_ports(3, |_| {}).await;
    let mut listeners = Vec::new();
    for at in 0..3 {
        let mut client = nodes.client(at).await;
        until("it knows the others", Duration::from_secs(60), async || {
            (nodes.client(at).await.ask("SENTINEL sentinels any").await.items().len() == 2)
                .then_some(())
        })
        .await;
        // A client would read the fourth and fifth word of this name as the new master.
        client.call(&["SENTINEL", "master", "mymaster a 1 elsewhere 2"]).await;
        client.ask("SUBSCRIBE +switch-master").await;
        listeners.push(client);
    }
    let first = agreed_master(&nodes).await;
    let mut client = nodes.client(first).await;
    assert_eq!(client.ask("SET k v").await, ok());
    assert_eq!(client.ask("SENTINEL masters").await.items()[0].items()[1], bulk("mymaster"));
    assert_eq!(client.ask("SENTINEL master any").await.items()[1], bulk("any"));
    assert_eq!(client.ask("SENTINEL replicas any").await.items(), []);

    drop((client, listeners.remove(first), nodes.resp.remove(first)));
    nodes.served.remove(first).stop_with_all().await.unwrap();
    let second = agreed_master(&nodes).await;
    let address = nodes.resp[second].replace(':', " ");
    let is_switch = |text: &str| text.starts_with("any 127.0.0.1 ") && text.ends_with(&address);
    for listener in &mut listeners {
        loop {
            let event = listener.reply().await;
            let text = event.items()[2].text();
            assert_eq!(text.split(' ').count(), 5, "{text}");
            if is_switch(text) {
                break;
            }
        }
    }

    let (mut writer, mut reader) = (nodes.client(second).await, nodes.client(second).await);
    assert_eq!(writer.ask("ROLE").await.items()[0], bulk("master"));
    assert_eq!(reader.ask("READONLY").await, ok());
    nodes.served.remove(1 - second).stop_with_all().await.unwrap();
    assert_eq!(writer.rest().await, "");
    assert_eq!(reader.ask(ASK).await, Reply::Nil);
    assert_eq!(reader.ask("SENTINEL masters").await.items(), []);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_client_publishes_on_the_channels_of_sentinel() {
    const SCRIPT: &str = "return redis.call(unpack(ARGV))";
    const LIBRARY: &str = "#!lua name=relay\n\
        redis.register_function('relay', function(_, args) return redis.call(unpack(args)) end)";
    let nodes = Nodes::start(3, |_| {}).await;
    let mut listener = nodes.client(0).await;
    listener.ask("PSUBSCRIBE *").await;
    let mut client = nodes.client(1).await;
    assert_eq!(client.call(&["FUNCTION", "LOAD", LIBRARY]).await, bulk("relay"));
    let options = Options::new([nodes.listen[1].grpc.to_string()]);
    let grpc = raftcache_client::Client::connect(options).await.unwrap();
    let http = Caller::new(nodes.listen[2].http.to_string());
    for channel in ["+switch-master", "+sdown", "-odown", "+slave", "+sentinel", "switch-master"] {
        let refusal = format!("ERR channel: '{channel}' is reserved for the events of Sentinel");
        for name in ["PUBLISH", "SPUBLISH"] {
            let publish = [name, channel, "mymaster 127.0.0.1 1 127.0.0.1 2"];
            for prefix in [&[][..], &["EVAL", SCRIPT, "0"], &["FCALL", "relay", "0"]] {
                let words = [prefix, &publish].concat();
                assert!(client.call(&words).await.text().starts_with(&refusal), "{words:?}");
                client.ask("MULTI").await;
                client.call(&words).await;
                assert!(client.ask("EXEC").await.items()[0].text().starts_with(&refusal));
                let reply = grpc.call(&words).await.unwrap();
                assert!(matches!(reply, CallReply::Error(text) if text.starts_with(&refusal)));
                let reply = http.post("/call", &json!({ "args": words })).await.json();
                assert!(reply.to_string().contains(&refusal), "{reply}");
            }
        }
    }
    for channel in ["news", "+15550100", "+news"] {
        client.call(&["PUBLISH", channel, "hello"]).await;
        assert_eq!(listener.reply().await.items()[2..], [bulk(channel), bulk("hello")]);
    }
    nodes.stop().await;
}
