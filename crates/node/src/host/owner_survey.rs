//! Asks the shards' replicas for their slots, before a controller is forced (`raftcache_core::cluster::slot_owners`).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::{FrameKind, Transport as _};
use raftcache_core::cluster::slot_owners::OwnerReport;
use raftcache_core::shard::machine::Machine;
use raftcache_core::shard::migration::ownership::{Ownership, SlotState};
use raftcache_core::types::{GroupId, NodeId, ReplicaId, ShardId};

use crate::host::Host;

/// The payload of the status frame. Sent from level 6 on.
pub(crate) const QUESTION: &[u8] = b"owners";
/// A node that takes longer counts as down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

fn report_of(
    shard: ShardId,
    replica: ReplicaId,
    applied_index: u64,
    of: &Ownership,
) -> OwnerReport {
    let unfinished = of.moves().filter_map(|(migration, state)| {
        let is_source = matches!(state, SlotState::Fenced | SlotState::Dropping);
        Some((migration, of.moving(migration)?.clone(), is_source))
    });
    OwnerReport {
        shard,
        replica,
        applied_index,
        owned: of.owned().clone(),
        held: of.held(),
        unfinished: unfinished.collect(),
        last_migrations: of.last_migrations().map(|(slot, last)| (slot.0, last)).collect(),
    }
}

async fn own_reports(host: &Host) -> Vec<OwnerReport> {
    let mut reports = Vec::new();
    for (id, group) in host.registry.all() {
        let (Some(shard), replica) = (id.shard(), group.replica()) else { continue };
        let (id, applied) = (replica.key().replica, replica.progress().applied_index);
        let report = |machine: &Machine| report_of(shard, id, applied, machine.ownership());
        replica.machine_free().await;
        reports.push(replica.with_machine(report));
    }
    reports
}

pub(crate) async fn answer(host: &Host) -> Bytes {
    OwnerReport::encode_all(&own_reports(host).await).into()
}

/// The reports of all nodes that answer, and the nodes that do not. Those in `gone` are not asked.
pub(crate) async fn ask(
    host: &Host,
    gone: &BTreeSet<NodeId>,
) -> (Vec<OwnerReport>, BTreeSet<NodeId>) {
    let (table, until) = (host.current_table().unwrap_or_default(), now() + ANSWER_TIMEOUT);
    let peers = table.nodes.keys().filter(|node| **node != host.node && !gone.contains(node));
    let peers = Vec::from_iter(peers.copied());
    let asks = peers.iter().map(|node| {
        let question = Bytes::from_static(QUESTION);
        host.relay.call(*node, GroupId::CONTROLLER, FrameKind::Status, question, until)
    });
    let answers = join_all(Vec::from_iter(asks)).await;
    let mut reports = own_reports(host).await;
    let mut silent = BTreeSet::new();
    for (node, answer) in peers.into_iter().zip(answers) {
        if let Some(answer) = answer.ok().and_then(|answer| OwnerReport::decode_all(&answer)) {
            reports.extend(answer);
        } else {
            silent.insert(node);
        }
    }
    (reports, silent)
}
