//! The log of a node while nothing is wrong: short, and each line says whose it is.

use std::collections::BTreeSet;
use std::fs::File;
use std::process::{Child, Command};
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::http_calls::http_get;
use raftcache_test_support::process::until;
use serde_json::Value;

use crate::blocked::{call, connect};
use crate::{half_a_turn, turn};

/// Lines of a healthy start, at most.
const START_MAX: usize = 19;
/// A node that has to wait for longer says so, as on a machine that is busy with something else.
const SOON: Duration = Duration::from_secs(3);

fn lines(log: &str) -> Vec<Value> {
    log.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
}

fn above_info(lines: &[Value]) -> Vec<&Value> {
    lines.iter().filter(|line| line["level"] != "INFO").collect()
}

/// Shards whose leader the log names, from lines as `node 1 leads the controller, shards 0-3, 7; node 2 ...`.
fn led(lines: &[Value]) -> BTreeSet<u16> {
    let leaders = lines.iter().filter_map(|line| line["leaders"].as_str());
    let groups =
        leaders.flat_map(|text| text.split("; ")).filter_map(|one| one.split_once(" leads "));
    let words = groups.flat_map(|(_, groups)| groups.split([' ', ',']));
    let ranges = words.filter_map(|word| {
        let (first, last) = word.split_once('-').unwrap_or((word, word));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
    });
    ranges.flatten().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_healthy_start_is_a_few_lines_and_a_clean_stop_has_no_error() {
    let _turn = turn().await;
    let (shape, began) = (Shape::new("wal"), now());
    let mut cluster = ProcessCluster::start(shape).await;
    let soon = now() - began < SOON;
    for at in 0..shape.nodes {
        let log = until("the log says who leads each shard", FORMS, async || {
            let log = lines(&cluster.process(at).err());
            (led(&log).len() == usize::from(shape.shard_count())).then_some(log)
        })
        .await;
        println!("node {}: {} lines until all shards have a leader", at + 1, log.len());
        assert!(log.len() <= START_MAX, "{log:#?}");
        assert!(log.iter().all(|line| line["node"] == at + 1), "{log:#?}");
        assert!(!soon || above_info(&log).is_empty(), "{log:#?}");
    }
    for at in 0..shape.nodes {
        let leaders = |cluster: &mut ProcessCluster, at| {
            let log = lines(&cluster.process(at).err());
            log.iter().filter(|line| line["leaders"].is_string()).count()
        };
        let before = if at == 0 { leaders(&mut cluster, 2) } else { 0 };
        let path = cluster.process(at).err_path();
        cluster.stop(at).await;
        let log = lines(&std::fs::read_to_string(path).unwrap());
        println!("node {}: {} lines at its end", at + 1, log.len());
        assert!(log.iter().all(|line| line["level"] != "ERROR"), "{log:#?}");
        if at == 0 {
            until("another node says who leads now", FORMS, async || {
                (leaders(&mut cluster, 2) > before).then_some(())
            })
            .await;
        }
    }
}

/// The coordinator writes the line, which is another node for two of the clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_in_a_transaction_or_script_is_logged_with_its_client() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("memory")).await;
    call::<()>(&mut connect(&cluster, 0), "ACL SETUSER ops on >secret ~* &* +@all");
    let mut expected = BTreeSet::new();
    for at in 0..3 {
        for (user, commands) in [
            ("default", &["MULTI", "SET k v", "FLUSHDB", "EXEC"][..]),
            ("ops", &["EVAL \"return redis.call('flushall')\" 0"][..]),
        ] {
            let client = &mut connect(&cluster, at);
            if user == "ops" {
                let log_in = async || redis::cmd("AUTH").arg(&["ops", "secret"]).exec(client).ok();
                until("the node knows the user", FORMS, log_in).await;
            }
            commands.iter().for_each(|line| call(client, line));
            let info: String = call(client, "CLIENT INFO");
            let address = info.split(' ').find_map(|field| field.strip_prefix("addr=")).unwrap();
            expected.insert(format!("{user:?} {address:?}"));
        }
    }
    let log = lines(&String::from_iter((0..3).map(|at| cluster.process(at).err())));
    let is_flush = |line: &&Value| line["order"].as_str().is_some_and(|it| it.starts_with("flush"));
    let senders = log.iter().filter(is_flush).map(|it| format!("{} {}", it["user"], it["from"]));
    assert_eq!(BTreeSet::from_iter(senders), expected);
}

pub struct Killed(pub Child);

impl Drop for Killed {
    fn drop(&mut self) {
        // An error means that it has ended by itself.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// What a node says is often written to the disk that is full.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_node_whose_log_cannot_be_written_goes_on() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::prepare(Shape { nodes: 1, ..Shape::new("wal") });
    let full = || File::options().write(true).open("/dev/full").unwrap();
    let mut command = Command::new(raftcache_test_support::binary());
    command.args(["serve", "--config"]).arg(cluster.config(0)).env_clear();
    let mut node = Killed(command.stdout(full()).stderr(full()).spawn().unwrap());
    until("the node is ready", FORMS, async || {
        assert_eq!(node.0.try_wait().unwrap(), None, "it has ended");
        let answer = http_get(&cluster.members[0].http, "/ready", SOON).await;
        answer.ok().filter(|(code, _)| *code == 200)
    })
    .await;
}
