//! Scripts, transactions and plain commands in one pipeline get the replies that they would get alone.

use std::time::Duration;

use raftcache_core::types::slot::slot_of;
use raftcache_raft::metrics::RaftMetrics;
use raftcache_test_support::harness::FORMS;
use raftcache_test_support::process::until;

use crate::resp::client::{Client, Reply, bulk, command, ok};
use crate::resp::nodes::Nodes;

/// Lua that increments each declared key, and leaves the last sum in `n`.
const COUNT: &str = "local n for _, key in ipairs(KEYS) do n = redis.call('INCR', key) end";
/// Lua that runs for 100 ms, which is longer than a sequence may take.
const SLOW: &str = "local began = os.clock() while os.clock() - began < 0.1 do end";
const WRITES_MAX: usize = 100;
/// The position of the node whose scripts may run for one second. The other nodes allow a minute.
const STRICT_NODE: usize = 2;

fn render(reply: &Reply) -> String {
    match reply {
        Reply::Integer(number) => number.to_string(),
        Reply::Nil => "nil".to_owned(),
        Reply::Error(text) => format!("-{text}"),
        Reply::Many(_, items) => {
            format!("[{}]", Vec::from_iter(items.iter().map(render)).join(" "))
        }
        other => other.text().to_owned(),
    }
}

/// Splits a line at spaces, except between backticks.
fn encode(line: &str) -> Vec<u8> {
    let parts = line.split('`').enumerate();
    let words = parts.flat_map(|(at, part)| match at % 2 {
        0 => Vec::from_iter(part.split_whitespace()),
        _ => vec![part],
    });
    command(&Vec::from_iter(words))
}

/// Sends steps of the form `command => reply;` in one write. The reply `-text` is any error that contains the text.
async fn check(client: &mut Client, steps: &str) {
    let steps = steps.split_terminator(';').map(|step| step.split_once(" => ").unwrap());
    let steps = Vec::from_iter(steps);
    client.send(&Vec::from_iter(steps.iter().flat_map(|(line, _)| encode(line)))).await;
    for (at, (line, expected)) in steps.iter().enumerate() {
        let found = render(&client.reply().await);
        let is_expected = match expected.strip_prefix('-') {
            Some(text) => found.starts_with('-') && found.contains(text),
            None => found == *expected,
        };
        assert!(is_expected, "step {at}, {line}: {found:.300} is not {expected}, in {steps:?}");
    }
}

/// Items of each kind, which add 3 to the counters `a`, `b` and `c`.
fn counting_from(start: usize) -> String {
    let [first, second, third] = [1, 2, 3].map(|added| start + added);
    format!(
        "EVAL `{COUNT} return n` 3 a b c => {first}; INCR a => {second};
         MULTI => OK; INCR b => QUEUED; INCR c => QUEUED; EXEC => [{second} {second}];
         EVAL `{COUNT} return n` 3 c b a => {third};"
    )
}

/// Checks steps in the middle of a pipeline. They find the counters at 3, and must leave them so.
async fn check_between(client: &mut Client, steps: &str) {
    assert_eq!(client.ask("MSET a 0 b 0 c 0").await, ok());
    check(client, &format!("{}{steps}{}", counting_from(0), counting_from(3))).await;
    check(client, "MGET a b c => [6 6 6];").await;
}

async fn errors_stay_with_their_item(client: &mut Client) {
    let unknown = "0".repeat(40);
    let greedy = format!("EVAL `{COUNT} return string.rep('x', 1e9)` 3 a b c");
    for steps in [
        format!("EVALSHA {unknown} 1 a => -NOSCRIPT;"),
        "EVAL `return (` 1 a => -Error compiling;".to_owned(),
        format!("DEL kept => 0; EVAL `{COUNT} error('mine')` 1 kept => -mine; GETDEL kept => 1;"),
        format!("EVAL_RO `{COUNT}` 1 a => -Write commands;"),
        "LPUSH a x => -WRONGTYPE; GET => -wrong number;".to_owned(),
        "MULTI => OK; INCR a => QUEUED; GET => -wrong number; EXEC => -EXECABORT;".to_owned(),
        format!("{greedy} => -had no effect;"),
        format!("MULTI => OK; INCR a => QUEUED; {greedy} => QUEUED; EXEC => -had no effect;"),
        format!("EVAL `{SLOW} return redis.call('GET', 'b')` 1 a => 3;"),
    ] {
        check_between(client, &steps).await;
    }
}

async fn each_item_has_its_own_limit_of_writes(client: &mut Client) {
    let write = "for i = 1, tonumber(ARGV[1]) do redis.call('SET', '{a}' .. i, i) end";
    let within = format!("EVAL `{write}` 1 a {} => nil;", WRITES_MAX - 1).repeat(3);
    let beyond = format!("EVAL `{COUNT} {write}` 1 a {} => -had no effect;", WRITES_MAX + 1);
    let plain = String::from_iter((0..=WRITES_MAX).map(|n| format!("SET {{a}}{n} v => OK;")));
    check_between(client, &format!("{within}{beyond}{within}{plain}")).await;
}

async fn each_script_has_its_own_time(client: &mut Client) {
    let slow = format!("EVAL `{SLOW}` 1 a => nil;").repeat(11);
    let endless = format!("EVAL `{COUNT} while true do end` 1 a => -script_time_max;");
    check_between(client, &format!("{slow}{endless}")).await;
}

async fn a_kill_stops_one_script(client: &mut Client, admin: &mut Client) {
    let endless = format!("EVAL `{COUNT} while true do end` 1 a => -killed by user;");
    let kill = until("the script is busy", FORMS, async || {
        (admin.ask("SCRIPT KILL").await == ok()).then_some(())
    });
    tokio::join!(check_between(client, &endless), kill);
}

async fn changes_of_the_connection_keep_their_place(client: &mut Client) {
    let in_other = format!("EVAL `{COUNT} return n` 1 a => 1; GETDEL a => 1; SELECT 0 => OK;");
    for steps in [
        format!("SELECT 1 => OK; {in_other}"),
        format!("MULTI => OK; SELECT 1 => QUEUED; EXEC => [OK]; {in_other}"),
        "EVAL `redis.call('SELECT', 1) return redis.call('GET', 'a')` 1 a => nil;".to_owned(),
        format!(
            "WATCH w => OK; EVAL `{COUNT}` 1 w => nil;
                 MULTI => OK; INCR a => QUEUED; EXEC => nil;"
        ),
    ] {
        check_between(client, &steps).await;
    }
}

async fn messages_arrive_in_order(client: &mut Client, mut subscriber: Client, channel: &str) {
    check(&mut subscriber, &format!("SUBSCRIBE {channel} => [subscribe {channel} 1];")).await;
    let publish = format!("redis.call('PUBLISH', '{channel}', ARGV[1])");
    let steps = format!(
        "EVAL `{publish}` 1 a 1 => nil;
         MULTI => OK; GET b => QUEUED; PUBLISH {channel} 2 => QUEUED; EXEC => [3 1];
         EVAL `{publish} error('mine')` 1 c 3 => -mine;
         PUBLISH {channel} 4 => 1;
         EVAL `{publish}` 1 b 5 => nil;
         EVAL `{publish} return string.rep('x', 1e9)` 1 a stopped => -had no effect;
         MULTI => OK; EVAL `{publish}` 1 a 6 => QUEUED; EXEC => [nil];"
    );
    check_between(client, &steps.repeat(2)).await;
    for number in (1..=6).chain(1..=6) {
        assert_eq!(render(&subscriber.reply().await), format!("[message {channel} {number}]"));
    }
}

async fn the_reads_of_each_item_are_tracked(mut client: Client, writer: &mut Client, stem: &str) {
    assert!(!client.ask("HELLO 3").await.items().is_empty());
    let steps = format!(
        "CLIENT TRACKING ON => OK; GET {stem}1 => nil;
         EVAL `return redis.call('GET', ARGV[1])` 1 {stem}2 {stem}3 => nil;
         MULTI => OK; GET {stem}4 => QUEUED; EXEC => [nil];
         EVAL `return redis.call('GET', KEYS[1])` 1 {stem}5 => nil; GET {stem}6 => nil;"
    );
    check(&mut client, &steps).await;
    for number in 1..=6 {
        assert_eq!(writer.ask(&format!("SET {stem}{number} v")).await, ok());
        assert_eq!(render(&client.reply().await), format!("[invalidate [{stem}{number}]]"));
    }
}

/// Together the replies exceed `resp.output_size_max`.
async fn large_replies_arrive_whole(client: &mut Client) {
    const REPEATS: usize = 8;
    let value = "v".repeat(800_000);
    assert_eq!(client.call(&["MSET", "large", &value, "a", "0"]).await, ok());
    let script = format!("EVAL `{COUNT} return {{n, redis.call('GET', 'large')}}` 1 a");
    let lines = [script.as_str(), "GET large", "MULTI", "INCR a", "GET large", "EXEC"];
    client.send(&lines.map(encode).concat().repeat(REPEATS)).await;
    for count in (1_i64..).step_by(2).take(REPEATS) {
        assert!(client.reply().await.items() == [Reply::Integer(count), bulk(&value)]);
        assert!(client.reply().await == bulk(&value));
        for expected in ["OK", "QUEUED", "QUEUED"] {
            assert_eq!(client.reply().await.text(), expected);
        }
        assert!(client.reply().await.items() == [Reply::Integer(count + 1), bulk(&value)]);
    }
}

async fn a_cluster_client_stays_in_its_shard(nodes: &Nodes) {
    let leader = nodes.leader_at(slot_of(b"a")).await;
    let table = nodes.served[leader].node().service().table();
    let owner = |key: &str| table.owner(slot_of(key.as_bytes()));
    let foreign = (0..100).map(|n| format!("key{n}")).find(|key| owner(key) != owner("a"));
    let leaves = foreign.map_or_else(String::new, |key| {
        format!("EVAL `{COUNT} redis.call('GET', '{key}')` 1 a => -CROSSSLOT;")
    });
    let count = format!("EVAL `{COUNT} return n` 1 a");
    let steps = format!(
        "CLIENT REDIRECT MOVED => OK; SET a 0 => OK; {count} => 1; {leaves} {count} => 2;
         EVAL `{COUNT}` 2 a b => -CROSSSLOT; MULTI => OK; INCR a => QUEUED; EXEC => [3];"
    );
    check(&mut nodes.client(leader).await, &steps).await;
    let steps = format!(
        "{count} => 4; CLIENT REDIRECT MOVED => OK; {count} => -MOVED; INCR a => -MOVED;
         CLIENT REDIRECT FORWARD => OK; {count} => 5;"
    );
    check(&mut nodes.client((leader + 1) % 3).await, &steps).await;
}

async fn each_item_has_the_rights_of_its_user(client: &mut Client) {
    assert_eq!(client.ask("ACL SETUSER app on >secret ~a ~b ~c +@all").await, ok());
    let read = "EVAL `return redis.call('GET', 'hidden')` 1 a";
    let steps = format!(
        "{read} => nil; AUTH app secret => OK; GET a => 3; {read} => -ACL failure;
         EVAL `{COUNT}` 2 a hidden => -NOPERM; GET hidden => -NOPERM;
         MULTI => OK; INCR a => QUEUED; GET hidden => -NOPERM; EXEC => -EXECABORT;"
    );
    check_between(client, &steps).await;
}

async fn items_are_independent(shards: u16) {
    let nodes = Nodes::start(3, |config| {
        (config.cluster.shards, config.cluster.shard_size_max) = (shards, 64 << 20);
        config.cluster.spread_by_load = false;
        let seconds = if config.node.id as usize == STRICT_NODE + 1 { 1 } else { 60 };
        config.limits.script_time_max = Duration::from_secs(seconds);
        config.limits.script_writes_max = WRITES_MAX;
    })
    .await;
    // At least one of these two nodes forwards.
    for at in 0..STRICT_NODE {
        let mut client = nodes.client(at).await;
        let name = format!("node{at}:");
        errors_stay_with_their_item(&mut client).await;
        each_item_has_its_own_limit_of_writes(&mut client).await;
        a_kill_stops_one_script(&mut client, &mut nodes.client(STRICT_NODE).await).await;
        changes_of_the_connection_keep_their_place(&mut client).await;
        messages_arrive_in_order(&mut client, nodes.client(at).await, &name).await;
        the_reads_of_each_item_are_tracked(nodes.client(at).await, &mut client, &name).await;
        large_replies_arrive_whole(&mut client).await;
    }
    each_script_has_its_own_time(&mut nodes.client(STRICT_NODE).await).await;
    a_cluster_client_stays_in_its_shard(&nodes).await;
    each_item_has_the_rights_of_its_user(&mut nodes.client(0).await).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn items_are_independent_on_one_shard() {
    items_are_independent(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn items_are_independent_on_six_shards() {
    items_are_independent(6).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_shard_refuses_only_the_item_that_needs_room() {
    for shards in [1, 6] {
        let nodes = Nodes::start(1, |config| {
            (config.cluster.shards, config.cluster.entries_max) = (shards, 24);
            config.cluster.eviction = Some("noeviction".parse().unwrap());
        })
        .await;
        let mut client = nodes.client(0).await;
        assert_eq!(client.ask("MSET a 0 b 0 c 0").await, ok());
        for n in 0..200 {
            let reply = client.ask(&format!("SET ballast{n} v")).await;
            assert!(reply == ok() || reply.text().starts_with("OOM"), "{reply:?}");
        }
        for steps in [
            "SET new v => -OOM; GET a => 3;".to_owned(),
            format!("EVAL `{COUNT}` 2 a new => -OOM;"),
            "MULTI => OK; INCR a => QUEUED; SET new v => QUEUED; EXEC => -OOM;".to_owned(),
        ] {
            check_between(&mut client, &steps).await;
        }
        drop(client);
        nodes.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_slow_log_names_the_command_of_a_sequence() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    check(&mut client, "CONFIG SET slowlog-log-slower-than 0 => OK;").await;
    let multi = "MULTI => OK; SET a 1 => QUEUED; EXEC => [OK];";
    for (item, name) in [("EVAL `return 1` 1 a => 1;", "eval"), (multi, "exec")] {
        check(&mut client, &item.repeat(3)).await;
        let log = client.ask("SLOWLOG GET 1").await;
        assert_eq!(log.items()[0].items()[3].items()[0].text().to_lowercase(), name);
    }
    check(&mut client, "EVAL `return 1` 0 => 1; HLEN h => 0;").await;
    let log = client.ask("SLOWLOG GET 1").await;
    let args = log.items()[0].items()[3].items();
    assert!(args.len() == 2 && args[1].text().contains("script=e0e1f9fabfc9d48"), "{args:?}");
    drop(client);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_first_large_reply_of_a_script_is_computed_twice() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    for _ in 0..3 {
        client.send(&encode("EVAL `return string.rep('x', 1200000)` 1 a").repeat(2)).await;
        for _ in 0..2 {
            assert_eq!(client.reply().await.text().len(), 1_200_000);
        }
    }
    let runs = &nodes.served[0].node().metrics().of::<RaftMetrics>().scripts;
    assert_eq!(
        ["replied", "refused"].map(|outcome| runs.with_label_values(&[outcome]).get()),
        [6, 1]
    );
    drop(client);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rate_limit_counts_each_item_once() {
    let nodes = Nodes::start(1, |config| {
        config.admission.address_rate = 1;
        config.admission.address_burst = 30;
    })
    .await;
    let mut client = nodes.client(0).await;
    // Each of these ends its prefix, so the later ones are sent again.
    check(&mut client, &format!("EVAL `{SLOW}` 1 a => nil;").repeat(12)).await;
    check(&mut client, &"EVAL `return 1` 1 a => 1;".repeat(60)).await;
    check(&mut client, "GET a => -the address's rate;").await;
    drop(client);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_stops_when_its_user_loses_rights() {
    const SCRIPTS: usize = 300;
    let nodes = Nodes::start(1, |_| {}).await;
    let (mut admin, mut client) = (nodes.client(0).await, nodes.client(0).await);
    assert_eq!(admin.ask("ACL SETUSER app on >secret ~* +@all").await, ok());
    assert_eq!(client.ask("AUTH app secret").await, ok());
    let sha = admin.call(&["SCRIPT", "LOAD", &format!("{SLOW} {COUNT} return n")]).await;
    client.send(&encode(&format!("EVALSHA {} 1 a", sha.text())).repeat(SCRIPTS)).await;
    assert_eq!(client.reply().await, Reply::Integer(1));
    assert_eq!(admin.ask("ACL SETUSER app resetkeys").await, ok());
    let counted: usize = admin.ask("GET a").await.text().parse().unwrap();
    let mut ran = 1;
    for _ in 1..SCRIPTS {
        ran += usize::from(matches!(client.reply().await, Reply::Integer(_)));
    }
    assert!(ran <= counted + 1, "{ran} scripts ran, {counted} of them before the change");
    drop((admin, client));
    nodes.stop().await;
}
