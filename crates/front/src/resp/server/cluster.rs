//! `CLUSTER`: which node leads which slots.
//!
//! Cluster clients know nodes as masters, which serve slots, and replicas of one master each. Here a
//! node leads some shards and follows others, so every node that leads anything is shown as the master
//! of the slots it leads. In `CLUSTER SLOTS` a node is shown as a replica only if it leads nothing: clients
//! that keep one role a node would otherwise take a master for a replica. One that should lead and does not
//! is about to stop, has just started or is gone, and is not shown there: clients keep a connection to each node
//! they are shown, and some ask a broken one first where everybody is, and give up.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::command_table;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::parse::{is, parse_i64, printable};
use raftcache_core::redis::plan::Plan;
use raftcache_core::redis::plan::lowering::unexpected_reply;
use raftcache_core::redis::row::Row;
use raftcache_core::shard::keyspace::{slot_position, slot_position_last};
use raftcache_core::types::RespValue;
use raftcache_core::types::limits::SCAN_KEYS_MAX;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Answer, Consistency, Database, Error, Level, NodeId, Query, SLOTS, Scan, ShardAnswer, ShardId,
    Size, Slot,
};
use raftcache_service::metrics::ServiceMetrics;
use raftcache_service::{Operation, Response};

use crate::publishing::count_reply;
use crate::resp::action::Action;
use crate::resp::dispatch;
use crate::resp::master_scan::slots_version;
use crate::resp::redirect::{address, master};
use crate::resp::session::Session;
use crate::resp::shared::Resp;

pub(super) fn run(resp: &Resp, session: &mut Session, command: &Row, args: &[Bytes]) -> Action {
    if resp.is_standalone() {
        return Action::error("ERR This instance has cluster support disabled");
    }
    if matches!(command.name, "cluster|slots" | "cluster|shards" | "cluster|nodes") {
        let metrics = &resp.metrics.of::<ServiceMetrics>().balance;
        metrics.topology_requests.inc();
        let is_first = session.slots_read.replace(slots_version(resp)).is_none();
        if is_first && resp.is_standalone_at(Level::MAX) {
            metrics.plain_cluster_clients.inc();
        }
    }
    let map = || Topology::of(resp);
    Action::Reply(match command.name {
        "cluster|slots" => map().slots(),
        "cluster|shards" => map().shards(),
        "cluster|nodes" => RespValue::verbatim(map().nodes()),
        "cluster|info" => RespValue::verbatim(map().info()),
        "cluster|replicas" | "cluster|slaves" => map().replicas(&args[2]),
        "cluster|myid" | "cluster|myshardid" => RespValue::text(map().id(resp.node)),
        "cluster|keyslot" => {
            let key = args.get(2).map(|key| i64::from(slot_of(key).0));
            RespValue::Integer(key.unwrap_or(0))
        }
        "cluster|countkeysinslot" => return count_keys(session.database, args),
        "cluster|getkeysinslot" => return get_keys(session.database, args),
        name => RespValue::error(format!("ERR '{name}' is not served here")),
    })
}

/// `CLUSTERSCAN`: a `SCAN` of one slot or of all, also on the cluster port.
pub(super) fn scan(
    resp: &Resp,
    session: &mut Session,
    args: &[Bytes],
) -> Result<Action, RespValue> {
    let (mut of_scan, mut only) = (args[..2].to_vec(), None);
    for option in args[2..].chunks(2) {
        match option {
            [keyword, number] if is(keyword, "slot") => {
                let Ok(Some(slot)) = slot(Some(number)) else {
                    return Err(RespValue::error("ERR Invalid or out of range slot"));
                };
                if only.replace(slot).is_some() {
                    return Err(RespValue::error("ERR SLOT option can only be specified once"));
                }
            }
            other => of_scan.extend_from_slice(other),
        }
    }
    let context = dispatch::context(resp, session, false);
    let mut plan =
        command_table::find(b"scan").expect("SCAN has a row").plan(&of_scan, &context)?;
    if let Some(slot) = only {
        plan.restrict_to_slots(|| [slot].into_iter().collect());
    }
    Ok(Action::Plan(plan, context.consistency))
}

fn slot(arg: Option<&Bytes>) -> Result<Option<Slot>, RespValue> {
    let number = arg.map_or(Ok(-1), |arg| parse_i64(arg))?;
    Ok(u16::try_from(number).ok().filter(|slot| *slot < SLOTS).map(Slot))
}

fn count_keys(database: Database, args: &[Bytes]) -> Action {
    let slot = match slot(args.get(2)) {
        Ok(Some(slot)) => slot,
        Ok(None) => return Action::error("ERR Invalid slot"),
        Err(error) => return Action::Reply(error),
    };
    let render = |result: Result<Response, Error>| match result {
        Ok(Response::Shard(ShardAnswer::Read { answer: Answer::Size(keys), .. })) => {
            count_reply(keys)
        }
        other => unexpected_reply(other),
    };
    read(Query::Size(Size { database, ..Size::of_slot(slot) }), render)
}

fn get_keys(database: Database, args: &[Bytes]) -> Action {
    let (slot, count) = match (slot(args.get(2)), args.get(3).map_or(Ok(-1), |arg| parse_i64(arg)))
    {
        (Ok(Some(slot)), Ok(count @ 0..)) => (slot, count),
        (Ok(_), Ok(_)) => return Action::error("ERR Invalid slot or number of keys"),
        (Err(error), _) | (_, Err(error)) => return Action::Reply(error),
    };
    let Some(keys_max) = u32::try_from(count).ok().filter(|count| *count > 0) else {
        return Action::Reply(RespValue::Array(Vec::new()));
    };
    let (first, last) = (slot_position(slot), slot_position_last(slot));
    let slots = [slot].into_iter().collect();
    let keys_max = keys_max.min(SCAN_KEYS_MAX);
    let render = move |result: Result<Response, Error>| match result {
        Ok(Response::Shard(ShardAnswer::Read { answer: Answer::Keys(keys), .. })) => {
            let keys = keys.keys.into_iter().take(keys_max as usize);
            RespValue::Array(keys.map(RespValue::Bulk).collect())
        }
        Ok(_) => unexpected_reply(result),
        Err(error) => error_reply(&error),
    };
    read(
        Query::Scan(Scan { database, first, last, slots, keys_max, key_type: None, pattern: None }),
        render,
    )
}

fn read(
    query: Query,
    render: impl FnOnce(Result<Response, Error>) -> RespValue + Send + 'static,
) -> Action {
    let consistency = Consistency::Linearizable;
    let operation = Operation::read(query, consistency);
    Action::Plan(Plan::Operation { operation, render: Box::new(render) }, consistency)
}

/// This node's view of the cluster.
struct Topology {
    table: std::sync::Arc<RoutingTable>,
    node: NodeId,
    /// The [`master`] of each shard.
    leaders: BTreeMap<ShardId, NodeId>,
    /// Shards that nobody can serve: no majority of their replicas was heard of.
    lost: BTreeSet<ShardId>,
    /// Nodes that cannot be reached from here.
    away: BTreeSet<NodeId>,
}

impl Topology {
    fn of(resp: &Resp) -> Topology {
        let table = resp.front.table();
        let leader = |shard: ShardId| {
            let leader = master(resp, &table, shard)?;
            table.nodes.contains_key(&leader).then_some((shard, leader))
        };
        let leaders = table.active_shards().filter_map(leader).collect();
        let service = &resp.front.service;
        let shards = table.shards.keys().copied();
        let lost = shards.filter(|shard| !service.has_quorum(*shard)).collect();
        let nodes = table.nodes.keys().copied();
        let away = nodes.filter(|node| !service.is_connected(*node)).collect();
        Topology { leaders, lost, away, node: resp.node, table }
    }

    /// Ranges of slots, first and last, and who leads them.
    fn ranges(&self) -> Vec<(u16, u16, NodeId)> {
        let mut ranges: Vec<(u16, u16, NodeId)> = Vec::new();
        for (slot, owner) in (0..SLOTS).zip(&self.table.slots) {
            let Some(leader) = self.leaders.get(owner) else { continue };
            match ranges.last_mut() {
                Some((_, last, node)) if *node == *leader && *last + 1 == slot => *last = slot,
                _ => ranges.push((slot, slot, *leader)),
            }
        }
        ranges
    }

    /// Forty digits, as Redis has them: the node's number and the name of its store.
    fn id(&self, node: NodeId) -> String {
        let store = self.table.nodes.get(&node).map_or(0, |info| info.store_id);
        format!("{:08x}{store:032x}", node.0)
    }

    /// Nodes that can be reached, lead nothing, and are not to lead anything either.
    fn followers(&self) -> BTreeSet<NodeId> {
        let preferred = self
            .table
            .active_shards()
            .filter_map(|shard| self.table.shards[&shard].replicas.first());
        let mut leading: BTreeSet<NodeId> = preferred.map(|replica| replica.node).collect();
        leading.extend(self.leaders.values());
        let nodes = self.table.nodes.keys().copied();
        nodes.filter(|node| !leading.contains(node) && !self.away.contains(node)).collect()
    }

    /// None, because `nodes` shows only masters.
    fn replicas(&self, id: &[u8]) -> RespValue {
        match self.table.nodes.keys().any(|node| self.id(*node).as_bytes() == id) {
            true => RespValue::Array(Vec::new()),
            false => RespValue::error(format!("ERR Unknown node {}", printable(id))),
        }
    }

    fn slots(&self) -> RespValue {
        let followers = self.followers();
        let replicas = |first: u16| {
            let owner = self.table.owner(Slot(first));
            let placement = owner.and_then(|shard| self.table.shards.get(&shard));
            let nodes = placement.map(|p| p.replicas.as_slice()).unwrap_or_default();
            nodes.iter().map(|r| r.node).filter(|node| followers.contains(node)).collect::<Vec<_>>()
        };
        let range = |(first, last, leader): (u16, u16, NodeId)| {
            let mut entry = vec![
                RespValue::Integer(i64::from(first)),
                RespValue::Integer(i64::from(last)),
                self.endpoint(leader)?,
            ];
            entry.extend(replicas(first).into_iter().filter_map(|node| self.endpoint(node)));
            Some(RespValue::Array(entry))
        };
        RespValue::Array(self.ranges().into_iter().filter_map(range).collect())
    }

    /// A node in `CLUSTER SLOTS`; `None` if it cannot be reached.
    fn endpoint(&self, node: NodeId) -> Option<RespValue> {
        let (host, port) = address(self.table.nodes.get(&node)?)?;
        Some(RespValue::Array(vec![
            RespValue::text(host),
            RespValue::Integer(i64::from(port)),
            RespValue::text(self.id(node)),
            RespValue::Array(Vec::new()),
        ]))
    }

    fn shards(&self) -> RespValue {
        let ranges = self.ranges();
        let pair = |key: &str, value| (RespValue::text(key), value);
        let shard = |node: NodeId| {
            let led = ranges.iter().filter(|(.., leader)| *leader == node);
            let bounds = led.flat_map(|&(first, last, _)| [first, last]);
            let slots = Vec::from_iter(bounds.map(|slot| RespValue::Integer(slot.into())));
            let (host, port) = address(self.table.nodes.get(&node)?)?;
            let health = if self.away.contains(&node) { "fail" } else { "online" };
            let node = RespValue::Map(vec![
                pair("id", RespValue::text(self.id(node))),
                pair("port", RespValue::Integer(i64::from(port))),
                pair("ip", RespValue::text(host)),
                pair("endpoint", RespValue::text(host)),
                pair("role", RespValue::text("master")),
                pair("replication-offset", RespValue::Integer(0)),
                pair("health", RespValue::text(health)),
            ]);
            Some(RespValue::Map(vec![
                pair("slots", RespValue::Array(slots)),
                pair("nodes", RespValue::Array(vec![node])),
            ]))
        };
        RespValue::Array(self.table.nodes.keys().copied().filter_map(shard).collect())
    }

    fn nodes(&self) -> String {
        let ranges = self.ranges();
        let range = |&(first, last, _): &(u16, u16, NodeId)| match last > first {
            true => format!(" {first}-{last}"),
            false => format!(" {first}"),
        };
        let mut text = String::new();
        for (node, info) in &self.table.nodes {
            let Some((host, port)) = address(info) else { continue };
            let peer_port = info.peer_addr.rsplit_once(':').map_or("0", |(_, port)| port);
            let (flags, link) = match self.away.contains(node) {
                _ if *node == self.node => ("myself,master", "connected"),
                true => ("master,fail?", "disconnected"),
                false => ("master", "connected"),
            };
            let (id, epoch) = (self.id(*node), self.table.epoch.0);
            let slots: String =
                ranges.iter().filter(|(.., leader)| leader == node).map(range).collect();
            text.push_str(&format!(
                "{id} {host}:{port}@{peer_port} {flags} - 0 0 {epoch} {link}{slots}\n"
            ));
        }
        text
    }

    fn info(&self) -> String {
        let assigned = self.table.slots.len();
        let serves =
            |shard: &ShardId| self.leaders.contains_key(shard) && !self.lost.contains(shard);
        let served = self.table.slots.iter().filter(|owner| serves(owner)).count();
        let leads = |node: &&NodeId| self.leaders.values().any(|leader| leader == *node);
        let state = if served == usize::from(SLOTS) { "ok" } else { "fail" };
        let fields = [
            ("cluster_enabled", "1".to_owned()),
            ("cluster_state", state.to_owned()),
            ("cluster_slots_assigned", assigned.to_string()),
            ("cluster_slots_ok", served.to_string()),
            ("cluster_slots_pfail", "0".to_owned()),
            ("cluster_slots_fail", (assigned - served).to_string()),
            ("cluster_known_nodes", self.table.nodes.len().to_string()),
            ("cluster_size", self.table.nodes.keys().filter(leads).count().to_string()),
            ("cluster_current_epoch", self.table.epoch.0.to_string()),
            ("cluster_my_epoch", self.table.epoch.0.to_string()),
        ];
        fields.iter().map(|(name, value)| format!("{name}:{value}\r\n")).collect()
    }
}
