//! Finds a node of the cluster that can do a job. All candidates are asked at once and the first that can wins, so a
//! paused or unreachable node delays nothing that another node can do.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use raftcache_admin_model::StatusPage;
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_client::pb::admin_service_client::AdminServiceClient;
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_client::shared::channel::Channel;
use raftcache_core::cluster::machine::alarms::{Alarm, AlarmKind};
use raftcache_core::types::ShardId;
use raftcache_core::types::limits::FRAME_BYTES_MAX;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Response, Status};

use crate::cluster_clock;
use crate::connection::target::{Admin, Target, denial, innermost, json, refused};
use crate::exit::Error;

/// Pause before a node that cannot do the job is asked again.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A connection that is silent for this long is pinged. That tells a paused node from one that writes a large snapshot.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A longer `--timeout-ms` replaces this minimum.
const PING_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// How long to wait for the controller to elect a leader.
pub(super) const ELECTION_WAIT: Duration = Duration::from_secs(10);
/// Deadline of one attempt at an order, which may wait for all shards.
const ORDER_TIMEOUT: Duration = Duration::from_secs(30);
/// The codes with which a cluster refuses a request for good.
pub(super) const REFUSALS: [Code; 3] =
    [Code::InvalidArgument, Code::OutOfRange, Code::FailedPrecondition];

/// A connection to a node of the right cluster.
#[derive(Clone, Debug)]
pub(super) struct NodeConnection {
    pub addr: String,
    channel: Channel,
}

impl NodeConnection {
    pub fn admin(&self) -> AdminServiceClient<Channel> {
        AdminServiceClient::new(self.channel.clone()).max_decoding_message_size(FRAME_BYTES_MAX)
    }
}

/// The addresses of one cluster's nodes.
#[derive(Debug)]
pub(super) struct Connections<'a> {
    target: &'a Target,
    cluster_id: String,
    is_follower: bool,
    /// Advertised gRPC addresses by node id.
    advertised: BTreeMap<u64, String>,
    /// The newest routing epoch that a node has shown.
    epoch_seen: Cell<u64>,
    /// The unacknowledged alarms of a lost majority that any node has shown.
    losses_seen: RefCell<BTreeMap<ShardId, Alarm>>,
    /// How long a new connection waits for a node that has stalled.
    ping_timeout: Duration,
    /// The node that took the last order.
    order_node: RefCell<Option<NodeConnection>>,
}

impl<'a> Connections<'a> {
    /// Learns the cluster from the first node of `--addr` that answers.
    pub async fn discover(target: &'a Target) -> anyhow::Result<Self> {
        let table = target.diagnosed_page().await?.table;
        if table.shards.is_empty() {
            return Err(Error::Unavailable("the cluster has not formed yet".to_owned()).into());
        }
        let advertised = table.nodes.into_iter().map(|node| (node.node.0, node.grpc_addr));
        Ok(Connections {
            is_follower: !table.follows.is_empty(),
            advertised: advertised.collect(),
            epoch_seen: Cell::new(table.epoch.0),
            ..Connections::of_cluster(target, table.cluster_id)
        })
    }

    /// Knows only the addresses of `target`, and asks no node yet.
    pub fn of_cluster(target: &'a Target, cluster_id: String) -> Self {
        Connections {
            target,
            cluster_id,
            is_follower: false,
            advertised: BTreeMap::new(),
            epoch_seen: Cell::default(),
            losses_seen: RefCell::default(),
            ping_timeout: target.timeout.max(PING_TIMEOUT_MIN),
            order_node: RefCell::default(),
        }
    }

    /// Lets the calls of later connections outlast a stall of this length. `first` still waits for no stalled node.
    pub fn outlast_stalls(&mut self, time: Duration) {
        self.ping_timeout = self.ping_timeout.max(time);
    }

    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Whether the cluster had a source at discovery. A stopped follower keeps its source, and refuses writes too.
    pub fn is_follower(&self) -> bool {
        self.is_follower
    }

    /// Warns of each shard that has lost its majority, until an operator acknowledges that. Returns their number,
    /// and forgets them.
    pub fn report_losses(&self) -> usize {
        let losses = self.losses_seen.take();
        losses.values().for_each(|alarm| eprintln!("warning: {alarm}"));
        losses.len()
    }

    /// The addresses of `--addr`, and the advertised ones of these nodes.
    pub fn addrs_of(&self, nodes: &[u64]) -> BTreeSet<String> {
        let advertised = nodes.iter().filter_map(|node| self.advertised.get(node));
        self.target.addrs.iter().chain(advertised).cloned().collect()
    }

    /// The addresses of `--addr`, and all advertised ones.
    pub fn all_addrs(&self) -> BTreeSet<String> {
        self.target.addrs.iter().chain(self.advertised.values()).cloned().collect()
    }

    /// The target with all known addresses, for connections on another thread.
    pub fn whole_target(&self) -> Target {
        let others = self.advertised.values().filter(|addr| !self.target.addrs.contains(addr));
        Target {
            addrs: self.target.addrs.iter().chain(others).cloned().collect(),
            ..self.target.clone()
        }
    }

    /// A routing table that is as new as any seen so far.
    pub async fn routing(&mut self) -> Result<pb::RoutingResponse, String> {
        let epoch_seen = self.epoch_seen.get();
        let fetch = async |node: NodeConnection, page: StatusPage| {
            if page.table.epoch.0 < epoch_seen {
                return Err("its routing table is outdated".to_owned());
            }
            let mut client = CacheServiceClient::new(node.channel);
            let answer = client.routing(pb::RoutingRequest { known_epoch: 0 }).await;
            Ok(answer.map_err(|status| describe(&status))?.into_inner())
        };
        let routing = self.first(&self.all_addrs(), fetch).await?;
        let nodes = routing.nodes.iter().map(|node| (node.node_id, node.grpc_address.clone()));
        self.advertised = nodes.collect();
        Ok(routing)
    }

    /// The result of `job` at the first node where it succeeds. While a node has not answered, the others are asked
    /// again: they may elect a leader meanwhile. The error names each address with its problem.
    pub async fn first<T>(
        &self,
        addrs: &BTreeSet<String>,
        job: impl AsyncFn(NodeConnection, StatusPage) -> Result<T, String>,
    ) -> Result<T, String> {
        let (job, limit) = (&job, self.target.timeout);
        let attempt = |addr: String, delay: Duration| async move {
            tokio::time::sleep(delay).await;
            let work = async {
                let (node, page) = self.connect(&addr).await?;
                job(node, page).await
            };
            let result = tokio::time::timeout(limit, work).await;
            let silent = || format!("no answer within {} ms", limit.as_millis());
            (addr, result.unwrap_or_else(|_| Err(silent())))
        };
        let mut attempts: FuturesUnordered<_> =
            addrs.iter().map(|addr| attempt(addr.clone(), Duration::ZERO)).collect();
        let mut problems = BTreeMap::new();
        while problems.len() < addrs.len() {
            match attempts.next().await.expect("each failed attempt is followed by another") {
                (_, Ok(found)) => return Ok(found),
                (addr, Err(problem)) => {
                    attempts.push(attempt(addr.clone(), POLL_INTERVAL));
                    problems.insert(addr, problem);
                }
            }
        }
        let problems = problems.iter().map(|(addr, problem)| format!("{addr}: {problem}"));
        Err(problems.collect::<Vec<_>>().join("; "))
    }

    /// Apart from `order`, so that it is compiled once for all types of orders.
    async fn any_node(&self, addrs: &BTreeSet<String>) -> Result<NodeConnection, String> {
        self.first(addrs, async |node: NodeConnection, _: StatusPage| Ok(node)).await
    }

    /// Sends an order that is safe to repeat, and changes the node after a failure. `done` is as for `refused`.
    pub async fn order<Q: Clone, A>(
        &self,
        message: Q,
        done: &str,
        call: impl AsyncFn(Admin, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, Error> {
        let (mut failed_at, mut addrs) = (None, self.all_addrs());
        loop {
            let node = match self.order_node.take() {
                Some(node) => Ok(node),
                None => self.any_node(&addrs).await,
            };
            addrs = self.all_addrs();
            let problem = match node {
                Err(problems) => problems,
                Ok(node) => {
                    let mut request = Request::new(message.clone());
                    request.set_timeout(ORDER_TIMEOUT);
                    let status = match call(node.admin(), request).await {
                        Ok(answer) => {
                            self.order_node.replace(Some(node));
                            return Ok(answer.into_inner());
                        }
                        Err(status) => status,
                    };
                    denial(&node.addr, &status).map_or(Ok(()), Err)?;
                    if REFUSALS.contains(&status.code()) && failed_at.is_none() {
                        return Err(refused(&status, done));
                    }
                    if addrs.len() > 1 {
                        addrs.remove(&node.addr);
                    }
                    format!("{}: {}", node.addr, describe(&status))
                }
            };
            if failed_at.get_or_insert_with(now).elapsed() > ELECTION_WAIT {
                return Err(Error::Unavailable(format!("{problem} (may have been {done})")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn connect(&self, addr: &str) -> Result<(NodeConnection, StatusPage), String> {
        let endpoint = Endpoint::from_shared(format!("http://{addr}"));
        let endpoint = endpoint
            .map_err(|error| innermost(&error))?
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(self.ping_timeout);
        let channel = Channel::connect(&endpoint, &self.target.security, self.target.timeout)
            .await
            .map_err(|error| innermost(&error))?;
        let node = NodeConnection { addr: addr.to_owned(), channel };
        let asked_at = now();
        let answer = node.admin().status(pb::StatusRequest {}).await;
        let answer = answer.map_err(|status| describe(&status))?.into_inner();
        let page: StatusPage = json(&answer.json).map_err(|error| error.to_string())?;
        // An advertised address such as 127.0.0.1:8080 may lead to another cluster from here.
        if page.table.cluster_id != self.cluster_id {
            return Err(format!("it is not a member of cluster {}", self.cluster_id));
        }
        cluster_clock::observe(&page, asked_at);
        self.epoch_seen.set(self.epoch_seen.get().max(page.table.epoch.0));
        let losses = page.table.alarms.iter().filter(|alarm| alarm.kind == AlarmKind::MajorityLost);
        self.losses_seen.borrow_mut().extend(losses.map(|alarm| (alarm.shard, alarm.clone())));
        Ok((node, page))
    }
}

/// Why a call failed: the node's message, or the fault of the connection.
pub(super) fn describe(status: &Status) -> String {
    std::error::Error::source(status).map_or_else(|| status.message().to_owned(), innermost)
}
