//! Two nodes and two shards over real machines, without Raft: each node leads one shard and has no
//! replica of the other. What is about the other shard is forwarded, through the real codec.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_base::transport::{self, FrameKind, Transport};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::slot_set::SlotSet;
use raftcache_core::types::*;

use super::fake::table;
use crate::testing::{MachineGroup, MachineGroupOptions, MachineGroupState, standalone};
use crate::*;

/// Which shard owns a slot: odd ones and even ones.
fn owner(slot: u16) -> ShardId {
    ShardId(slot % 2)
}

#[derive(Default)]
struct Net {
    services: Mutex<BTreeMap<NodeId, Service<MachineGroup>>>,
    /// Largest answer that passed.
    answer_bytes: Mutex<usize>,
    frames: Mutex<usize>,
    lost_kind: Mutex<Option<FrameKind>>,
}

struct Wire {
    node: NodeId,
    net: Arc<Net>,
}

impl std::fmt::Debug for Wire {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Wire({})", self.node)
    }
}

impl Transport for Wire {
    fn call(
        &self,
        to: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
        _deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, transport::Error>> {
        let (net, from) = (Arc::clone(&self.net), self.node);
        Box::pin(async move {
            let service = net.services.lock()[&to].clone();
            *net.frames.lock() += 1;
            if *net.lost_kind.lock() == Some(kind) {
                return Err(transport::Error::Refused { peer: to, detail: "lost".to_owned() });
            }
            let answer = match kind {
                FrameKind::Forward => service.handle_forward(from, group, payload).await,
                FrameKind::Feed => service.feed_hub().handle(group, payload).await,
                _ => service.waiters().unwrap().handle(from, group, kind, payload).await,
            };
            let answer =
                answer.map_err(|error| transport::Error::Refused { peer: to, detail: error.0 })?;
            let mut largest = net.answer_bytes.lock();
            *largest = (*largest).max(answer.len());
            Ok(answer)
        })
    }

    fn is_connected(&self, _peer: NodeId) -> bool {
        true
    }

    fn set_address(&self, _peer: NodeId, _address: &str) {}

    fn call_address(
        &self,
        _address: &str,
        _kind: FrameKind,
        _payload: Bytes,
        _deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, transport::Error>> {
        unreachable!("the service calls no addresses")
    }
}

/// Node 1 leads shard 0, node 2 shard 1.
pub(crate) struct Pair {
    pub(crate) nodes: Vec<Service<MachineGroup>>,
    pub(crate) groups: Vec<MachineGroup>,
    pub(crate) metrics: Vec<Arc<Metrics>>,
    pub(crate) tables: Vec<watch::Sender<Arc<RoutingTable>>>,
    net: Arc<Net>,
}

fn table_of_two() -> RoutingTable {
    let mut table = table(1, &[1]);
    let second = table.shards[&ShardId(0)].clone();
    table.shards.insert(ShardId(1), second);
    let placed = table.shards.get_mut(&ShardId(1)).expect("inserted above");
    placed.replicas[0].node = NodeId(2);
    table.slots = (0..SLOTS).map(owner).collect();
    table
}

impl Pair {
    pub(crate) fn new() -> Self {
        Pair::with_options(&Options::default())
    }

    /// A request may have values of 1 MiB, replies of 2 MiB, and 64 MiB of work.
    pub(crate) fn with_lowest_limits() -> Self {
        let pair = Pair::new();
        let sizes = SizeLimits { value_bytes: 1, request_bytes: 1, ..SizeLimits::NONE };
        let settings = SetEviction { sizes, ..SetEviction::default() };
        for group in &pair.groups {
            group.state.lock().apply(vec![Command::SetEviction(settings).into()]);
        }
        pair.change_table(|table| (table.memory.value_bytes, table.memory.request_bytes) = (1, 1));
        pair
    }

    pub(crate) fn with_options(options: &Options) -> Self {
        let net = Arc::new(Net::default());
        let mut pair = Pair {
            nodes: Vec::new(),
            groups: Vec::new(),
            metrics: Vec::new(),
            tables: Vec::new(),
            net: Arc::clone(&net),
        };
        for shard in [ShardId(0), ShardId(1)] {
            let node = NodeId(u64::from(shard.0) + 1);
            let owned: SlotSet =
                (0..SLOTS).filter(|slot| owner(*slot) == shard).map(Slot).collect();
            let group = MachineGroup::new(MachineGroupOptions {
                leader: node,
                owned,
                wall_clock: false,
                yields: true,
                records: true,
                fills_busy: true,
                ..MachineGroupOptions::default()
            });
            let registry = Registry::default();
            registry.insert(GroupId::of_shard(shard), group.clone());
            let (sender, table) = watch::channel(Arc::new(table_of_two()));
            let metrics = Metrics::new();
            let service = Service::new(ServiceParts {
                options: options.clone(),
                transport: Arc::new(Wire { node, net: Arc::clone(&net) }),
                ..standalone(node, registry, table, Arc::clone(&metrics))
            });
            net.services.lock().insert(node, service.clone());
            pair.nodes.push(service);
            pair.groups.push(group);
            pair.metrics.push(metrics);
            pair.tables.push(sender);
        }
        pair
    }

    /// Runs an operation at a node, 0 or 1.
    pub(crate) async fn ask(&self, node: usize, operation: Operation) -> Result<Response, Error> {
        self.ask_as(node, operation, None).await
    }

    /// Runs an operation at node 0 or 1, under the caller's request id.
    pub(crate) async fn ask_as(
        &self,
        node: usize,
        operation: Operation,
        request_id: Option<RequestId>,
    ) -> Result<Response, Error> {
        self.ask_named(node, operation, request_id.map(Into::into), &ReplyBudget::default()).await
    }

    /// Runs an operation at node 0 or 1, with a reply budget.
    pub(crate) async fn ask_in(
        &self,
        node: usize,
        operation: Operation,
        budget: &ReplyBudget,
    ) -> Result<Response, Error> {
        self.ask_named(node, operation, None, budget).await
    }

    /// Both.
    pub(crate) async fn ask_named(
        &self,
        node: usize,
        operation: Operation,
        request_id: Option<CallerRequestId>,
        budget: &ReplyBudget,
    ) -> Result<Response, Error> {
        let (arrived, deadline) = (now(), now() + Duration::from_secs(5));
        let budget = budget.clone();
        let request = Request {
            operation,
            request_id,
            arrived,
            deadline,
            extension_s: 0,
            span: Default::default(),
            trace: 0,
            is_redis: false,
            recipient: None,
            budget,
        };
        self.nodes[node].execute(request).await
    }

    /// Has the group of a node, 0 or 1, give those of these slots that it owns to the other one, at once.
    pub(crate) fn give(&self, from: usize, slots: &SlotSet) {
        let mut both = [&self.groups[from], &self.groups[1 - from]].map(|group| group.state.lock());
        let [source, target] = &mut both;
        let own = source.machine.ownership().owned();
        let slots: SlotSet = slots.iter().filter(|slot| own.contains(*slot)).collect();
        if slots.is_empty() {
            return;
        }
        let epoch = self.tables[from].borrow().epoch;
        let migration = MigrationId(epoch.0);
        let log = |state: &mut MachineGroupState, step| {
            let command =
                Command::Migrate(Migrate { migration, slots: slots.clone(), epoch, step });
            let replies = state.apply(vec![command.into()]);
            assert_eq!(replies, [Reply::Done]);
        };
        log(target, MigrationStep::Begin);
        source.machine.follow(migration, slots.clone());
        let mut number = 0;
        while source.machine.lag(migration).is_some_and(|behind| behind.unread) {
            let parts = source.machine.next_parts(migration, number).expect("it is followed");
            number += parts.len() as u32;
            parts.into_iter().for_each(|part| log(target, MigrationStep::Stage(part)));
        }
        log(source, MigrationStep::Fence);
        let rest = source.machine.take_final_delta(migration).expect("it is fenced");
        let (parts, manifest) = rest.into_parts(number);
        parts.into_iter().for_each(|part| log(target, MigrationStep::Stage(part)));
        log(target, MigrationStep::Seal(manifest));
        log(target, MigrationStep::Own);
        while source.machine.ownership().slot_state(migration).is_some() {
            log(source, MigrationStep::Drop);
        }
        drop(both);
        self.change_table(|table| {
            table.epoch.0 += 1;
            for slot in slots.iter() {
                table.slots[usize::from(slot.0)] = ShardId(1 - from as u16);
            }
        });
    }

    /// Another table at both nodes.
    pub(crate) fn change_table(&self, change: impl Fn(&mut RoutingTable)) {
        for sender in &self.tables {
            sender.send_modify(|table| change(Arc::make_mut(table)));
        }
    }

    /// The frames that both nodes have sent.
    pub(crate) fn frames(&self) -> usize {
        *self.net.frames.lock()
    }

    /// From now on, frames of this kind do not arrive.
    pub(crate) fn lose(&self, kind: FrameKind) {
        *self.net.lost_kind.lock() = Some(kind);
    }

    pub(crate) fn largest_answer(&self) -> usize {
        *self.net.answer_bytes.lock()
    }

    /// How often both nodes refused something for this limit.
    pub(crate) fn refused(&self, limit: &str) -> u64 {
        self.metrics.iter().map(|metrics| metrics.refused.with_label_values(&[limit]).get()).sum()
    }

    /// Writes that went through the logs of both.
    pub(crate) fn writes(&self) -> usize {
        self.groups.iter().map(|group| group.state.lock().writes.len()).sum()
    }
}
