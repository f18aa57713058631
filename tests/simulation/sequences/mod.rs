//! Pipelines through the real Redis front end, over connections in memory.
//!
//! [`rounds`] counts what each shape of request costs. [`faults`] sends seeded pipelines of [`items`] under faults, and
//! [`rules`] arranges one history for each safeguard. [`checker`] judges the histories of both. [`waiting`] checks INV-10,
//! and [`giving_up`] that abandoned writes do not run late. [`over_shards`] has plain pipelines and listings.

mod atomic_reads;
mod checker;
mod faults;
mod giving_up;
mod items;
mod over_shards;
mod pop_notices;
mod read_transactions;
pub mod redis_client;
mod rounds;
mod rules;
mod unconfirmed_pops;
mod unlogged_reads;
mod waiting;

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{Order, TransferLeader};
use raftcache_core::cluster::table::LinearizableReads;
use raftcache_core::types::{GroupId, NodeId, ShardId};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::disks::until;
use crate::plan::Plan;

const LEADER: u64 = 1;
const FOLLOWER: u64 = 2;
/// A round trip between nodes: far above the step of timers, and far below a heartbeat.
const ROUND: Duration = ms(20);

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// With the limit that stops `Item::Stopped`.
fn steady(seed: u64, shards: u16) -> Plan {
    Plan { script_writes_max: Some(items::WRITES_MAX), ..Plan::steady(seed, shards) }
}

/// Only links take time, and a read needs a round.
fn fixed_delay(shards: u16) -> Plan {
    Plan {
        delay: ROUND / 2..ROUND / 2,
        reorder: false,
        durable: false,
        reads: LinearizableReads::Quorum,
        ..steady(2, shards)
    }
}

/// Makes `LEADER` lead every shard.
async fn gather_leaders(cluster: &Cluster) {
    let life = cluster.life(LEADER).unwrap();
    for shard in (0..cluster.plan.shards).map(ShardId) {
        let order = Order::TransferLeader(TransferLeader { shard, node: NodeId(LEADER) });
        life.service.order(order, now() + ms(30_000)).await.unwrap();
        until("the transfer", || cluster.leader_of(GroupId::of_shard(shard)) == Some(LEADER)).await;
    }
    // Virtual time, in which all nodes hear of the leaders.
    sleep(ms(2_000)).await;
}
