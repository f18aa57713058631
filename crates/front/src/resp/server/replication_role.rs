//! The cluster's role as `ROLE`, `HELLO` and `INFO replication` name it. Every node of a follower cluster is a replica.
//!
//! `CLUSTER NODES` and `CLUSTER SHARDS` list masters there too: cluster clients need one for each slot.
//!
//! On `listen.resp_sentinel`, a node has the role that the Sentinels give it.

use std::sync::Arc;

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{FollowedSource, RespValue};
use raftcache_service::NodeStatus;
use raftcache_service::follow::{FeederState, FeederStatus};
use raftcache_service::replica_counts::connected_followers;

use crate::resp::redirect::split_address;
use crate::resp::sentinel::HostPort;
use crate::resp::sentinel::view::{MonitoredNode, SentinelView};
use crate::resp::shared::{Resp, RespPortKind};

/// The Sentinels' view, if it decides this port's role.
fn sentinel_view(resp: &Resp) -> Option<Arc<SentinelView>> {
    let decides =
        resp.kind == RespPortKind::SentinelData && resp.front.table().follow.role.source.is_none();
    decides.then(|| resp.sentinel.port.view())
}

/// The master's address, if the Sentinels name this port as a replica. It is `?` and 0 until the node knows it.
fn sentinel_master(resp: &Resp) -> Option<HostPort> {
    let view = sentinel_view(resp).filter(|view| !view.has_master_role(resp.node))?;
    Some(view.master().map_or(("?".to_owned(), 0), MonitoredNode::address))
}

pub(super) fn is_sentinel_replica(resp: &Resp) -> bool {
    sentinel_master(resp).is_some()
}

fn sentinel_replicas(resp: &Resp) -> Vec<HostPort> {
    let Some(view) = sentinel_view(resp) else { return Vec::new() };
    let others = view.up().filter(|node| node.id != resp.node && node.has_data_port());
    others.map(MonitoredNode::address).collect()
}

fn connected_slaves(resp: &Resp) -> usize {
    connected_followers(&resp.front.table(), |node| resp.front.service.is_connected(node))
}

/// The fields of `INFO replication` from `role` to the list of replicas.
pub(super) fn info_fields(resp: &Resp, status: &NodeStatus) -> Vec<(String, String)> {
    // Clients pass this number to `WAIT`, so it counts the replicas of a shard, not the nodes.
    let count = connected_slaves(resp);
    let table = resp.front.table();
    if let Some(source) = &table.follow.role.source {
        let mut fields = follower_fields(source, status, &table);
        fields.push(("connected_slaves", count.to_string()));
        return fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    }
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    match sentinel_master(resp) {
        Some((host, port)) => vec![
            pair("role", "slave"),
            pair("master_host", &host),
            pair("master_port", &port.to_string()),
            pair("master_link_status", if port == 0 { "down" } else { "up" }),
            pair("master_last_io_seconds_ago", if port == 0 { "-1" } else { "0" }),
            pair("master_sync_in_progress", "0"),
            pair("slave_read_repl_offset", "0"),
            pair("slave_repl_offset", "0"),
            pair("slave_priority", "100"),
            pair("slave_read_only", "0"),
            pair("replica_announced", "1"),
            pair("connected_slaves", "0"),
        ],
        None => {
            let lines = (0..count).zip(sentinel_replicas(resp)).map(|(at, (host, port))| {
                (format!("slave{at}"), format!("ip={host},port={port},state=online,offset=0,lag=0"))
            });
            let head = [pair("role", "master"), pair("connected_slaves", &count.to_string())];
            head.into_iter().chain(lines).collect()
        }
    }
}

pub(super) fn hello_role(resp: &Resp) -> &'static str {
    let follows = resp.front.table().follow.role.source.is_some();
    if follows || sentinel_master(resp).is_some() { "replica" } else { "master" }
}

/// `ROLE`. Shards have no common offset, so it is 0.
pub(super) fn role(resp: &Resp) -> RespValue {
    let table = resp.front.table();
    if let Some(source) = &table.follow.role.source {
        return replica_role(
            host_and_port(source),
            link_state(&resp.front.service.status(), &table),
        );
    }
    if let Some((host, port)) = sentinel_master(resp) {
        return replica_role((&host, port), if port == 0 { "connect" } else { "connected" });
    }
    let replicas = sentinel_replicas(resp).into_iter().map(|(host, port)| {
        RespValue::Array([host, port.to_string(), "0".to_owned()].map(RespValue::text).into())
    });
    RespValue::Array(vec![
        RespValue::text("master"),
        RespValue::Integer(0),
        RespValue::Array(replicas.collect()),
    ])
}

fn replica_role((host, port): (&str, u16), link: &str) -> RespValue {
    RespValue::Array(vec![
        RespValue::text("slave"),
        RespValue::text(host),
        RespValue::Integer(port.into()),
        RespValue::text(link),
        RespValue::Integer(0),
    ])
}

fn follower_fields(
    source: &FollowedSource,
    status: &NodeStatus,
    table: &RoutingTable,
) -> Vec<(&'static str, String)> {
    let ((host, port), state) = (host_and_port(source), link_state(status, table));
    let lag_ms = FeederStatus::highest_lag_ms(&status.feeders);
    vec![
        ("role", "slave".to_owned()),
        ("master_host", host.to_owned()),
        ("master_port", port.to_string()),
        ("master_link_status", if state == "connected" { "up" } else { "down" }.to_owned()),
        ("master_sync_in_progress", u8::from(state == "sync").to_string()),
        ("slave_read_only", "1".to_owned()),
        ("raftcache_follow_state", table.follow.phase.name().to_owned()),
        ("raftcache_follow_source", source.grpc_addrs().to_owned()),
        ("raftcache_follow_lag_ms", lag_ms.map_or("-1".to_owned(), |ms| ms.to_string())),
    ]
}

/// Where the source serves Redis clients; `?` and 0 if that is unknown.
fn host_and_port(source: &FollowedSource) -> (&str, u16) {
    source.redis_addr().and_then(split_address).unwrap_or(("?", 0))
}

/// The worst state of the shards that this node leads, in the words of `ROLE`.
fn link_state(status: &NodeStatus, table: &RoutingTable) -> &'static str {
    let are_all = |states: &[FeederState]| {
        table.follow.role.is_fed && status.feeders.iter().all(|of| states.contains(&of.state))
    };
    if are_all(&[FeederState::Streaming]) {
        "connected"
    } else if are_all(&[FeederState::Streaming, FeederState::Copying]) {
        "sync"
    } else {
        "connect"
    }
}
