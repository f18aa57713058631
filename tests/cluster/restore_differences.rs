//! A restore over keys that the application has written since: the comparison, `--dry-run`, `--merge` and other names.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raftcache_base::runtime::task::spawn;
use raftcache_client::{CallReply, Client, Options};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::{Process, until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::backup::{connect, redis};
use crate::half_a_turn;
use crate::orders::{ask, raftcache};

/// Elements of a collection that needs several pages.
const LARGE: usize = 5_000;

/// Expects this exit code, and returns the result.
pub fn restore(cluster: &ProcessCluster, backup: &str, flags: &[&str], code: i32) -> Value {
    let list = cluster.dir.path().join("differences");
    let args = ["backup", "restore", backup, "--json", "--differences", list.to_str().unwrap()];
    let output = ask(cluster, 0, &[&args, flags].concat());
    assert_eq!(output.status.code(), Some(code), "{flags:?}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// The keys of the last restore's file that have this action, sorted.
fn listed(cluster: &ProcessCluster, action: &str) -> String {
    let list = fs::read_to_string(cluster.dir.path().join("differences")).unwrap();
    let lines = list.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let chosen = lines.filter(|line| line["action"] == action);
    let mut keys = Vec::from_iter(chosen.map(|line| line["key"].as_str().unwrap().to_owned()));
    keys.sort();
    keys.join(" ")
}

async fn backed_up(commands: &str) -> (ProcessCluster, String) {
    backed_up_from(3, commands).await
}

async fn backed_up_from(shards: u16, commands: &str) -> (ProcessCluster, String) {
    let cluster = ProcessCluster::start(Shape { nodes: 1, shards, ..Shape::new("memory") }).await;
    run(&cluster, commands).await;
    let backup = cluster.dir.path().join("backup").to_str().unwrap().to_owned();
    raftcache(&cluster, 0, &["backup", "create", &backup]);
    (cluster, backup)
}

/// The replies without the lengths of strings.
async fn run(cluster: &ProcessCluster, commands: &str) -> String {
    let replies = redis(cluster, commands).await;
    assert!(!replies.contains("-ERR"), "{replies}");
    let words = replies.trim_end_matches("+OK ").split_whitespace();
    Vec::from_iter(words.filter(|word| !word.starts_with('$'))).join(" ")
}

/// A command that calls `verb` with each number `i` up to `LARGE`.
fn many(verb: &str, key: &str, args: &str) -> String {
    format!("EVAL \"for i = 1, {LARGE} do redis.call('{verb}', '{key}', {args}) end\" 0\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_differ_are_named_and_equal_ones_are_no_problem() {
    let _turn = half_a_turn().await;
    let large = [
        many("rpush", "list", "string.rep('x', 20) .. i"),
        many("sadd", "set", "string.rep('x', 20) .. i"),
        many("zadd", "zset", "i / 3, string.rep('x', 20) .. i"),
        many("hset", "hash", "i, string.rep('x', 20)"),
        many("xadd", "stream", "i .. '-0', 'f', string.rep('x', 20)"),
    ];
    let small = "SETRANGE text 2000000 x\nJSON.SET json $ [1]\nBF.ADD bloom a\nSET same 1\nSET type 1\n\
                 SET renewed 1 EX 1000\nSET shortened 1 EX 1000\nSELECT 3\nSET invoice 90";
    let (cluster, backup) = backed_up(&(large.concat() + small)).await;
    assert_eq!(restore(&cluster, &backup, &[], 0)["present"], 13);
    assert_eq!(run(&cluster, "DBSIZE").await, ":12");

    let member = "x".repeat(20) + "7";
    let changes = format!(
        "LSET list -1 y\nSREM set {member}\nSADD set y\nZADD zset 9 {member}\nHSET hash 4999 y\n\
         XDEL stream 1-0\nXADD stream * f y\nSETRANGE text 1999999 y\nJSON.SET json $ [2]\nBF.ADD bloom b\n\
         DEL type\nRPUSH type a b\nEXPIRE renewed 2000\nEXPIRE shortened 500\nSELECT 3\nSET invoice 3"
    );
    run(&cluster, &changes).await;
    let result = restore(&cluster, &backup, &[], 1);
    assert_eq!((&result["different"], &result["present"]), (&json!(11), &json!(2)));
    let all = "bloom hash invoice json list set shortened stream text type zset";
    assert_eq!(listed(&cluster, "left"), all);

    let args = ["backup", "restore", &backup, "--match", "type", "--differences", "/dev/null"];
    let text = String::from_utf8(ask(&cluster, 0, &args).stdout).unwrap();
    let line = "database 0, key \"type\": string of 1 bytes in the backup, list of 2 elements in the cluster";
    assert!(text.contains("1 keys DIFFER") && text.contains(line), "{text}");

    restore(&cluster, &backup, &["--replace", "--dry-run"], 0);
    assert_eq!(listed(&cluster, "replaced"), all);
    assert_eq!(run(&cluster, "SELECT 3\nGET invoice").await, "+OK 3");
    restore(&cluster, &backup, &["--replace"], 0);
    run(&cluster, "HEXPIRE hash 1000 FIELDS 1 7").await;
    assert_eq!(restore(&cluster, &backup, &[], 1)["different"], 1);
    run(&cluster, "HPERSIST hash FIELDS 1 7").await;
    assert_eq!(restore(&cluster, &backup, &[], 0)["present"], 13);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_joins_what_has_one_meaning_and_adds_nothing_twice() {
    let _turn = half_a_turn().await;
    let old = "RPUSH queue a b\nRPUSH idle c\nRPUSH ids 1 2\nSADD set a\nZADD zset 1 a 2 b\nZADD scores 1 a\n\
               HSET hash a 1 b 2\nHEXPIRE hash 1000 FIELDS 1 a\nHSET job a 1\nSET counter 90";
    let (cluster, backup) = backed_up(old).await;
    let new = "FLUSHALL\nRPUSH queue x\nRPUSH ids 1\nSADD set x\nEXPIRE set 1000\nZADD zset 2 b 3 x\n\
               ZADD scores 2 a\nHSET hash b 2 x 3\nHSET job a 2 x 1\nSET counter 3";
    run(&cluster, new).await;
    for flags in [&["--merge", "--dry-run"][..], &["--merge"]] {
        assert_eq!(run(&cluster, "DBSIZE\nLLEN queue").await, ":8 :1");
        assert_eq!(restore(&cluster, &backup, flags, 1)["written"], 1);
        assert_eq!(listed(&cluster, "merged"), "hash queue set zset");
        assert_eq!(listed(&cluster, "left"), "counter ids job scores");
    }
    let read = "LRANGE queue 0 -1\nLRANGE idle 0 -1\nLRANGE ids 0 -1\nSCARD set\nTTL set\nZRANGE zset 0 -1\n\
                HMGET hash a b x\nHPERSIST hash FIELDS 1 a\nHGET job a\nGET counter";
    let merged = "*3 a b x *1 c *1 1 :2 :-1 *3 a b x *3 1 2 3 *1 :1 2 3";
    assert_eq!(run(&cluster, read).await, merged);

    run(&cluster, "LPOP queue 2\nLPOP idle\nZPOPMIN zset\nSREM set a").await;
    let decided = ["--merge", "--exclude", "[cj]o*", "--exclude", "ids", "--exclude", "scores"];
    assert_eq!(restore(&cluster, &backup, &decided, 0)["restored_earlier"], 5);
    assert_eq!(listed(&cluster, "restored_earlier"), "hash idle queue set zset");
    assert_eq!(run(&cluster, "LLEN queue\nLLEN idle\nZCARD zset\nSCARD set").await, ":1 :0 :2 :1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_knows_the_queues_that_an_earlier_restore_has_written() {
    let _turn = half_a_turn().await;
    let (cluster, backup) = backed_up("SELECT 2\nLPUSH busy a b\nLPUSH idle c").await;
    run(&cluster, "FLUSHALL\nSELECT 2\nLPUSH busy x").await;
    assert_eq!(restore(&cluster, &backup, &[], 1)["written"], 1);
    run(&cluster, "SELECT 2\nRPOP idle\nLPUSH idle y").await;
    assert_eq!(restore(&cluster, &backup, &["--merge=right"], 0)["restored_earlier"], 1);
    let read = "SELECT 2\nLRANGE busy 0 -1\nLRANGE idle 0 -1";
    assert_eq!(run(&cluster, read).await, "+OK *3 x b a *1 y");

    // Another backup has other old elements, some of which may have run since.
    let later = backup.clone() + "2";
    raftcache(&cluster, 0, &["backup", "create", &later]);
    run(&cluster, "SELECT 2\nDEL busy").await;
    restore(&cluster, &later, &["--merge"], 1);
    assert_eq!(listed(&cluster, "left"), "busy");
    run(&cluster, "FLUSHALL").await;
    assert_eq!(restore(&cluster, &later, &["--merge"], 0)["written"], 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_an_earlier_merge_found_equal_is_not_taken_as_restored() {
    let _turn = half_a_turn().await;
    let (cluster, backup) = backed_up("SADD admins a b\nSADD grown a").await;
    restore(&cluster, &backup, &["--merge"], 0);
    run(&cluster, "DEL admins\nSADD grown b").await;
    restore(&cluster, &backup, &["--merge"], 1);
    assert_eq!(listed(&cluster, "left"), "admins");
    run(&cluster, "DEL raftcache:restored").await;
    assert_eq!(restore(&cluster, &backup, &["--merge"], 0)["written"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_is_merged_after_a_restore_of_more_queues_than_it_records() {
    let _turn = half_a_turn().await;
    let old = "EVAL \"for i = 1, 10100 do redis.call('sadd', i, 1) end\" 0\nRPUSH jobs a";
    let (cluster, backup) = backed_up(old).await;
    run(&cluster, "FLUSHALL\nRPUSH jobs b").await;
    restore(&cluster, &backup, &[], 1);
    assert_eq!(restore(&cluster, &backup, &["--merge", "--match", "j*"], 0)["merged"], 1);
    assert_eq!(run(&cluster, "LRANGE jobs 0 -1").await, "*2 a b");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_restore_is_repeated_without_the_queues_that_workers_have_emptied() {
    let _turn = half_a_turn().await;
    let large = |key| many("rpush", key, "string.rep('x', 200)");
    let sets = |member: u8| {
        format!(
            "EVAL \"for i = 1, 2000 do redis.call('sadd', '{{q}}' .. string.rep('s', 600) .. i, {member}) end\" 0\n"
        )
    };
    let old = [
        "RPUSH {q}early a\n",
        &large("{q}large"),
        "RPUSH {q}doubtful a\n",
        &sets(1),
        large("{q}unsent").trim_end(),
    ]
    .concat();
    let (cluster, backup) = backed_up(&old).await;
    run(&cluster, &format!("FLUSHALL\n{}PING", sets(2))).await;
    // Nobody reads the pipe, so the restore stops while it names the sets.
    let pipe = cluster.dir.path().join("pipe").to_str().unwrap().to_owned();
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let _open = fs::File::options().read(true).write(true).open(&pipe).unwrap();
    let addr = &cluster.members[0].grpc;
    let args = ["backup", "restore", &backup, "--differences", &pipe, "--addr", addr];
    let first = Process::start("restore", cluster.dir.path(), &args);
    let is_written = async || (run(&cluster, "EXISTS {q}doubtful").await == ":1").then_some(());
    until("the third queue is written", FORMS, is_written).await;
    first.kill();
    let queues = "{q}early {q}large {q}doubtful";
    assert_eq!(run(&cluster, &format!("DEL {queues}\nEXISTS {{q}}unsent")).await, ":3 :0");

    let read = format!("EXISTS {queues}\nLLEN {{q}}unsent\nHEXISTS raftcache:restored checkpoint");
    restore(&cluster, &backup, &["--match", "{q}e*"], 2);
    for (flags, after) in [(&["--dry-run"][..], ":0 :0 :1"), (&[], ":0 :5000 :0")] {
        assert_eq!(restore(&cluster, &backup, flags, 1)["written"], 1);
        assert_eq!(run(&cluster, &read).await, after);
        assert_eq!(listed(&cluster, "restored_earlier"), "{q}early {q}large");
        assert!(listed(&cluster, "left").starts_with("{q}doubtful "));
    }
    restore(&cluster, &backup, &["--merge", "--exclude", "{q}s*"], 1);
    assert_eq!(run(&cluster, &read).await, ":0 :5000 :0");
}

const JOB: &str = "the-only-job";

/// Forwards a connection. If it `is_armed`, it empties the queue after the request with `JOB`, and loses the reply.
async fn lose_reply(mut caller: TcpStream, addr: String, is_armed: Arc<AtomicBool>) {
    let Ok(mut node) = TcpStream::connect(&addr).await else { return };
    caller.set_nodelay(true).and(node.set_nodelay(true)).unwrap();
    let ((mut requests, mut to_caller), (mut replies, mut to_node)) =
        (caller.split(), node.split());
    let forward_until_job = async {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let len = requests.read(&mut buffer).await.ok().filter(|len| *len > 0)?;
            to_node.write_all(&buffer[..len]).await.ok()?;
            let has_job = buffer[..len].windows(JOB.len()).any(|bytes| bytes == JOB.as_bytes());
            if has_job && is_armed.swap(false, Ordering::SeqCst) {
                return Some(());
            }
        }
    };
    let sent = tokio::select! {
        sent = forward_until_job => sent,
        _ = tokio::io::copy(&mut replies, &mut to_caller) => None,
    };
    if sent.is_some() {
        let worker = Client::connect(Options::new([addr])).await.unwrap();
        while worker.call(["DEL", "queue"]).await.unwrap() == CallReply::Integer(0) {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_whose_reply_was_lost_refills_no_queue() {
    let _turn = half_a_turn().await;
    let mut cluster =
        ProcessCluster::prepare(Shape { nodes: 1, shards: 3, ..Shape::new("memory") });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = listener.local_addr().unwrap().to_string();
    let config = fs::read_to_string(cluster.config(0)).unwrap();
    fs::write(cluster.config(0), format!("{config}\n[advertise]\ngrpc = {proxy:?}\n")).unwrap();
    let addr = std::mem::replace(&mut cluster.members[0].grpc, proxy);
    let is_armed = Arc::new(AtomicBool::new(false));
    let _proxy = spawn("proxy", {
        let is_armed = Arc::clone(&is_armed);
        async move {
            while let Ok((caller, _)) = listener.accept().await {
                spawn("link", lose_reply(caller, addr.clone(), Arc::clone(&is_armed)));
            }
        }
    });
    cluster.launch(0);
    cluster.all_ready().await;
    run(&cluster, &format!("RPUSH queue {JOB}\nRPUSH idle a\nSADD other a")).await;
    let backup = cluster.dir.path().join("backup").to_str().unwrap().to_owned();
    raftcache(&cluster, 0, &["backup", "create", &backup]);
    for flags in [&[][..], &["--replace"]] {
        run(&cluster, "FLUSHALL").await;
        is_armed.store(true, Ordering::SeqCst);
        let result = restore(&cluster, &backup, flags, 0);
        assert!(!is_armed.load(Ordering::SeqCst), "no reply was lost");
        assert_eq!(run(&cluster, "EXISTS queue\nDBSIZE").await, ":0 :2", "{flags:?}");
        assert_eq!(result["written"], 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_queues_than_fit_one_write_are_replaced() {
    let _turn = half_a_turn().await;
    let (cluster, backup) =
        backed_up_from(1, "EVAL \"for i = 1, 600 do redis.call('sadd', i, 1) end\" 0").await;
    run(&cluster, "EVAL \"for i = 1, 600 do redis.call('sadd', i, 2) end\" 0").await;
    assert_eq!(restore(&cluster, &backup, &["--replace"], 0)["written"], 600);
    assert_eq!(restore(&cluster, &backup, &[], 0)["present"], 600);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_record_of_a_restore_neither_stays_nor_takes_the_place_of_a_key() {
    let _turn = half_a_turn().await;
    // Shards would divide the limit in entries.
    let (cluster, backup) = backed_up_from(1, "RPUSH a 1\nRPUSH b 1\nSADD c 1").await;
    for entries in ["100", "3"] {
        run(&cluster, "FLUSHALL").await;
        raftcache(&cluster, 0, &["eviction", "set", "noeviction", "--entries", entries]);
        assert_eq!(restore(&cluster, &backup, &[], 0)["written"], 3);
        assert_eq!(run(&cluster, "DBSIZE").await, ":3");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_difference_behind_the_first_page_is_found() {
    let _turn = half_a_turn().await;
    let old = many("xadd", "stream", "i .. '-0', 'f', string.rep('x', 20)")
        + "XGROUP CREATE stream g 0\nXREADGROUP GROUP g c COUNT 4000 STREAMS stream >\n\
           BF.RESERVE bloom 0.001 1000000\nBF.ADD bloom a\nRPUSH list a";
    let (cluster, backup) = backed_up(&old).await;
    assert_eq!(restore(&cluster, &backup, &[], 0)["present"], 3);
    let long =
        "EVAL \"for i = 1, 9 do redis.call('lpush', 'list', string.rep('x', 200000)) end\" 0";
    for (change, why) in [
        ("XACK stream g 4000-0", "pending entry 4000-0 is missing in the cluster"),
        ("XCLAIM stream g c 0 3999-0", "pending entry 3999-0: the delivery count is 1 in"),
        ("XGROUP SETID stream g 7-0", "last delivered id is 4000-0 in the source and 7-0"),
        ("XGROUP CREATECONSUMER stream g new", "consumer \"new\" is only in the cluster"),
        ("XGROUP DESTROY stream g", "group \"g\" is missing in the cluster"),
        ("XSETID stream 9000-0", "last id is 5000-0 in the source and 9000-0"),
        ("XDEL stream 4999-0\nXADD stream * f y", "entry 4999-0 is missing in the cluster"),
        ("DEL bloom\nBF.RESERVE bloom 0.001 1000000\nBF.ADD bloom b", "bits differ"),
        (long, "both sides have the element \"a\""),
    ] {
        run(&cluster, change).await;
        let result = restore(&cluster, &backup, &["--merge", "--dry-run"], 1);
        assert!(result["differences"][0]["why"].as_str().unwrap().contains(why), "{result}");
        restore(&cluster, &backup, &["--replace"], 0);
    }
}

/// Pops ids as rq does, and pushes new ones until `has_ended`. Returns the ids, and the number of new ones.
async fn work(client: &Client, has_ended: impl Fn() -> bool) -> (Vec<String>, usize) {
    let (mut ids, mut pushed) = (Vec::new(), 0);
    loop {
        let is_last_round = has_ended();
        let popped = client.call(["LPOP", "queue", "500"]).await.unwrap();
        let CallReply::Array(popped) = popped else {
            if is_last_round {
                return (ids, pushed);
            }
            pushed += 1;
            client.call(["RPUSH", "queue", &format!("new{pushed}")]).await.unwrap();
            continue;
        };
        let popped = Vec::from_iter(popped.into_iter().map(|id| match id {
            CallReply::Value(id) => String::from_utf8(id.to_vec()).unwrap(),
            other => panic!("{other:?}"),
        }));
        let old = Vec::from_iter(popped.iter().filter(|id| !id.starts_with("new")).cloned());
        let jobs = CallReply::Integer(old.len() as i64);
        let exists = [vec!["EXISTS".to_owned(), "none".to_owned()], old].concat();
        assert_eq!(client.call(exists).await.unwrap(), jobs, "an id came before its job");
        ids.extend(popped);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_gets_each_old_and_new_job_once_during_a_merge() {
    let _turn = half_a_turn().await;
    let old = many("rpush", "queue", "'job' .. i") + &many("hset", "job' .. i .. '", "'a', 1");
    let (cluster, backup) = backed_up(old.trim_end()).await;
    run(&cluster, "FLUSHALL").await;
    let client = connect(&cluster).await;
    let merges = std::thread::spawn({
        let mut merge = std::process::Command::new(raftcache_test_support::binary());
        merge.args(["backup", "restore", &backup, "--merge", "--addr", &cluster.members[0].grpc]);
        merge.arg("--differences").arg(cluster.dir.path().join("differences")).env_clear();
        move || [(); 2].map(|()| merge.output().unwrap())
    });
    let (mut ids, pushed) = work(&client, || merges.is_finished()).await;
    merges.join().unwrap().iter().for_each(|output| assert!(output.status.success(), "{output:?}"));
    let old = (1..=LARGE).map(|n| format!("job{n}"));
    let mut expected = Vec::from_iter(old.chain((1..=pushed).map(|n| format!("new{n}"))));
    expected.sort();
    ids.sort();
    assert!(ids == expected, "{} ids instead of {}", ids.len(), expected.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_restored_beside_the_live_ones() {
    let _turn = half_a_turn().await;
    let old = many("rpush", "list", "string.rep('x', 20)") + "SET a old\nSELECT 1\nSET a other";
    let (cluster, backup) = backed_up(&old).await;
    run(&cluster, "SET a new").await;
    let long = "p".repeat(16 * 1024 - 3);
    for refused in [["--to-database", "5"], ["--prefix", "{tag}"], ["--prefix", &long]] {
        restore(&cluster, &backup, &refused, 2);
    }
    assert_eq!(restore(&cluster, &backup, &["--db", "0", "--to-database", "5"], 0)["written"], 2);
    assert_eq!(restore(&cluster, &backup, &["--prefix", "old:"], 0)["written"], 3);
    assert_eq!(restore(&cluster, &backup, &["--prefix", "old:"], 0)["present"], 3);
    let read = "MGET a old:a\nLLEN old:list\nSELECT 1\nGET old:a\nSELECT 5\nGET a\nLLEN list";
    assert_eq!(
        run(&cluster, read).await,
        format!("*2 new old :{LARGE} +OK other +OK old :{LARGE}")
    );

    raftcache(&cluster, 0, &["eviction", "set", "noeviction", "--entries", "9"]);
    restore(&cluster, &backup, &["--prefix", "again:"], 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_library_with_other_code_is_named() {
    let _turn = half_a_turn().await;
    let load = |result| {
        format!(
            "FUNCTION LOAD REPLACE \"#!lua name=lib\\nredis.register_function('f', function() return {result} end)\""
        )
    };
    let (cluster, backup) = backed_up(&load(1)).await;
    assert_eq!(restore(&cluster, &backup, &[], 0)["libraries"]["present"], 1);
    run(&cluster, &load(2)).await;
    let named = json!(["\"lib\" has other code in the cluster"]);
    assert_eq!(restore(&cluster, &backup, &[], 1)["libraries"]["different"], named);
    run(&cluster, "FUNCTION FLUSH").await;
    for flags in [&["--dry-run"][..], &[]] {
        assert_eq!(restore(&cluster, &backup, flags, 0)["libraries"]["written"], 1);
    }
}
