//! `raftcache import` from real Redis servers. `IMPORT_FROM=valkey-server` chooses another program.

mod access;
mod faults;
mod rehearsal;

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;
use redis::{Connection, FromRedisValue, Value};

use crate::logs::Killed;

struct SourceProcess {
    _child: Killed,
    ports: Vec<u16>,
    url: String,
    _dir: tempfile::TempDir,
}

impl SourceProcess {
    async fn start(cluster_enabled: &str) -> Option<Self> {
        let program = std::env::var("IMPORT_FROM").unwrap_or("redis-server".to_owned());
        Self::launch(&program, &["--cluster-enabled", cluster_enabled]).await
    }

    async fn start_as(oracle: Oracle, flags: &[&str]) -> Option<Self> {
        Self::launch(oracle.program()?, flags).await
    }

    async fn launch(program: &str, flags: &[&str]) -> Option<Self> {
        let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(2, 1));
        let child = Command::new(program)
            .args(["--port", &ports[0].to_string(), "--cluster-port", &ports[1].to_string()])
            .args(["--bind", "127.0.0.1", "--save", "", "--requirepass", "p@ss"])
            .args(["--databases", "17"])
            .args(flags)
            .current_dir(dir.path())
            .stdout(Stdio::null())
            .spawn();
        let child = child
            .inspect_err(|error| {
                raftcache_test_support::skip::missing(format!("{program}: {error}"))
            })
            .ok()?;
        let url = format!("redis://:p%40ss@127.0.0.1:{}", ports[0]);
        let source = SourceProcess { _child: Killed(child), ports, url, _dir: dir };
        until("the source listens", FORMS, async || connect(&source.url).ok()).await;
        Some(source)
    }
}

fn connect(url: &str) -> redis::RedisResult<Connection> {
    redis::Client::open(url)?.get_connection()
}

fn ask<T: FromRedisValue>(connection: &mut Connection, line: &str) -> T {
    let words: Vec<&str> = line.split(' ').collect();
    redis::cmd(words[0]).arg(&words[1..]).query(connection).expect(line)
}

fn lua(connection: &mut Connection, script: &str) {
    redis::cmd("EVAL")
        .arg(format!("local r = redis.call {script}"))
        .arg(0)
        .exec(connection)
        .unwrap();
}

async fn target(flags: &'static [&'static str]) -> (ProcessCluster, Connection) {
    start_target(Shape { flags, ..Shape::new("memory") }).await
}

async fn start_target(shape: Shape) -> (ProcessCluster, Connection) {
    let cluster = ProcessCluster::start(shape).await;
    let connection = connect(&format!("redis://{}", cluster.members[0].resp)).unwrap();
    (cluster, connection)
}

/// The exit code, and both outputs.
fn import(cluster: &ProcessCluster, url: &str, flags: &[&str]) -> (i32, String) {
    import_at(&cluster.members[0].grpc, url, flags)
}

fn import_at(addr: &str, url: &str, flags: &[&str]) -> (i32, String) {
    let mut command = Command::new(raftcache_test_support::binary());
    command.args(["import", "--timeout-ms=30s", "--addr", addr, "--from", url]);
    let output = command.args(flags).output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

/// Each key with its value, and with the hours that it has left.
fn contents(server: &mut Connection) -> BTreeMap<String, (String, i64)> {
    let keys: Vec<String> = ask(server, "KEYS *");
    let of_key = |key: String| {
        let kind: String = ask(server, &format!("TYPE {key}"));
        let mut read = |line: &str| ask::<Value>(server, &line.replace('@', &key));
        let value = match kind.as_str() {
            "string" => format!("{:?}", read("GET @")),
            "list" => format!("{:?}", read("LRANGE @ 0 -1")),
            "stream" => format!("{:?}", read("XRANGE @ - +")),
            "hash" => format!(
                "{:?}",
                BTreeMap::<String, String>::from_redis_value(read("HGETALL @")).unwrap()
            ),
            "set" => {
                format!("{:?}", BTreeSet::<String>::from_redis_value(read("SMEMBERS @")).unwrap())
            }
            _ => format!(
                "{:?}",
                Vec::<(String, f64)>::from_redis_value(read("ZRANGE @ 0 -1 WITHSCORES")).unwrap()
            ),
        };
        let hours = ask::<i64>(server, &format!("TTL {key}")).div_euclid(3_600);
        (key, (format!("{kind} {value}"), hours))
    };
    keys.into_iter().map(of_key).collect()
}

const ALL_TYPES: &str = r"
    for _, size in ipairs{1, 512, 1300} do
        for n = 1, size do
            r('HSET', 'hash' .. size, n, 'v' .. n)
            r('RPUSH', 'list}' .. size, string.rep('x', n % 400))
            r('SADD', '{set}' .. size, n)
            r('ZADD', 'zset' .. size, n / 3, n)
            r('XADD', 'stream' .. size, n, 'n', n)
        end
        r('EXPIRE', 'hash' .. size, 9000)
    end
    r('ZADD', 'zset1', '-inf', 'low')
    r('XADD', 'emptied', 'MAXLEN', 0, '7-7', 'a', 'b')
    r('SET', 'empty', '')
    r('SET', 'largest', string.rep('\255\0', 1100 * 1024), 'EX', 9000)
    r('HSET', 'hash1', 'large', string.rep('v', 5000000))
    r('SELECT', 3)
    r('SET', 'other', 'database', 'EXAT', 4102444800)
    r('SADD', 'last', 1)
    r('PEXPIREAT', 'last', '9223372036854775807')";

#[tokio::test]
async fn every_type_arrives_with_its_ttl_and_existing_keys_stay() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = SourceProcess::start("no").await else { return };
    let (cluster, mut ours) =
        target(&["--set", "cache.default_ttl=100h", "--set", "limits.ttl_max=100h"]).await;
    let mut theirs = connect(&source.url).unwrap();
    lua(&mut theirs, ALL_TYPES);
    ask::<()>(&mut ours, "SET zset1300 mine");
    let (code, said) = import(&cluster, &source.url, &[]);
    assert!(code == 1 && said.contains("copied 19 keys\n") && said.contains("zset1300"), "{said}");
    assert_eq!(ask::<String>(&mut ours, "GET zset1300"), "mine");
    let (code, said) = import(&cluster, &source.url, &["--replace", "--match", "z*"]);
    assert!(code == 0 && said.contains("copied 3 keys"), "{said}");
    assert!(contents(&mut ours) == contents(&mut theirs));
    // All types again, in pages and over existing keys.
    ask::<()>(&mut theirs, "ACL SETUSER default -dump");
    ask::<()>(&mut ours, "RPUSH list}1300 mine");
    let (code, said) = import(&cluster, &format!("{}/0", source.url), &["--replace"]);
    assert!(code == 0 && said.contains("copied 18 keys"), "{said}");
    assert!(contents(&mut ours) == contents(&mut theirs));
    assert_eq!(ask::<String>(&mut ours, "XADD emptied 7-* a b"), "7-8");
    ask::<()>(&mut ours, "SELECT 3");
    assert_eq!(ask::<String>(&mut ours, "GET other"), "database");
    assert!(ask::<u64>(&mut ours, "EXPIRETIME other").abs_diff(4_102_444_800) <= 5);
    assert!(ask::<i64>(&mut ours, "TTL last") > 1 << 50);

    for password in ["wrong", ""] {
        let (code, said) = import(&cluster, &source.url.replace("p%40ss", password), &[]);
        assert!(code == 2 && !said.contains("wrong"), "{said}");
    }
    let (code, said) = import(&cluster, &format!("{}/99", source.url), &[]);
    assert!(code == 1 && said.contains("out of range"), "{said}");
    ask::<()>(&mut theirs, "ACL SETUSER default -multi");
    let (code, said) = import(&cluster, &source.url, &[]);
    assert!(code == 2 && said.contains("NOPERM"), "{said}");
    let silent_master = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent_master.local_addr().unwrap().port();
    ask::<()>(&mut theirs, &format!("REPLICAOF 127.0.0.1 {port}"));
    let (code, said) = import(&cluster, &source.url, &[]);
    assert!(code == 1 && said.contains("replica without a link"), "{said}");
}

const GROUPS_AND_DEADLINES: &str = r"
    for n = 1, 2500 do
        r('XADD', 'jobs', n, 'n', n)
        r('PFADD', 'visitors', n)
        r('HSET', 'sessions', n, n)
        if n % 2 == 0 then r('HEXPIRE', 'sessions', 9000, 'FIELDS', 1, n) end
    end
    r('GEOADD', 'places', 13.361389, 38.115556, 'Palermo')
    r('XGROUP', 'CREATE', 'empty', 'g', '$', 'MKSTREAM')
    r('XGROUP', 'CREATE', 'jobs', 'g', 0)
    r('XREADGROUP', 'GROUP', 'g', 'first', 'COUNT', 2400, 'STREAMS', 'jobs', '>')
    r('XCLAIM', 'jobs', 'g', 'second', 0, 7, 'IDLE', 9000000, 'RETRYCOUNT', 4)
    r('XGROUP', 'CREATECONSUMER', 'jobs', 'g', 'idle')
    r('XDEL', 'jobs', 7)
    r('SELECT', 3)
    r('XGROUP', 'CREATE', 'other', 'g', '$', 'MKSTREAM')";

fn fill_with_a_library(source: &SourceProcess) -> Connection {
    let mut theirs = connect(&source.url).unwrap();
    lua(&mut theirs, GROUPS_AND_DEADLINES);
    let code = "#!lua name=tools\nredis.register_function('seven', function() return 7 end)";
    redis::cmd("FUNCTION").arg("LOAD").arg(code).exec(&mut theirs).unwrap();
    theirs
}

#[tokio::test]
async fn groups_field_ttls_and_functions_arrive_from_a_source_without_dump() {
    let _turn = crate::half_a_turn().await;
    let flags = ["--rename-command", "DUMP", ""];
    let Some(source) = SourceProcess::start_as(Oracle::Redis8, &flags).await else { return };
    let (cluster, mut ours) = target(&[]).await;
    let mut theirs = fill_with_a_library(&source);
    for expected in ["1 function libraries were copied", "1 function libraries existed"] {
        let (code, said) = import(&cluster, &source.url, &[]);
        assert!(code == 0 && said.contains(expected), "{said}");
    }
    assert!(contents(&mut ours) == contents(&mut theirs));
    let reads = "XINFO GROUPS jobs,XINFO GROUPS empty,XPENDING jobs g,PFCOUNT visitors,GEOHASH places Palermo,FCALL seven 0";
    for read in reads.split(',') {
        assert_eq!(ask::<Value>(&mut ours, read), ask::<Value>(&mut theirs, read), "{read}");
    }
    let old: Vec<(String, String, u64, u64)> = ask(&mut ours, "XPENDING jobs g IDLE 8000000 - + 9");
    assert!(
        matches!(&old[..], [(id, owner, ..9_900_000, 4)] if id == "7-0" && owner == "second"),
        "{old:?}"
    );
    let ttls: (i64, i64) = ask(&mut ours, "HTTL sessions FIELDS 2 2499 2500");
    assert!(matches!(ttls, (-1, 8_000..=9_900)), "{ttls:?}");
    ask::<()>(&mut ours, "SELECT 3");
    assert_eq!(ask::<u64>(&mut ours, "XGROUP CREATECONSUMER other g c"), 1);
    // Or the next import would find that the stream differs.
    ask::<()>(&mut ours, "XGROUP DELCONSUMER other g c");

    ask::<()>(&mut theirs, "ACL SETUSER default -function");
    let (code, said) = import(&cluster, &source.url, &[]);
    assert!(code != 0 && said.contains("--skip-functions"), "{said}");
    assert_eq!(import(&cluster, &source.url, &["--skip-functions"]).0, 0);
    ask::<()>(&mut theirs, "XADD events IDMP producer 1 * a b");
    let (code, said) = import(&cluster, &source.url, &["--match", "events"]);
    assert!(code == 1 && said.contains("idempotent producers"), "{said}");
}

#[tokio::test]
async fn a_hash_arrives_while_its_fields_expire() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = SourceProcess::start_as(Oracle::Valkey9, &["--hz", "500"]).await else {
        return;
    };
    let (cluster, mut ours) = target(&[]).await;
    let fill = "r('HSET', 'h', 'kept', 1) for n = 1, 5000 do r('HSETEX', 'h', 'PX', n, 'FIELDS', 1, n, n) end";
    let mut theirs = connect(&source.url).unwrap();
    // Without its size, the hash is read in pages first.
    ask::<()>(&mut theirs, "ACL SETUSER default -memory");
    lua(&mut theirs, fill);
    let (code, said) = import(&cluster, &source.url, &[]);
    assert_eq!(code, 0, "{said}");
    assert!(matches!(ask::<(i64, i64)>(&mut ours, "HTTL h FIELDS 2 kept 5000"), (-1, -2 | 0..)));
}

#[tokio::test]
async fn a_key_that_cannot_be_taken_is_named_and_leaves_no_part() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = SourceProcess::start("no").await else { return };
    let (cluster, mut ours) =
        target(&["--set", "limits.value_max=1MiB", "--set", "limits.key_max=8B"]).await;
    let mut theirs = connect(&source.url).unwrap();
    let fill = r"
        local long = string.rep('x', 1024 * 1024 + 1)
        for n = 1, 3000 do r('RPUSH', 'tail', n) r('RPUSH', 'turning', n) end
        r('RPUSH', 'tail', long) r('SADD', 'long\n', long) r('SET', '', 'v')
        r('SET', 'fine', 'v') r('SET', 'long-name', 'v')
        r('RPUSH', 'huge', string.rep(long, 5))
        r('SELECT', 16) r('SET', 'far', 'v')";
    lua(&mut theirs, fill);
    ask::<()>(&mut theirs, "ACL SETUSER default -dump");
    let is_done = AtomicBool::new(false);
    let (code, said) = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                ask::<()>(&mut theirs, "RPOPLPUSH turning turning");
            }
        });
        let result = import(&cluster, &source.url, &[]);
        is_done.store(true, Ordering::Relaxed);
        result
    });
    assert_eq!(code, 1, "{said}");
    for key in ["tail", r"long\n", "far", "huge", "long-name"] {
        assert!(said.contains(&format!("key \"{key}\": ")), "{key}: {said}");
    }
    // The writer may have paused for a whole read.
    let turning: BTreeSet<u32> = ask(&mut ours, "LRANGE turning 0 -1");
    assert_eq!(turning.len(), if said.contains("\"turning\": it changed") { 0 } else { 3_000 });
    ask::<()>(&mut ours, "DEL turning");
    assert_eq!(Vec::from_iter(contents(&mut ours).into_keys()), ["", "fine"]);
}

#[tokio::test]
async fn all_masters_of_a_cluster_are_copied_and_eviction_fails_the_import() {
    let _turn = crate::half_a_turn().await;
    let Some(first) = SourceProcess::start("yes").await else { return };
    let second = SourceProcess::start("yes").await.unwrap();
    let mut masters = [&first, &second].map(|source| connect(&source.url).unwrap());
    ask::<()>(&mut masters[0], "CLUSTER ADDSLOTSRANGE 0 8191");
    ask::<()>(&mut masters[1], "CLUSTER ADDSLOTSRANGE 8192 16383");
    let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", second.ports[0], second.ports[1]);
    ask::<()>(&mut masters[0], &meet);
    // The 15 MB at the end exceed all three shards together.
    let flags = &["--set", "cluster.shard_size_max=4MiB"];
    let shape = Shape { shards: 3, flags, ..Shape::new("memory") };
    let (cluster, mut ours) = start_target(shape).await;
    for (master, key) in masters.iter_mut().zip(["bar", "foo"]) {
        until("the source has formed", FORMS, async || {
            ask::<String>(master, "CLUSTER INFO").contains("cluster_state:ok").then_some(())
        })
        .await;
        ask::<()>(master, &format!("RPUSH {key} a b"));
    }
    let (code, said) = import(&cluster, &first.url, &[]);
    assert_eq!(code, 0, "{said}");
    assert_eq!(contents(&mut ours), masters.iter_mut().flat_map(contents).collect());

    let second_id: String = ask(&mut masters[1], "CLUSTER MYID");
    ask::<()>(&mut masters[0], &format!("CLUSTER SETSLOT 0 MIGRATING {second_id}"));
    let (code, said) = import(&cluster, &second.url, &[]);
    assert!(code == 1 && said.contains("is migrating a slot"), "{said}");
    ask::<()>(&mut masters[0], "CLUSTER SETSLOT 0 STABLE");

    for number in 0..300 {
        ask::<()>(&mut masters[0], &format!("SETRANGE {{bar}}{number} 50000 x"));
    }
    // The strings stay kept until every master may evict them.
    for (master, evicts) in masters.iter_mut().zip([false, true]) {
        ask::<()>(master, "CONFIG SET maxmemory-policy allkeys-lru");
        ask::<()>(&mut ours, "FLUSHALL");
        let (code, said) = import(&cluster, &first.url, &[]);
        assert!(code == 1 && said.contains("EVICTED") == evicts, "{said}");
    }
}
