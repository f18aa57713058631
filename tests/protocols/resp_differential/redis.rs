//! The real thing: a redis-server of its own for each test.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

pub use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::oracle::find_program;
use raftcache_test_support::ports::free_ports;

use crate::resp_differential::client::{Client, words};

/// A redis-server on loopback without persistence, killed when it is dropped.
pub struct Redis {
    child: Child,
    pub port: u16,
    _dir: tempfile::TempDir,
}

impl Drop for Redis {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl Redis {
    /// Starts one; `None`, loudly, where there is no redis-server 7.0.
    pub async fn start() -> Option<Redis> {
        Redis::start_as(Oracle::Redis7).await
    }

    /// Starts `oracle`, or reports a skip if it is not installed.
    pub async fn start_as(oracle: Oracle) -> Option<Redis> {
        let flags = ["--save", "", "--appendonly", "no", "--hz", "100"];
        Redis::launch(oracle.program()?, &flags).await
    }

    /// Starts Kvrocks, which has `JSON.*` and `BF.*` without modules, or reports a skip.
    pub async fn start_kvrocks() -> Option<Redis> {
        let flags = ["--workers", "1", "--resp3-enabled", "yes", "--log-dir", "stdout"];
        Redis::launch(find_program(&["kvrocks"], "kvrocks version 2.14.")?, &flags).await
    }

    async fn launch(program: &str, flags: &[&str]) -> Option<Redis> {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(1, 1)[0];
        let child = Command::new(program)
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1"])
            .args(flags)
            .arg("--dir")
            .arg(dir.path())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let mut redis = Redis { child, port, _dir: dir };
        for _ in 0..6_000 {
            if let Ok(mut client) = Client::connect(port).await {
                client.ask(&words("PING")).await;
                return Some(redis);
            }
            assert_eq!(redis.child.try_wait().unwrap(), None, "{program} ended");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{program} does not listen on {port}")
    }
}

/// Whether later versions refuse an argument that Redis 7.0 takes: a timeout that overflows their clock. A case of the
/// family of streams compares it with 7.0.
pub fn is_refused_after_7_0(command: &[Vec<u8>]) -> bool {
    command.windows(2).any(|pair| pair[0] == b"BLOCK" && pair[1] == b"9223372036854775807")
}

/// Whether Redis 7.0 refuses an optional argument that later versions take. `families::newer_options` and
/// `families::redis_8_forms` compare those.
pub fn is_newer_than_7_0(command: &[Vec<u8>]) -> bool {
    match (&command[0].to_ascii_lowercase()[..], command.len()) {
        (b"bitcount", 3) | (b"zrank" | b"zrevrank", 4..) => true,
        (b"zunion" | b"zinter" | b"zunionstore" | b"zinterstore", _) => {
            command.windows(2).any(|pair| pair.join(&b' ').eq_ignore_ascii_case(b"aggregate count"))
        }
        _ => false,
    }
}
