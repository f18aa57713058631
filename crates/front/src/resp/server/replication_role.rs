//! The cluster's role as `ROLE`, `HELLO` and `INFO replication` name it. Every node of a follower cluster is a replica.
//!
//! `CLUSTER NODES` and `CLUSTER SHARDS` list masters there too: cluster clients need one for each slot.

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{FollowedSource, RespValue};
use raftcache_service::NodeStatus;
use raftcache_service::follow::{FeederState, FeederStatus};

pub(super) fn hello_role(table: &RoutingTable) -> &'static str {
    if table.follow.role.source.is_some() { "replica" } else { "master" }
}

/// `ROLE`. Shards have no common offset, so it is 0.
pub(super) fn role(status: &NodeStatus, table: &RoutingTable) -> RespValue {
    let offset = RespValue::Integer(0);
    let Some(source) = &table.follow.role.source else {
        return RespValue::Array(vec![
            RespValue::text("master"),
            offset,
            RespValue::Array(Vec::new()),
        ]);
    };
    let (host, port) = host_and_port(source);
    RespValue::Array(vec![
        RespValue::text("slave"),
        RespValue::text(host),
        RespValue::Integer(port.into()),
        RespValue::text(link_state(status, table)),
        offset,
    ])
}

/// The first fields of `INFO replication`.
pub(super) fn info_fields(
    status: &NodeStatus,
    table: &RoutingTable,
) -> Vec<(&'static str, String)> {
    let Some(source) = &table.follow.role.source else {
        return vec![("role", "master".to_owned())];
    };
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
    let parts = source.redis_addr().and_then(|addr| addr.rsplit_once(':'));
    parts
        .and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)))
        .unwrap_or(("?", 0))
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
