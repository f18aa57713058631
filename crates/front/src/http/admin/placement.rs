//! `GET /admin/placement`: the owner of each slot, and the slots and replicas that have yet to move.

use axum::extract::State;
use axum::response::Response;
use raftcache_admin_model::SlotsPage;
use raftcache_base::runtime::task;
use raftcache_core::cluster::machine::preview::{Move, plan};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, NodeId, Reason, RoutingEpoch, ShardId, Slot};
use serde::Serialize;

use crate::http::handler::Shared;
use crate::http::problem::Problem;

#[derive(Serialize)]
struct PlacementPage {
    epoch: RoutingEpoch,
    ranges: Vec<OwnedRange>,
    slots: SlotsPage,
    moves: Vec<PendingMove>,
}

/// Adjacent slots with the same owner and target.
#[derive(Serialize)]
struct OwnedRange {
    first: u16,
    last: u16,
    shard: ShardId,
    /// The shard that they will migrate to.
    #[serde(skip_serializing_if = "Option::is_none")]
    target: Option<ShardId>,
}

#[derive(Serialize)]
struct PendingMove {
    /// Null for the controller.
    shard: Option<ShardId>,
    from: NodeId,
    to: NodeId,
    /// False while the move waits for others.
    running: bool,
}

pub(in crate::http) async fn page(State(http): Shared) -> Result<Response, Problem> {
    let shared = std::sync::Arc::clone(&http);
    // Planning thousands of moves would hold up a worker. The permit outlives a caller that gives up.
    let page = task::spawn_blocking(move || {
        let _permit = shared.admit_gather()?;
        PlacementPage::new(&shared.front.table())
    });
    let failed = |detail| Err(Reason::Internal { detail }.into());
    http.done(page.await.unwrap_or_else(|error| failed(error.to_string())))
}

impl PlacementPage {
    fn new(table: &RoutingTable) -> Result<Self, Error> {
        let pending = |Move { group, from, to }| {
            let replacing = table.group(group).and_then(|group| group.replacing);
            let running = replacing.is_some_and(|replacing| replacing.joins.node == to);
            PendingMove { shard: group.shard(), from, to, running }
        };
        let plan = plan(table, None).map_err(|detail| Reason::Internal { detail })?;
        Ok(PlacementPage {
            epoch: table.epoch,
            ranges: ranges(table),
            slots: SlotsPage::new(table),
            moves: plan.moves.into_iter().map(pending).collect(),
        })
    }
}

fn ranges(table: &RoutingTable) -> Vec<OwnedRange> {
    let mut ranges: Vec<OwnedRange> = Vec::new();
    for (&shard, slot) in table.slots.iter().zip(0..) {
        let target = table.target_of(Slot(slot)).filter(|target| *target != shard);
        match ranges.last_mut() {
            Some(range) if (range.shard, range.target) == (shard, target) => range.last = slot,
            _ => ranges.push(OwnedRange { first: slot, last: slot, shard, target }),
        }
    }
    ranges
}
