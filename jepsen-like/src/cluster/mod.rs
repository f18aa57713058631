//! The cluster under test, and what can be done to it.

mod client_settings;
mod command;
mod compose;
mod processes;
mod proxy;
mod slow_disk;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
pub use client_settings::{ClientSettings, SecurityArgs};
pub use compose::Compose;
pub use processes::{Build, Damage, Processes, Shape, faketime};
pub use proxy::{Impairment, Reset};
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_client::shared::channel::Channel;
use raftcache_client::shared::clock::now;
use raftcache_client::shared::slot::slot_of;
use raftcache_client::{Security, pb};
use rand::rngs::SmallRng;
pub use slow_disk::SlowDisk;
use tonic::transport::Endpoint;

use crate::wire;

/// Where clients reach a node.
#[derive(Clone, Debug)]
pub struct Node {
    /// For people.
    pub name: String,
    /// gRPC.
    pub grpc: String,
    /// HTTP.
    pub http: String,
    /// For Redis clients; nothing if it is not known.
    pub resp: Option<String>,
    /// The client settings, which all nodes of a cluster share.
    pub clients: Arc<ClientSettings>,
}

impl Node {
    /// The routing table, as this node knows it.
    pub async fn table(&self) -> anyhow::Result<Table> {
        Table::ask(&self.grpc, &self.clients.security).await
    }
}

/// Links between nodes that are cut: what the first sends does not reach the second.
pub type Cuts = BTreeSet<(usize, usize)>;

/// A cluster, by who runs it.
#[derive(Debug)]
pub enum Cluster {
    /// We, as processes of this machine.
    Processes(Processes),
    /// Docker Compose.
    Compose(Compose),
    /// Somebody else.
    Addresses(Vec<Node>),
}

/// How long one page of a node may take.
const PAGE: Duration = Duration::from_secs(5);
/// Between two looks at a node.
const LOOK: Duration = Duration::from_millis(100);

impl Cluster {
    pub fn nodes(&self) -> Vec<Node> {
        match self {
            Cluster::Processes(processes) => processes.nodes(),
            Cluster::Compose(compose) => compose.nodes(),
            Cluster::Addresses(nodes) => nodes.clone(),
        }
    }

    /// What it runs on, for people.
    pub fn describe(&self) -> String {
        match self {
            Cluster::Processes(processes) => processes.describe(),
            Cluster::Compose(compose) => compose.describe(),
            Cluster::Addresses(nodes) => format!("{} nodes that somebody else runs", nodes.len()),
        }
    }

    /// Whether single links can be cut, and in one direction only.
    pub fn cuts_links(&self) -> bool {
        match self {
            Cluster::Processes(_) => true,
            Cluster::Compose(compose) => compose.filters(),
            Cluster::Addresses(_) => false,
        }
    }

    /// Looks whether a node has ended that nobody stopped. Of nodes that somebody else runs it is not known.
    ///
    /// # Errors
    /// If one has, even if its container was started again.
    pub fn alive(&mut self) -> anyhow::Result<()> {
        match self {
            Cluster::Processes(processes) => processes.alive(),
            Cluster::Compose(compose) => compose.alive(),
            Cluster::Addresses(_) => Ok(()),
        }
    }

    /// SIGKILL.
    pub fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        match self {
            Cluster::Processes(processes) => processes.kill(at),
            Cluster::Compose(compose) => compose.kill(at),
            Cluster::Addresses(_) => nothing_can_be_done(),
        }
    }

    /// SIGTERM, and waits for the end.
    pub fn stop(&mut self, at: usize) -> anyhow::Result<()> {
        match self {
            Cluster::Processes(processes) => processes.stop(at),
            Cluster::Compose(compose) => compose.stop(at),
            Cluster::Addresses(_) => nothing_can_be_done(),
        }
    }

    /// Starts a node that was killed.
    pub fn start(&mut self, at: usize) -> anyhow::Result<()> {
        match self {
            Cluster::Processes(processes) => processes.start(at),
            Cluster::Compose(compose) => compose.start(at),
            Cluster::Addresses(_) => nothing_can_be_done(),
        }
    }

    /// A node stands still, or goes on.
    pub fn pause(&mut self, at: usize, still: bool) -> anyhow::Result<()> {
        match self {
            Cluster::Processes(processes) => processes.pause(at, still),
            Cluster::Compose(compose) => compose.pause(at, still),
            Cluster::Addresses(_) => nothing_can_be_done(),
        }
    }

    /// These links are cut until the cluster is healed.
    pub fn cut(&mut self, cuts: &Cuts) -> anyhow::Result<()> {
        match self {
            Cluster::Processes(processes) => {
                processes.cut(cuts);
                Ok(())
            }
            Cluster::Compose(compose) => compose.cut(cuts),
            Cluster::Addresses(_) => nothing_can_be_done(),
        }
    }

    /// The links between a node and the others are impaired from now on.
    pub fn impair(&mut self, at: usize, how: Impairment) -> anyhow::Result<()> {
        match self {
            Cluster::Processes(processes) => {
                processes.impair(at, how);
                Ok(())
            }
            Cluster::Compose(_) | Cluster::Addresses(_) => nothing_can_be_done(),
        }
    }

    /// The connections between a node and the others end.
    pub fn reset(&mut self, at: usize, how: Reset) -> anyhow::Result<()> {
        match self {
            Cluster::Processes(processes) => {
                processes.reset(at, how);
                Ok(())
            }
            Cluster::Compose(_) | Cluster::Addresses(_) => nothing_can_be_done(),
        }
    }

    /// Nothing can be written to files by a node.
    pub fn fill_disk(&mut self, at: usize) -> anyhow::Result<()> {
        match self {
            Cluster::Processes(processes) => processes.fill_disk(at, true),
            Cluster::Compose(_) | Cluster::Addresses(_) => nothing_can_be_done(),
        }
    }

    /// Each flush of a node's logs takes `delay` longer.
    pub fn slow_disk(&self, at: usize, delay: Duration) -> anyhow::Result<SlowDisk> {
        match self {
            Cluster::Processes(processes) => processes.slow_disk(at, delay),
            Cluster::Compose(_) | Cluster::Addresses(_) => nothing_can_be_done(),
        }
    }

    /// The wall clock of a node is so many seconds off.
    pub fn set_clock(&mut self, at: usize, off_s: i64) -> anyhow::Result<()> {
        match self {
            Cluster::Processes(processes) => processes.set_clock(at, off_s),
            Cluster::Compose(_) | Cluster::Addresses(_) => nothing_can_be_done(),
        }
    }

    /// Kills a node and damages its logs and snapshots. Answers in how many files.
    pub fn damage(
        &mut self,
        at: usize,
        how: Damage,
        random: &mut SmallRng,
    ) -> anyhow::Result<usize> {
        match self {
            Cluster::Processes(processes) => processes.damage(at, how, random),
            Cluster::Compose(_) | Cluster::Addresses(_) => nothing_can_be_done(),
        }
    }

    /// Undoes whatever was done.
    pub fn heal(&mut self) -> anyhow::Result<()> {
        match self {
            Cluster::Processes(processes) => processes.heal(),
            Cluster::Compose(compose) => compose.heal(),
            Cluster::Addresses(_) => Ok(()),
        }
    }

    /// Waits until every node takes requests.
    pub async fn ready(&mut self, within: Duration) -> anyhow::Result<()> {
        let ends = now() + within;
        for node in self.nodes() {
            loop {
                if let Cluster::Processes(processes) = self {
                    processes.alive()?;
                }
                let why = match wire::page(&node, "/ready", PAGE).await {
                    Ok((200, _)) => break,
                    Ok((_, page)) => page["not_ready_because"].to_string(),
                    Err(error) if error.is::<wire::TlsRefused>() => return Err(error),
                    Err(error) => format!("{error:#}"),
                };
                ensure!(now() < ends, "{} is not ready after {within:?}: {why}", node.name);
                tokio::time::sleep(LOOK).await;
            }
        }
        Ok(())
    }
}

fn nothing_can_be_done<T>() -> anyhow::Result<T> {
    bail!("nothing can be done to nodes that somebody else runs")
}

/// Who owns which slot.
#[derive(Clone, Debug)]
pub struct Table(pb::RoutingResponse);

impl Table {
    /// Fetches the routing table of the node at this gRPC address.
    ///
    /// # Errors
    /// If it does not answer.
    pub async fn ask(address: &str, security: &Security) -> anyhow::Result<Table> {
        let ask = async {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
            let mut client =
                CacheServiceClient::new(Channel::connect(&endpoint, security, PAGE).await?);
            let table = client.routing(pb::RoutingRequest { known_epoch: 0 }).await?;
            anyhow::Ok(Table(table.into_inner()))
        };
        let asked = tokio::time::timeout(PAGE, ask).await;
        asked
            .map_err(anyhow::Error::from)
            .flatten()
            .with_context(|| format!("the table of {address}"))
    }

    /// Its nodes. The ports for Redis clients are not among what it tells.
    pub fn nodes(&self, clients: &Arc<ClientSettings>) -> Vec<Node> {
        let node = |node: &pb::RoutingNode| Node {
            name: format!("node {}", node.node_id),
            grpc: node.grpc_address.clone(),
            http: node.http_address.clone(),
            resp: None,
            clients: Arc::clone(clients),
        };
        self.0.nodes.iter().map(node).collect()
    }

    /// It grows with every change.
    pub fn epoch(&self) -> u64 {
        self.0.epoch
    }

    /// Shards that have slots.
    pub fn shard_count(&self) -> usize {
        BTreeSet::from_iter(self.0.slots.iter().map(|range| range.shard_id)).len()
    }

    /// Whether the node with this id leads a shard.
    pub fn is_leader(&self, node_id: u64) -> bool {
        self.0.shards.iter().any(|shard| shard.leader == node_id)
    }

    /// Whether each shard is led by its first replica.
    pub fn has_preferred_leaders(&self) -> bool {
        self.0.shards.iter().all(|shard| shard.replicas.first() == Some(&shard.leader))
    }

    /// The slot of a key.
    pub fn slot_of(key: &str) -> u32 {
        u32::from(slot_of(key.as_bytes()).0)
    }

    /// The shard of a key.
    pub fn shard_of(&self, key: &str) -> Option<u32> {
        let slot = Table::slot_of(key);
        let owner = self.0.slots.iter().find(|range| (range.first..=range.last).contains(&slot));
        owner.map(|range| range.shard_id)
    }
}
