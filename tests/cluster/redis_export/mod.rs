//! `raftcache export` and `raftcache import --verify` with real servers.

mod files;
mod sample;
mod servers;
mod verify;

use std::path::Path;
use std::process::{Command, Stdio};

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;
use redis::{Connection, FromRedisValue};

use crate::logs::Killed;

struct RealServer {
    _child: Killed,
    /// For clients, and for the cluster bus.
    ports: Vec<u16>,
    url: String,
    connection: Connection,
    _dir: tempfile::TempDir,
}

impl RealServer {
    /// Loads `rdb` with all checks.
    async fn start(oracle: Oracle, rdb: Option<&Path>, flags: &[&str]) -> Option<Self> {
        let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(2, 1));
        if let Some(rdb) = rdb {
            std::fs::copy(rdb, dir.path().join("dump.rdb")).unwrap();
        }
        let child = Command::new(oracle.program()?)
            .args(["--port", &ports[0].to_string(), "--cluster-port", &ports[1].to_string()])
            .args(["--bind", "127.0.0.1", "--save", "", "--logfile", "log"])
            .args(["--enable-debug-command", "yes", "--sanitize-dump-payload", "yes"])
            .args(flags)
            .current_dir(dir.path())
            .stdout(Stdio::null())
            .spawn();
        let mut child = Killed(child.unwrap());
        let url = format!("redis://127.0.0.1:{}", ports[0]);
        let connection = until("the server has loaded its data", FORMS, async || {
            let log = || std::fs::read_to_string(dir.path().join("log"));
            assert!(child.0.try_wait().unwrap().is_none(), "{oracle}: {:?}", log());
            let mut connection = redis::Client::open(&*url).unwrap().get_connection().ok()?;
            redis::cmd("DBSIZE").exec(&mut connection).ok().map(|()| connection)
        })
        .await;
        Some(RealServer { _child: child, ports, url, connection, _dir: dir })
    }

    fn ask<T: FromRedisValue>(&mut self, line: &str) -> T {
        ask(&mut self.connection, line)
    }
}

fn connect(cluster: &ProcessCluster) -> Connection {
    let client = redis::Client::open(format!("redis://{}", cluster.members[0].resp));
    client.unwrap().get_connection().unwrap()
}

async fn six_shards() -> (ProcessCluster, Connection) {
    let cluster = ProcessCluster::start(Shape { shards: 6, ..Shape::new("memory") }).await;
    let connection = connect(&cluster);
    (cluster, connection)
}

/// Runs commands that `; ` separates, and returns the last reply.
fn ask<T: FromRedisValue>(connection: &mut Connection, lines: &str) -> T {
    let mut last = redis::Value::Nil;
    for line in lines.split("; ") {
        let reply = redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).query(connection);
        last = reply.unwrap_or_else(|error| panic!("{line:.80}: {error}"));
    }
    T::from_redis_value(last).unwrap()
}

/// The command that loads a library whose function of the same name returns `result`.
fn library(name: &str, result: u32) -> String {
    format!(
        "FUNCTION LOAD REPLACE #!lua\tname={name}\nredis.register_function('{name}',function()return({result})end)"
    )
}

/// Runs the program, and checks its exit code and that it prints each of `expected`. Returns both outputs.
#[track_caller]
fn run(cluster: &ProcessCluster, args: &str, code: i32, expected: &[&str]) -> String {
    let args = Vec::from_iter(args.split_whitespace());
    let output = crate::orders::ask(cluster, cluster.members.len() - 1, &args);
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {said}");
    for text in expected {
        assert!(said.contains(text), "{args:?} does not print {text:?}: {said}");
    }
    said
}
