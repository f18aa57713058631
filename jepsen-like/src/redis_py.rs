//! A client that is none of ours: redis-py does the workload `counter` on keys of its own, in `redis_py.py`.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Seek as _};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::cluster::Node;
use crate::history::{Line, Operation, Outcome};
use crate::workloads::caller::Book;

/// The Python process. It works until its standard input is closed, which dropping this does too.
#[derive(Debug)]
pub struct RedisPy {
    python: Child,
    history: File,
}

impl RedisPy {
    /// One client for each node, on keys that begin with `name`.
    ///
    /// # Errors
    /// If Python or redis-py is missing, or no node has an address for Redis clients.
    pub fn start(
        name: &str,
        nodes: &[Node],
        deadline: Duration,
        book: &Book,
    ) -> anyhow::Result<RedisPy> {
        let found = Command::new("python3").args(["-c", "import redis.retry"]).output();
        let found = found.is_ok_and(|output| output.status.success());
        ensure!(
            found,
            "--redis-py needs python3 with redis-py (Debian: apt install python3-redis)"
        );
        let addresses: Vec<_> = nodes.iter().filter_map(|node| node.resp.as_ref()).collect();
        ensure!(!addresses.is_empty(), "--redis-py needs --resp");
        let history = tempfile::tempfile()?;
        let python = Command::new("python3")
            .args(["-c", include_str!("redis_py.py"), name])
            .args([book.now_us().to_string(), deadline.as_secs_f64().to_string()])
            .args(addresses)
            .stdin(Stdio::piped())
            .stdout(history.try_clone()?)
            .spawn()?;
        Ok(RedisPy { python, history })
    }

    /// Waits for its last reads, and adds what it saw to the history. Blocks.
    ///
    /// # Errors
    /// If it failed, or never got an answer.
    pub fn finish(mut self, book: &Book) -> anyhow::Result<()> {
        // `wait` closes its standard input.
        let status = self.python.wait()?;
        ensure!(status.success(), "redis-py: {status}");
        self.history.rewind()?;
        let mut answered = 0;
        for line in BufReader::new(self.history).lines() {
            let operation: Operation = serde_json::from_str(&line?).context("redis-py")?;
            answered += u64::from(matches!(operation.result, Outcome::Ok(_)));
            book.write(&Line::Operation(operation));
        }
        ensure!(answered > 0, "redis-py got no answer");
        eprintln!("redis-py got {answered} answers");
        Ok(())
    }
}
