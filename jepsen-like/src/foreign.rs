//! Clients that are none of ours: libraries for Python do the workload `counter` on keys of their own, in `foreign.py`.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Seek as _};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::cluster::Node;
use crate::history::{Line, Operation, Outcome};
use crate::workloads::caller::Book;

/// A client library of another project.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Library {
    /// Speaks RESP.
    RedisPy,
    /// Speaks gRPC, and learns the messages by reflection.
    Grpcio,
}

impl Library {
    /// The library's name in its flag and in `foreign.py`.
    const fn name(self) -> &'static str {
        match self {
            Library::RedisPy => "redis-py",
            Library::Grpcio => "grpcio",
        }
    }

    fn ensure_installed(self) -> anyhow::Result<()> {
        let (import, packages) = match self {
            Library::RedisPy => ("import redis.retry", "redis"),
            Library::Grpcio => ("import grpc, grpc_reflection", "grpcio grpcio-reflection"),
        };
        let found = Command::new("python3").args(["-c", import]).output();
        let found = found.is_ok_and(|output| output.status.success());
        ensure!(found, "--{} needs python3 and: pip install {packages}", self.name());
        Ok(())
    }

    fn address(self, node: &Node) -> Option<&String> {
        match self {
            Library::RedisPy => node.resp.as_ref(),
            Library::Grpcio => Some(&node.grpc),
        }
    }
}

/// The Python process. It works until its standard input is closed, which dropping this does too.
#[derive(Debug)]
pub struct Foreign {
    library: Library,
    python: Child,
    history: File,
}

impl Foreign {
    /// One client for each node, on keys that begin with `name`.
    ///
    /// # Errors
    /// If Python or the library is missing, or redis-py finds no address for Redis clients.
    pub fn start(
        library: Library,
        name: &str,
        nodes: &[Node],
        deadline: Duration,
        book: &Book,
    ) -> anyhow::Result<Foreign> {
        library.ensure_installed()?;
        let addresses: Vec<_> = nodes.iter().filter_map(|node| library.address(node)).collect();
        ensure!(!addresses.is_empty(), "--{} needs --resp", library.name());
        let history = tempfile::tempfile()?;
        let python = nodes[0]
            .clients
            .export(&mut Command::new("python3"))
            .args(["-c", include_str!("foreign.py"), library.name(), name])
            .args([book.now_us().to_string(), deadline.as_secs_f64().to_string()])
            .args(addresses)
            .stdin(Stdio::piped())
            .stdout(history.try_clone()?)
            .spawn()?;
        Ok(Foreign { library, python, history })
    }

    /// Waits for its last reads, and adds what it saw to the history. Blocks.
    ///
    /// # Errors
    /// If it failed, or none of its increments was answered.
    pub fn finish(mut self, book: &Book) -> anyhow::Result<()> {
        let name = self.library.name();
        // `wait` closes its standard input.
        let status = self.python.wait()?;
        self.history.rewind()?;
        let mut counted = 0;
        for line in BufReader::new(self.history).lines() {
            let operation: Operation = serde_json::from_str(&line?).context(name)?;
            let answered = matches!(operation.result, Outcome::Ok(_));
            counted += u64::from(answered && operation.op == "increment");
            book.write(&Line::Operation(operation));
        }
        ensure!(status.success(), "{name}: {status}");
        ensure!(counted > 0, "no increment of {name} was answered");
        eprintln!("{counted} increments of {name} were answered");
        Ok(())
    }
}
