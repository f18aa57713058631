//! Sources, the running command, and a comparison that uses only the commands of Redis.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::{Process, until};
use redis::{Connection, FromRedisValue, Value};

use crate::logs::Killed;

pub struct RespSession(pub Connection);

fn command_of(line: &str) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    command.arg(Vec::from_iter(line.split_whitespace()));
    command
}

impl RespSession {
    pub fn open(address: &str) -> redis::RedisResult<Self> {
        redis::Client::open(format!("redis://{address}"))?.get_connection().map(RespSession)
    }

    pub fn ask<T: FromRedisValue>(&mut self, line: &str) -> T {
        command_of(line).query(&mut self.0).expect(line)
    }

    /// Runs commands that commas separate.
    pub fn run(&mut self, lines: &str) {
        lines.split(',').for_each(|line| self.ask(line));
    }

    pub fn ask_all<T: FromRedisValue>(
        &mut self,
        lines: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Vec<T> {
        let mut pipeline = redis::pipe();
        for line in lines {
            pipeline.add_command(command_of(line.as_ref()));
        }
        if pipeline.is_empty() { Vec::new() } else { pipeline.query(&mut self.0).unwrap() }
    }

    pub fn load_library(&mut self, name: &str) {
        let code = format!(
            "#!lua name={name}\nredis.register_function('{name}', function() return 7 end)"
        );
        command_of("FUNCTION LOAD").arg(code).exec(&mut self.0).unwrap();
    }

    pub async fn until_says(&mut self, line: &str, text: &str) {
        let says = async || self.ask::<Option<String>>(line).filter(|reply| reply.contains(text));
        until(&format!("{line} says {text}"), FORMS, says).await;
    }

    /// The first `databases`. A name's start tells what its type does not: `hll`, or `ttls` for a hash with deadlines.
    pub fn contents(&mut self, databases: u32) -> ServerContents {
        let mut contents = ServerContents::new();
        for database in (0..databases).rev() {
            self.run(&format!("SELECT {database}"));
            let mut cursor = Some(0_u64);
            while let Some(at) = cursor {
                let (next, keys): (u64, Vec<String>) = self.ask(&format!("SCAN {at} COUNT 1000"));
                let kinds: Vec<String> = self.ask_all(keys.iter().map(|key| format!("TYPE {key}")));
                let reads = keys.iter().zip(&kinds).flat_map(|(key, kind)| reads_of(key, kind));
                let mut replies = self.ask_all::<Value>(reads).into_iter();
                for (key, kind) in keys.iter().zip(&kinds) {
                    let replies = replies.by_ref().take(reads_of(key, kind).len());
                    contents.insert((database, key.clone()), described(kind, replies));
                }
                cursor = (next != 0).then_some(next);
            }
        }
        contents
    }
}

/// For each database and key, its value as text and its deadlines.
pub type ServerContents = BTreeMap<(u32, String), (String, Vec<i64>)>;

fn reads_of(key: &str, kind: &str) -> Vec<String> {
    let reads = match kind {
        "string" if key.starts_with("hll") => "PFCOUNT @",
        "string" => "GET @",
        "list" => "LRANGE @ 0 -1",
        "set" => "SMEMBERS @",
        "zset" => "ZRANGE @ 0 -1 WITHSCORES",
        "hash" if key.starts_with("ttls") => "HGETALL @,HPEXPIRETIME @ FIELDS 3 a b c",
        "hash" => "HGETALL @",
        "stream" => "XRANGE @ - +,XPENDING @ g",
        other => panic!("{key} has the type {other}"),
    };
    ["PEXPIRETIME @"]
        .into_iter()
        .chain(reads.split(','))
        .map(|read| read.replace('@', key))
        .collect()
}

fn described(kind: &str, mut replies: impl Iterator<Item = Value>) -> (String, Vec<i64>) {
    fn sorted<T: FromRedisValue + PartialOrd + std::fmt::Debug>(value: Value) -> String {
        let mut items = Vec::<T>::from_redis_value(value).unwrap();
        items.sort_by(|a, b| a.partial_cmp(b).unwrap());
        format!("{items:?}")
    }
    let mut deadlines = vec![i64::from_redis_value(replies.next().unwrap()).unwrap()];
    let value = replies.next().unwrap();
    let text = match kind {
        "set" => sorted::<String>(value),
        "hash" => sorted::<(String, String)>(value),
        "zset" => sorted::<(String, f64)>(value),
        _ => format!("{value:?} {:?}", replies.next()),
    };
    deadlines.extend(replies.flat_map(|fields| Vec::<i64>::from_redis_value(fields).unwrap()));
    (format!("{kind} {text}"), deadlines)
}

/// Deadlines may differ by a second, as for `--verify`: the cluster's wall clock is an estimate.
#[track_caller]
pub fn assert_same(found: &ServerContents, expected: &ServerContents) {
    for key in expected.keys().chain(found.keys()) {
        let (found, expected) = (found.get(key), expected.get(key));
        let is_same = found.zip(expected).is_some_and(|(a, b)| {
            a.0 == b.0 && a.1.iter().zip(&b.1).all(|(a, b)| a.abs_diff(*b) <= 1_000)
        });
        assert!(is_same, "{key:?} is {found:?}, not {expected:?}");
    }
}

pub struct ReplicatingServer {
    _child: Killed,
    pub address: String,
    /// For clients, and for the cluster bus.
    pub ports: Vec<u16>,
    pub dir: tempfile::TempDir,
}

impl ReplicatingServer {
    pub async fn start(oracle: Oracle, flags: &str) -> Option<Self> {
        let server = Self::launch(oracle, None, flags).await?;
        server.session().until_says("INFO persistence", "\nloading:0").await;
        Some(server)
    }

    pub async fn sentinel(oracle: Oracle, config: &str) -> Option<Self> {
        Self::launch(oracle, Some(config), "--sentinel").await
    }

    async fn launch(oracle: Oracle, config: Option<&str>, flags: &str) -> Option<Self> {
        let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(2, 1));
        let file = dir.path().join("server.conf");
        if let Some(config) = config {
            std::fs::write(&file, config).unwrap();
        }
        let child = Command::new(oracle.program()?)
            .args(config.and(Some(file)))
            .args(["--port", &ports[0].to_string(), "--cluster-port", &ports[1].to_string()])
            .args(["--bind", "127.0.0.1", "--save", "", "--repl-diskless-sync-delay", "0"])
            .args(flags.split_whitespace())
            .current_dir(dir.path())
            .stdout(Stdio::null())
            .spawn();
        let (child, address) = (Killed(child.unwrap()), format!("127.0.0.1:{}", ports[0]));
        until("the server listens", FORMS, async || RespSession::open(&address).ok()).await;
        Some(ReplicatingServer { _child: child, address, ports, dir })
    }

    pub async fn load(oracle: Oracle, dir: &Path) -> Option<Self> {
        Self::start(oracle, &format!("--dir {}", dir.display())).await
    }

    pub fn session(&self) -> RespSession {
        RespSession::open(&self.address).unwrap()
    }
}

pub async fn six_shards() -> (ProcessCluster, RespSession) {
    let cluster = ProcessCluster::start(Shape { shards: 6, ..Shape::new("memory") }).await;
    let session = RespSession::open(&cluster.members[0].resp).unwrap();
    (cluster, session)
}

pub struct RunningCommand {
    pub process: Process,
    _dir: tempfile::TempDir,
}

impl RunningCommand {
    pub fn start(cluster: &ProcessCluster, line: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let args = line.split_whitespace().chain(["--addr", &cluster.members[0].grpc]);
        RunningCommand {
            process: Process::start("command", dir.path(), &Vec::from_iter(args)),
            _dir: dir,
        }
    }

    /// Returns once the first copy is complete.
    pub async fn follow(cluster: &ProcessCluster, from: &str, flags: &str) -> Self {
        let mut command = Self::start(cluster, &format!("import --follow --from {from} {flags}"));
        command.until_prints("following: lag").await;
        command
    }

    pub async fn until_prints(&mut self, text: &str) {
        until(text, 4 * FORMS, async || {
            assert_eq!(self.process.ended(), None, "{}", self.process.err());
            self.process.err().contains(text).then_some(())
        })
        .await;
    }

    /// Waits for the exit, and returns both outputs.
    pub async fn expect(mut self, code: i32, text: &str) -> String {
        let status = self.process.exit(4 * FORMS).await;
        let said = self.process.err() + &self.process.out();
        assert!(
            status.code() == Some(code) && said.contains(text),
            "{status}, no {text:?} in {said}"
        );
        said
    }

    pub async fn finish(self, text: &str) -> String {
        self.process.signal("INT");
        self.expect(0, text).await
    }
}
