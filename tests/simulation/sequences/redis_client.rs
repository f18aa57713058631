//! A Redis connection to a simulated node. Dropping it resets the connection.

use std::sync::Arc;

use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::task;
use raftcache_core::types::NodeId;
use raftcache_front::FrontLimits;
use raftcache_front::resp::in_memory;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, duplex};

use crate::cluster::Cluster;

/// Holds the largest pipeline, so that it arrives at once.
const SOCKET_BYTES: usize = 8 << 20;

/// The values of a reply, without their nesting and without nils. An error keeps its `-`.
pub type Values = Vec<String>;

pub fn is_error(value: &str) -> bool {
    value.starts_with('-')
}

/// The line of an `EVAL`. `rest` begins with the number of keys.
pub fn eval(script: &str, rest: &str) -> String {
    format!("EVAL {} {rest}", script.replace(' ', "\t"))
}

pub fn multi(lines: impl IntoIterator<Item = String>) -> Vec<String> {
    ["MULTI".to_owned()].into_iter().chain(lines).chain(["EXEC".to_owned()]).collect()
}

/// The settings and budgets that some connections share.
pub struct RedisPort {
    pub limits: FrontLimits,
    pub metrics: Arc<Metrics>,
    pub socket_bytes: usize,
}

impl Default for RedisPort {
    fn default() -> Self {
        RedisPort {
            limits: FrontLimits::default(),
            metrics: Metrics::new(),
            socket_bytes: SOCKET_BYTES,
        }
    }
}

pub struct RedisClient(BufReader<DuplexStream>);

impl RedisClient {
    /// `None` if the node is down.
    pub fn connect(cluster: &Cluster, node: u64) -> Option<Self> {
        Self::connect_at(cluster, node, &RedisPort::default())
    }

    /// `None` if the node is down.
    pub fn connect_at(cluster: &Cluster, node: u64, port: &RedisPort) -> Option<Self> {
        let life = cluster.life(node)?;
        let (client, server) = duplex(port.socket_bytes);
        let service = life.service.clone();
        let serve =
            in_memory::serve(server, service, port.limits, NodeId(node), Arc::clone(&port.metrics));
        let serve = life.process.task("resp connection", serve);
        let dead = life.dead.clone();
        drop(task::spawn("resp connection", async move {
            tokio::select! {
                biased;
                () = dead.cancelled() => {}
                () = serve => {}
            }
        }));
        Some(RedisClient(BufReader::new(client)))
    }

    /// Connects to a running node.
    pub fn to(cluster: &Cluster, node: u64) -> Self {
        Self::connect(cluster, node).expect("the node runs")
    }

    /// Sends the commands in one write. Spaces separate their arguments. `None` if the node is gone.
    pub async fn send(&mut self, lines: &[String]) -> Option<()> {
        let mut bytes = String::new();
        for line in lines {
            bytes += &format!("*{}\r\n", line.split(' ').count());
            for argument in line.split(' ') {
                bytes += &format!("${}\r\n{argument}\r\n", argument.len());
            }
        }
        self.0.write_all(bytes.as_bytes()).await.ok()
    }

    async fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        self.0.read_line(&mut line).await.expect("replies are text");
        line.strip_suffix("\r\n").map(str::to_owned)
    }

    /// The next reply. `None` if the node is gone.
    pub async fn reply(&mut self) -> Option<Values> {
        let mut values = Vec::new();
        let mut left = 1;
        while left > 0 {
            left -= 1;
            let line = self.line().await?;
            match line.split_at(1) {
                ("*" | "$", "-1") => {}
                ("*", count) => left += count.parse::<usize>().unwrap(),
                ("$", _) => values.push(self.line().await?),
                ("+" | ":", value) => values.push(value.to_owned()),
                ("-", text) => values.push(format!("-{text}")),
                _ => panic!("no reply of RESP2: {line}"),
            }
        }
        Some(values)
    }

    /// Sends a pipeline, and returns its replies. `None` if the node is gone.
    pub async fn ask(&mut self, lines: &[String]) -> Option<Vec<Values>> {
        self.send(lines).await?;
        let mut replies = Vec::new();
        for _ in lines {
            replies.push(self.reply().await?);
        }
        Some(replies)
    }

    /// Sends a pipeline whose commands must succeed, and returns the last reply.
    pub async fn must(&mut self, lines: &[String]) -> Values {
        let mut replies = self.ask(lines).await.expect("the node runs");
        assert_eq!(replies.iter().flatten().find(|value| is_error(value)), None);
        replies.pop().unwrap()
    }
}
