//! Whether a command is answered here or its client sent to another node
//! (<https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/>, "MOVED Redirection").

use bytes::Bytes;
use raftcache_core::cluster::table::{NodeInfo, RoutingTable};
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::redis::server::ServerCommand;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{NodeId, RespValue, ShardId, SlotSet};
use raftcache_service::Execute;

use super::session::{Burst, Session};
use super::shared::{Resp, RespPortKind};

/// Redis's text where the keys of a command belong to several slots.
pub(super) const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";

#[inline]
pub(super) fn is_cluster_client(resp: &Resp, session: &Session) -> bool {
    resp.kind == RespPortKind::Cluster || session.is_redirected()
}

/// For a connection that takes redirects: `CROSSSLOT` if the keys span slots, `MOVED` if another node leads their
/// slot. Otherwise `None`.
///
/// On the cluster port, `EXEC` has the keys of its queue, as in Redis: the leader may have changed since they were
/// queued. The caller discards the transaction then.
pub(super) fn check(
    resp: &Resp,
    session: &mut Session,
    command: &Row,
    args: &[Bytes],
) -> Option<RespValue> {
    if !is_cluster_client(resp, session) {
        return None;
    }
    let may_be_stale = |command: &Row| session.readonly && command.has_flag("readonly");
    if resp.kind == RespPortKind::Cluster && is_exec(command) {
        let queued = &session.queue.as_ref().filter(|queue| !queue.dirty)?.requests;
        let keys = queued.iter().flat_map(|(command, args)| routed_keys(command, args));
        return check_keys(
            resp,
            &mut session.burst,
            keys,
            queued.iter().all(|(command, _)| may_be_stale(command)),
        );
    }
    check_keys(resp, &mut session.burst, routed_keys(command, args), may_be_stale(command))
}

/// A sharded channel has the position of a key, but every node serves it.
fn routed_keys<'a>(command: &Row, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
    use ServerCommand::{Publish, Subscribe, Unsubscribe};
    let has_channels =
        matches!(command.run, Run::Server(Publish(_) | Subscribe(_) | Unsubscribe(_)));
    command.keys_of(args).filter(move |_| !has_channels)
}

pub(super) fn is_exec(command: &Row) -> bool {
    matches!(command.run, Run::Server(ServerCommand::Exec))
}

fn check_keys<'a>(
    resp: &Resp,
    burst: &mut Burst,
    mut keys: impl Iterator<Item = &'a Bytes>,
    may_be_stale: bool,
) -> Option<RespValue> {
    let slot = slot_of(keys.next()?);
    if keys.any(|key| slot_of(key) != slot) {
        return Some(RespValue::error(CROSS_SLOT));
    }
    let table = &**burst.table.get_or_insert_with(|| resp.front.table());
    let shard = table.owner(slot)?;
    if burst.own_shards.contains(&shard) {
        return None;
    }
    let has_replica = || replicas(table, shard).any(|node| node == resp.node);
    let service = &*resp.front.service;
    let target = match leader(service, resp.node, table, shard) {
        Some(leader) => leader,
        // This node would not hear of the next leader. A replica does, and redirects the client again.
        None if resp.kind == RespPortKind::Cluster && !has_replica() => {
            connected_replica(service, table, shard)?
        }
        // The command waits for a leader and is forwarded, or fails with `CLUSTERDOWN`. Some clients do not retry
        // that error, so it is not sent at once.
        None => return None,
    };
    if target == resp.node {
        burst.own_shards.push(shard);
        return None;
    }
    if may_be_stale && has_replica() {
        return None;
    }
    let (host, port) = address(table.nodes.get(&target)?)?;
    Some(RespValue::error(format!("MOVED {} {host}:{port}", slot.0)))
}

/// The nodes on which a shard is placed, the preferred leader first.
fn replicas(table: &RoutingTable, shard: ShardId) -> impl Iterator<Item = NodeId> {
    let placed = table.shards.get(&shard).into_iter().flat_map(|placement| &placement.replicas);
    placed.map(|replica| replica.node)
}

fn connected_replica(
    service: &dyn Execute,
    table: &RoutingTable,
    shard: ShardId,
) -> Option<NodeId> {
    replicas(table, shard).find(|node| service.is_connected(*node))
}

/// The leader that a client may be sent to. One that is not connected has probably died.
///
/// A node without a replica only remembers who answered it last. That node is not named once it has lost its replica
/// too: the two could redirect to each other for ever.
fn leader(
    service: &dyn Execute,
    own: NodeId,
    table: &RoutingTable,
    shard: ShardId,
) -> Option<NodeId> {
    let leader = service.leader(shard)?;
    let is_current = || replicas(table, shard).any(|node| node == own || node == leader);
    let is_named = leader == own || (is_current() && service.is_connected(leader));
    is_named.then_some(leader)
}

/// The node that clients see as the master of a shard's slots: its leader, or else the replica that is most likely to
/// become it.
pub(super) fn master(resp: &Resp, table: &RoutingTable, shard: ShardId) -> Option<NodeId> {
    master_seen_by(&*resp.front.service, resp.node, table, shard)
}

/// The [`master`] of a shard in the view of node `own`, which runs `service`.
pub(super) fn master_seen_by(
    service: &dyn Execute,
    own: NodeId,
    table: &RoutingTable,
    shard: ShardId,
) -> Option<NodeId> {
    leader(service, own, table, shard)
        .or_else(|| connected_replica(service, table, shard))
        .or_else(|| replicas(table, shard).next())
}

/// The slots of which `CLUSTER SLOTS` shows this node as the master. A shard has a master during an election too, so
/// that a `FLUSHALL` to every master waits for that shard and does not skip it.
pub(super) fn own_slots(resp: &Resp) -> SlotSet {
    let table = resp.front.table();
    if table.slots.is_empty() {
        // The cluster has not formed. The command fails as on the plain port.
        return SlotSet::all();
    }
    let shards = table.shards.keys().copied();
    let own = shards.filter(|shard| master(resp, &table, *shard) == Some(resp.node));
    table.owned_by_any(&own.collect())
}

/// Where Redis clients reach a node. An IPv6 address has no brackets, as Redis prints it: what
/// follows the last colon is the port.
pub(super) fn address(info: &NodeInfo) -> Option<(&str, u16)> {
    split_address(&info.resp_addr)
}

pub(super) fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    Some((host, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::table::{ReplicaPlacement, ShardPlacement};
    use raftcache_core::types::{Generation, ReplicaId, SLOTS, Slot};

    use super::*;
    use crate::FrontLimits;
    use crate::resp::tests::{ask, cluster_port, front, place, session};

    const MOVED_A: &str = "-MOVED 15495 node2:7101\r\n";

    #[tokio::test]
    async fn the_cluster_port_always_redirects() {
        let (resp, _) = cluster_port(&[1, 2], &[2, 1]);
        let mut session = session(&resp);
        assert_eq!(ask(&resp, &mut session, &["GET b"]).await, "$-1\r\n");
        for line in ["GET a", "WATCH a", "EVAL return 1 a"] {
            assert_eq!(ask(&resp, &mut session, &[line]).await, MOVED_A, "{line}");
        }
        for line in ["CLIENT REDIRECT FORWARD", "CLIENT REDIRECT AUTO"] {
            assert!(ask(&resp, &mut session, &[line]).await.starts_with("-ERR "), "{line}");
            assert_eq!(ask(&resp, &mut session, &["GET a"]).await, MOVED_A);
        }
        let replies = ask(&resp, &mut session, &["READONLY", "GET a", "DEL a"]).await;
        assert_eq!(replies, format!("+OK\r\n$-1\r\n{MOVED_A}"));
    }

    #[tokio::test]
    async fn exec_is_redirected_and_discarded_after_a_leader_change() {
        let (resp, service) = cluster_port(&[1, 2], &[1, 2]);
        let mut session = session(&resp);
        let replies = ask(&resp, &mut session, &["MULTI", "GET a", "GET b", "EXEC"]).await;
        assert!(replies.ends_with(&format!("+QUEUED\r\n-{CROSS_SLOT}\r\n")), "{replies}");
        let replies = ask(&resp, &mut session, &["WATCH a", "MULTI", "DEL a"]).await;
        assert_eq!(replies, "+OK\r\n+OK\r\n+QUEUED\r\n");
        place(&service, &[1, 2], &[2, 1]);
        assert_eq!(ask(&resp, &mut session, &["EXEC"]).await, MOVED_A);
        assert!(session.queue.is_none() && session.watches.bytes() == 0);
        assert_eq!(service.seen.lock().len(), 1, "only WATCH was executed");
    }

    #[tokio::test]
    async fn no_client_is_sent_to_a_leader_that_is_not_connected() {
        let (resp, service) = cluster_port(&[3, 1], &[3, 2]);
        service.away.lock().push(NodeId(3));
        let mut session = session(&resp);
        assert_eq!(ask(&resp, &mut session, &["GET b"]).await, "$-1\r\n", "a replica waits");
        assert_eq!(ask(&resp, &mut session, &["GET a"]).await, MOVED_A);
        let slots = ask(&resp, &mut session, &["CLUSTER SLOTS"]).await;
        assert!(slots.contains("node2") && !slots.contains("node3"), "{slots}");
        assert_eq!(own_slots(&resp).ranges(), [(Slot(0), Slot(8191))]);
    }

    #[tokio::test]
    async fn a_node_owns_the_slots_that_it_leads() {
        let (resp, service) = cluster_port(&[2, 1], &[1, 2]);
        assert_eq!(own_slots(&resp).ranges(), [(Slot(8192), Slot(16383))]);
        place(&service, &[2, 3], &[3, 2]);
        assert!(own_slots(&resp).is_empty());
    }

    /// Redis prints an IPv6 address without brackets, also before a port.
    #[tokio::test]
    async fn an_ipv6_address_has_no_brackets() {
        let (resp, service) = front(FrontLimits::default());
        let resp = Resp { kind: RespPortKind::Cluster, ..resp };
        let info = NodeInfo {
            store_id: 1,
            peer_addr: "[fd00::2]:9001".to_owned(),
            resp_addr: "[fd00::2]:7001".to_owned(),
            ..NodeInfo::default()
        };
        let replicas = vec![ReplicaPlacement { node: NodeId(2), replica: ReplicaId(1) }];
        let generation = Generation::default();
        let placement = ShardPlacement::new(generation, 1, 1, replicas);
        *service.table.lock() = RoutingTable {
            nodes: [(NodeId(2), info)].into(),
            shards: [(ShardId(0), placement)].into(),
            slots: vec![ShardId(0); usize::from(SLOTS)],
            ..RoutingTable::default()
        };
        let mut session = session(&resp);
        let slots = ask(&resp, &mut session, &["CLUSTER SLOTS"]).await;
        assert!(slots.contains("\r\n$7\r\nfd00::2\r\n:7001\r\n"), "{slots}");
        let nodes = ask(&resp, &mut session, &["CLUSTER NODES"]).await;
        assert!(nodes.contains(" fd00::2:7001@9001 master "), "{nodes}");
        let shards = ask(&resp, &mut session, &["CLUSTER SHARDS"]).await;
        assert!(shards.contains("$8\r\nendpoint\r\n$7\r\nfd00::2\r\n"), "{shards}");
        let moved = ask(&resp, &mut session, &["GET a"]).await;
        assert_eq!(moved, "-MOVED 15495 fd00::2:7001\r\n");
    }
}
