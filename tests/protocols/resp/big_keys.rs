//! `redis-cli --bigkeys` and `--memkeys`: they walk all shards with `SCAN`, `TYPE`, and a length or `MEMORY USAGE`.

use std::process::Command;

use crate::resp::client::Reply;
use crate::resp::nodes::Nodes;

/// The type, the unit of its length, and a command that adds one unit. `#` stands for a number.
const TYPES: [(&str, &str, &str); 6] = [
    ("string", "bytes", "APPEND key x"),
    ("hash", "fields", "HSET key f# v"),
    ("list", "items", "RPUSH key e#"),
    ("set", "members", "SADD key m#"),
    ("zset", "members", "ZADD key # m#"),
    ("stream", "entries", "XADD key * f v"),
];

/// The report with single spaces and without quotes, which differ between versions.
async fn report(address: &str, option: &str) -> String {
    let (host, port) = address.rsplit_once(':').unwrap();
    let mut command = Command::new("redis-cli");
    command.args(["-h", host, "-p", port, option]);
    let output = raftcache_base::runtime::task::spawn_blocking(move || command.output())
        .await
        .unwrap()
        .unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap().replace(['\'', '"'], "");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_cli_finds_the_biggest_key_of_each_type() {
    if let Err(error) = Command::new("redis-cli").arg("--version").output() {
        raftcache_test_support::skip::missing(format!("redis-cli: {error}"));
        return;
    }
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    for (name, _, add) in TYPES {
        for (size, length) in [("small", 1), ("big", 20)] {
            let add = add.replace("key", &format!("{size}:{name}"));
            for n in 0..length {
                client.ask(&add.replace('#', &n.to_string())).await;
            }
        }
    }
    let by_length = report(&nodes.resp[0], "--bigkeys").await;
    let by_memory = report(&nodes.resp[0], "--memkeys").await;
    for (name, unit, _) in TYPES {
        let usage = client.ask(&format!("MEMORY USAGE big:{name}")).await;
        let Reply::Integer(bytes) = usage else { panic!("{name}: {usage:?}") };
        for (report, line) in [
            (&by_length, format!("Biggest {name} found big:{name} has 20 {unit}")),
            (&by_length, format!("2 {name}s with 21 {unit}")),
            (&by_memory, format!("Biggest {name} found big:{name} has {bytes} bytes")),
        ] {
            assert!(report.contains(&line), "no {line:?} in {report}");
        }
    }
    drop(client);
    nodes.stop().await;
}
