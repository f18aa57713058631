//! What monitoring tools send, to real nodes and to Valkey: `INFO`, `LASTSAVE`, `CONFIG`, `CLIENT LIST`, `SLOWLOG` and
//! `MONITOR`.

use std::net::SocketAddr;

use raftcache_node::config::Durability;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use super::both::OWN;
use super::client::{Client, words};
use super::info::value;
use super::redis::{Oracle, Redis};
use super::reply::Reply;
use crate::resp::nodes::Nodes;

/// Keys in database 0.
const KEYS: u64 = 60;

/// Sends the commands between the semicolons as one pipeline.
async fn run(client: &mut Client, script: &str) -> Vec<Reply> {
    let commands = Vec::from_iter(script.split(';').map(words));
    client.ask_all(&commands, commands.len()).await
}

async fn info(client: &mut Client) -> String {
    client.ask(&words("INFO")).await.text()
}

fn number(info: &str, name: &str) -> u64 {
    value(info, name).unwrap_or_else(|| panic!("{name} is not in {info}")).parse().unwrap()
}

async fn fill(port: u16) -> Client {
    let mut client = Client::fresh(port, "2").await;
    let each = String::from_iter((0..KEYS).map(|n| format!("SET k{n} v;GET k{n};GET no{n};")));
    let others = "SELECT 3;SET a 1 EX 9000;SET b 1 EX 11000;RPUSH c 1;SELECT 15;SET a 1;SELECT 0";
    run(&mut client, &format!("GET k;CONFIG RESETSTAT;{each}{others}")).await;
    client
}

/// The key statistics, without the average TTL, which Valkey only estimates.
fn key_lines(info: &str) -> Vec<&str> {
    let lines = info.lines().filter(|line| line.starts_with("db") || line.starts_with("keyspace_"));
    lines.filter_map(|line| line.split(",avg_ttl").next()).collect()
}

/// On a busy machine, a peer can answer too late for one `INFO`.
async fn info_with(client: &mut Client, line: &str) -> String {
    until(line, FORMS, async || Some(info(client).await).filter(|info| info.contains(line))).await
}

async fn configured(port: u16) -> Vec<Reply> {
    let script = "CONFIG SET save ;CONFIG SET appendonly NO Timeout 0;CONFIG SET stop-writes-on-bgsave-error no;\
        CONFIG SET tcp-keepalive 300 lua-time-limit 5000;CONFIG GET TimeOut;\
        CONFIG SET notify-keyspace-events xE maxmemory-policy NoEviction save  slowlog-max-len 7;\
        CONFIG SET notify-keyspace-events Ex;CONFIG SET slowlog-max-len 9 timeout x;CONFIG SET databases 17;\
        CONFIG SET appendonly x;CONFIG SET timeout 0 save;CONFIG SET timeout 0 TIMEOUT 0;\
        CONFIG SET timeout x nosuch 1;CONFIG SET proto-max-bulk-len x;CONFIG GET notify-keyspace-events;\
        CONFIG GET maxmemory-policy;CONFIG GET slowlog-max-len;LASTSAVE x";
    run(&mut Client::fresh(port, "2").await, script).await
}

async fn set_every_setting_to_its_value(client: &mut Client) {
    let before = client.ask(&words("CONFIG GET *")).await;
    let mut command = words("CONFIG SET");
    for pair in before.array().unwrap().chunks(2) {
        let (name, text) = (pair[0].text(), pair[1].text());
        let text = match &*name {
            // Only the program has a log filter.
            "loglevel" => continue,
            "maxmemory" | "proto-max-bulk-len" => format!("{text}B"),
            _ => text,
        };
        command.extend([name.to_uppercase().into_bytes(), text.into_bytes()]);
    }
    assert_eq!(client.ask(&command).await.error(), None);
    assert_eq!(client.ask(&words("CONFIG GET *")).await, before);
}

/// The fields of `CLIENT LIST`, the shape of a slow log entry, and the lines of `MONITOR`.
async fn observed(port: u16) -> Vec<String> {
    let mut observer = Client::fresh(port, "2").await;
    let mut client = Client::connect(port).await.unwrap();
    let script = "CLIENT SETNAME app;CLIENT CAPA redirect;SET a 1;WATCH a b;MULTI;GET a";
    run(&mut client, script).await;
    // A connection counts a reply after it has written it.
    let line = until("the replies are counted", FORMS, async || {
        let line = observer.ask(&words("CLIENT LIST NAME app")).await.text();
        line.contains(" tot-net-out=34 ").then_some(line)
    })
    .await;
    let mut seen = Vec::from_iter(line.split(' ').map(|field| match field.split_once('=') {
        Some((name, _)) if OWN.contains(&name) => name.to_owned(),
        _ => field.to_owned(),
    }));

    let script = "DISCARD;CONFIG SET slowlog-log-slower-than 0;GET a;SLOWLOG GET 1";
    let log = run(&mut client, script).await.pop().unwrap();
    let [
        Reply::Integer(_),
        Reply::Integer(1_700_000_000..),
        Reply::Integer(_),
        args,
        address,
        name,
    ] = log.array().unwrap()[0].array().unwrap()
    else {
        panic!("{log:?}")
    };
    assert!(line.contains(&format!(" addr={} ", address.text())), "{line}");
    seen.push(format!("{:?} {name:?}", &args.array().unwrap()[..2]));

    observer.ask(&words("MONITOR")).await;
    let long = "v".repeat(100_000);
    let script = format!(
        "SELECT 2;SELECT 99;HELLO 2 SETNAME n;SET a {long};HELLO 2 AUTH default x SETNAME n"
    );
    for _ in run(&mut client, &script).await {
        let Reply::Simple(line) = observer.read().await else { panic!("no status") };
        let line =
            String::from_utf8(line).unwrap().replace(&address.text(), "").replace(&long, "long");
        seen.push(line.split_once(' ').unwrap().1.to_owned());
    }
    seen
}

async fn compare_on(count: u16, shards: u16, standalone: bool) {
    let Some(valkey) = Redis::start_as(Oracle::Valkey9).await else { return };
    let nodes = Nodes::with_cluster_ports(count, |config| {
        (config.cluster.shards, config.cluster.shard_size_max) = (shards, 64 << 20);
        config.resp.standalone = standalone;
    })
    .await;
    let leads_none = |at: &usize| {
        let replicas = nodes.served[*at].node().service().status().replicas;
        replicas.iter().all(|it| it.role != "leader" || it.group.shard().is_none())
    };
    let port = nodes.resp_port((0..nodes.served.len()).find(leads_none).unwrap_or(0));
    let (mut client, theirs) = (fill(port).await, info(&mut fill(valkey.port).await).await);
    let ours = until(&format!("{:?}", key_lines(&theirs)), FORMS, async || {
        Some(info(&mut client).await).filter(|ours| key_lines(ours) == key_lines(&theirs))
    })
    .await;
    let ttl_ms = value(&ours, "db3").unwrap().rsplit('=').next().unwrap().parse::<u64>().unwrap();
    assert!((9_500_000..10_500_000).contains(&ttl_ms), "{ours}");
    until("the cluster ports have each key once", FORMS, async || {
        let mut sum = 0;
        for listen in &nodes.listen {
            let mut client = Client::connect(listen.resp_cluster.unwrap().port()).await.unwrap();
            let info = info(&mut client).await;
            let keys = value(&info, "db0").and_then(|line| line.split(['=', ',']).nth(1));
            sum += keys.map_or(0, |keys| keys.parse::<u64>().unwrap());
        }
        (sum == KEYS).then_some(())
    })
    .await;
    for listen in &nodes.listen {
        let mut client = Client::connect(listen.resp.port()).await.unwrap();
        info_with(&mut client, &format!("db0:keys={KEYS},")).await;
    }
    set_every_setting_to_its_value(&mut client).await;
    assert_eq!(configured(port).await, configured(valkey.port).await);
    assert_eq!(observed(port).await, observed(valkey.port).await);
    drop(client);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_of_one_shard_answers_as_valkey() {
    compare_on(3, 1, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_five_nodes_with_six_shards_answers_as_valkey() {
    compare_on(5, 6, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn info_counts_all_keys_with_a_hung_node_and_a_dead_one() {
    let mut cluster = ProcessCluster::start(Shape { shards: 6, ..Shape::new("memory") }).await;
    let mut client = fill(cluster.members[0].resp.parse::<SocketAddr>().unwrap().port()).await;
    cluster.converged().await;
    cluster.process(1).signal("STOP");
    cluster.kill(2);
    let info = info(&mut client).await;
    let expected = ["db0:keys=60,expires=0", "db3:keys=3,expires=2", "db15:keys=1,expires=0"];
    assert!(key_lines(&info).ends_with(&expected), "{info}");
    assert_eq!(value(&info, "config_file"), cluster.config(0).to_str());
    cluster.kill(1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saves_peaks_and_traffic_follow_the_writes() {
    let nodes = Nodes::start(1, |config| {
        (config.cluster.shards, config.durability) = (1, Durability::Wal);
        config.raft.snapshot_log_size = 1 << 20;
    })
    .await;
    let mut client = Client::fresh(nodes.resp_port(0), "2").await;
    let began_s = number(&info(&mut client).await, "server_time_usec") / 1_000_000;
    let (script, mut bytes) = (format!("SET k {};GET k", "v".repeat(100_000)), 0);
    until("a snapshot is saved and a rate is sampled", FORMS, async || {
        run(&mut Client::connect(nodes.resp_port(0)).await.unwrap(), &script).await;
        bytes += 100_000;
        let has_saved =
            client.ask(&words("LASTSAVE")).await.integer() > Some(began_s.cast_signed());
        let info = info(&mut client).await;
        (has_saved && value(&info, "instantaneous_input_kbps") != Some("0.00")).then_some(())
    })
    .await;
    client.ask(&words("DEL k")).await;
    let info = info(&mut client).await;
    let figure = |name: &str| number(&info, name);
    assert!(figure("rdb_saves") > 0 && figure("rdb_last_save_time") > began_s, "{info}");
    assert!(figure("used_memory") == 0 && figure("used_memory_peak") >= 100_000, "{info}");
    for name in ["total_net_input_bytes", "total_net_output_bytes"] {
        assert!((bytes - 100_000..bytes * 5 / 4).contains(&figure(name)), "{bytes}: {info}");
    }
    drop(client);
    nodes.stop().await;
}
