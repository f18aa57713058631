//! Three shards that are led by three nodes, and a rule that delays chosen messages of batches.
//!
//! The leader of shard `C` coordinates. In commands, `@a`, `@b` and `@c` stand for a key of each shard.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{FrameKind, Handler, PeerRefusal};
use raftcache_core::types::request::ShardSpan;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    CallerRequestId, Error, Fingerprint, GroupId, NodeId, RequestId, Sent, ShardId,
};
use raftcache_raft::cross_shard::Message;
use raftcache_raft::shard_group::ShardGroup;
use raftcache_service::{Operation, Request, Response};
use tokio::time::sleep;

use super::requests::{command, transaction, values};
use super::unlocked;
use crate::cluster::Cluster;
use crate::disks::until;
use crate::plan::Plan;
use crate::run::{formed, started};

pub const C: ShardId = ShardId(0);
pub const A: ShardId = ShardId(1);
pub const B: ShardId = ShardId(2);
/// Enough for a batch, and too short for a hold to lapse.
pub const BRIEF: Duration = Duration::from_millis(80);
pub const PATIENT: Duration = Duration::from_secs(20);

/// Whether a message to a shard waits. A leader's messages to its own shard never do.
pub type DelayRule = fn(ShardId, &Message) -> bool;
type SharedRule = Arc<Mutex<Box<dyn Fn(ShardId, &Message) -> bool + Send>>>;

/// Keys of a shard. The first ones have different slots.
pub fn keys_of(cluster: &Cluster, shard: ShardId) -> impl Iterator<Item = String> {
    let (table, names) = (cluster.table().unwrap(), (0..1_000).map(|number| format!("k{number}")));
    names.filter(move |name| table.owner(slot_of(name.as_bytes())) == Some(shard))
}

struct DelayingHandler {
    handler: Arc<dyn Handler>,
    rule: SharedRule,
}

impl Handler for DelayingHandler {
    fn handle(
        &self,
        from: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        let (handler, rule) = (Arc::clone(&self.handler), Arc::clone(&self.rule));
        Box::pin(async move {
            if kind == FrameKind::CrossShard {
                let (message, _) = Message::decode(payload.clone()).unwrap();
                let waits = || (*rule.lock())(group.shard().unwrap(), &message);
                while waits() {
                    sleep(Duration::from_millis(5)).await;
                }
            }
            handler.handle(from, group, kind, payload).await
        })
    }
}

pub struct Stage {
    pub cluster: Arc<Cluster>,
    /// Both by shard.
    nodes: [u64; 3],
    keys: [String; 3],
    rule: SharedRule,
    began: Instant,
}

impl Stage {
    /// With one replica the shards are in memory, so that each can be lost alone.
    pub async fn new(replicas: u64) -> Stage {
        let delay = Duration::from_micros(100)..Duration::from_millis(1);
        let plan =
            Plan { replicas, durable: replicas > 1, delay, reorder: false, ..Plan::steady(2, 3) };
        let cluster = started(plan).await.unwrap();
        let table = cluster.table().unwrap();
        let nodes = [C, A, B].map(|shard| table.shards[&shard].replicas[0].node.0);
        assert_eq!(BTreeSet::from(nodes).len(), 3, "{nodes:?}");
        let leaders = || [C, A, B].map(|shard| cluster.leader_of(GroupId::of_shard(shard)));
        until("the preferred leaders", || leaders() == nodes.map(Some)).await;
        let keys = [C, A, B].map(|shard| keys_of(&cluster, shard).next().unwrap());
        let rule: SharedRule = Arc::new(Mutex::new(Box::new(|_, _| false)));
        for id in nodes {
            let handler = Arc::clone(&cluster.life(id).unwrap().handler);
            let delaying = DelayingHandler { handler, rule: Arc::clone(&rule) };
            cluster.network.register(NodeId(id), Arc::new(delaying));
        }
        let stage = Stage { cluster, nodes, keys, rule, began: now() };
        stage.run("set @a 0; set @b 0; set @c 0", PATIENT).await.unwrap();
        unlocked(&stage.cluster).await.unwrap();
        stage
    }

    /// Replaces the rule. The messages that the new one does not delay arrive.
    pub fn delay(&self, rule: impl Fn(ShardId, &Message) -> bool + Send + 'static) {
        *self.rule.lock() = Box::new(rule);
    }

    pub fn deliver_all(&self) {
        self.delay(|_, _| false);
    }

    /// The shard's first leader.
    pub fn node(&self, shard: ShardId) -> u64 {
        self.nodes[usize::from(shard.0)]
    }

    pub fn group(&self, shard: ShardId) -> ShardGroup {
        let life = self.cluster.life(self.node(shard)).unwrap();
        life.service.registry().get(GroupId::of_shard(shard)).unwrap()
    }

    pub fn is_locked(&self, shard: ShardId) -> bool {
        !self.group(shard).locked_batches().is_empty()
    }

    pub fn with_keys(&self, text: &str) -> String {
        let [c, a, b] = &self.keys;
        text.replace("@a", a).replace("@b", b).replace("@c", c)
    }

    /// The one request id of a scenario.
    pub fn id(&self, is_retry: bool) -> Option<CallerRequestId> {
        let sent = if is_retry { Sent::First.again_after(now() - self.began) } else { Sent::First };
        Some(CallerRequestId {
            id: RequestId { session: 9, sequence: 1 },
            sent,
            fingerprint: Some(Fingerprint::MIN),
        })
    }

    /// Asks the node of shard `through`. Returns the numbers of the response.
    pub async fn send(
        &self,
        through: ShardId,
        operation: Operation,
        request_id: Option<CallerRequestId>,
        timeout: Duration,
    ) -> Result<Vec<i64>, Error> {
        let request = Request {
            operation,
            request_id,
            arrived: now(),
            deadline: now() + timeout,
            extension_s: 0,
            span: ShardSpan::Whole,
            trace: 0,
            is_redis: false,
            recipient: None,
            budget: ReplyBudget::default(),
        };
        let life = self.cluster.life(self.node(through)).unwrap();
        let response = life.serve(life.service.execute(request)).await.expect("the node runs")?;
        if let Response::Multi(steps) = &response {
            steps.iter().try_for_each(|step| step.clone().map(drop))?;
        }
        Ok(values(&response).concat())
    }

    /// Runs one command, or several as a transaction, through the coordinator's node.
    pub async fn run(&self, lines: &str, timeout: Duration) -> Result<Vec<i64>, Error> {
        let lines = self.with_keys(lines);
        let operation = if lines.contains(';') { transaction(&lines) } else { command(&lines) };
        self.send(C, operation, None, timeout).await
    }

    /// Restarts the only replica of a shard, and waits for its next generation.
    pub async fn lose(&self, shard: ShardId) {
        let before = self.cluster.generations()[&shard];
        Box::pin(self.cluster.restart(&[self.node(shard)])).await;
        until("a new generation", || self.cluster.generations()[&shard] > before).await;
        formed(&self.cluster).await.unwrap();
    }

    /// Lets the shards recover without the coordinator's `Finish`. Then `@a`, `@b` and `@c` must have these values.
    pub async fn ends_with(&self, expected: [i64; 3]) -> Result<(), String> {
        self.delay(|_, message| matches!(message, Message::Finish { .. }));
        unlocked(&self.cluster).await?;
        self.deliver_all();
        let read = transaction(&self.with_keys("get @a; get @b; get @c"));
        let found = self.send(A, read, None, PATIENT).await;
        require(found == Ok(expected.to_vec()), &format!("the values are not {expected:?}"), &found)
    }
}

pub fn require(holds: bool, problem: &str, seen: &dyn std::fmt::Debug) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("{problem}: {seen:?}")) }
}
