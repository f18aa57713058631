//! Moves under the limit in entries and under the shard memory. Two hash tags fit their own shards, and then meet in one.

use std::time::Duration;

use bytes::Bytes;
use raftcache_core::cluster::eviction_config::{EvictionChange, SHARD_MEMORY_MIN};
use raftcache_core::cluster::quota_policy::CacheLimit;
use raftcache_core::cluster::ring;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::ShardId;
use raftcache_core::types::slot::slot_of;
use raftcache_service::ShardUsage;

use super::dataset::{Dataset, FAST_WRITERS, LOST, SMALL_BATCHES};
use super::operator::{Operator, Step};
use super::policies::set;
use super::{SHARDS, overwrite_under_faults, plan, try_seeds};
use crate::book::Book;
use crate::disks::until;
use crate::run::{in_virtual_time, started};

const LIMITS: [CacheLimit; 2] = [CacheLimit::Entries, CacheLimit::ShardMemory];
/// Too short to spill. With its key, a value takes 320 logical bytes.
const VALUE_BYTES: u64 = 240;
/// 55 % of the smallest shard memory.
const KEYS_OF_TAG: u64 = 450;
/// Virtual time in which an overdrawn shard has looked at the others several times.
const SETTLES: Duration = Duration::from_secs(5);

/// A tag of `shard` that the next new shard takes.
fn leaving_tag(table: &RoutingTable, shard: u16) -> String {
    let target = ring::rebalance(&table.slots, &Vec::from_iter((0..=SHARDS).map(ShardId)));
    let leaves = |tag: &String| {
        let slot = usize::from(slot_of(tag.as_bytes()).0);
        (table.slots[slot], target[slot]) == (ShardId(shard), ShardId(SHARDS))
    };
    (0..u16::MAX).map(|number| format!("{{t{number}}}")).find(leaves).unwrap()
}

async fn moves(seed: u64, limit: CacheLimit) -> Result<Vec<String>, String> {
    let (cluster, book) = (started(plan(seed)).await?, Book::new());
    let change = EvictionChange {
        entries_max: (limit == CacheLimit::Entries).then_some(8 * KEYS_OF_TAG),
        shard_memory: (limit == CacheLimit::ShardMemory).then_some(SHARD_MEMORY_MIN),
        ..EvictionChange::default()
    };
    set(&cluster, change).await?;
    let tags = Vec::from([0, 1].map(|shard| leaving_tag(&cluster.table().unwrap(), shard)));
    let keys =
        (0..2 * KEYS_OF_TAG).map(|n| Bytes::from(format!("{}{n}", tags[n as usize % 2]))).collect();
    let dataset = Dataset::of_keys(&cluster, &book, (tags, keys), VALUE_BYTES);
    let (mut operator, early) =
        (Operator::new(&cluster, &book, dataset.tag_slots()), dataset.len() - 20);
    dataset.insert(0..early, FAST_WRITERS).await?;
    dataset.verify("the writers").await?;
    operator.perform(Step::Add).await?;
    tokio::time::sleep(SETTLES).await;
    dataset.verify("a new shard").await?;
    set(&cluster, EvictionChange { policy: Some("lfu".parse()?), ..change }).await?;
    dataset.insert(early..dataset.len(), FAST_WRITERS).await?;
    dataset.verify("another policy and more keys").await?;
    Box::pin(overwrite_under_faults(&cluster, &book, &dataset, &mut operator)).await?;
    tokio::time::sleep(SETTLES).await;
    dataset.verify("a pause").await?;

    let keys = (0..8_000).map(|n| Bytes::from(format!("plain-{n}"))).collect();
    let flood = Dataset::of_keys(&cluster, &book, (Vec::new(), keys), VALUE_BYTES);
    flood.insert(0..flood.len(), SMALL_BATCHES).await?;
    let most = limit.of_cache(&cluster.table().unwrap(), operator.shards());
    let held = || ShardUsage::new(cluster.replicas()).held(limit).into_values().sum::<u64>();
    until("a full cache keeps its limit", || held() <= most).await;
    Ok(book.close(&cluster.plan).0)
}

#[test]
fn no_move_evicts_by_entries_or_shard_memory_while_there_is_room() {
    try_seeds(|seed| moves(seed, LIMITS[seed as usize % 2]));
}

#[test]
fn without_an_overdraft_a_new_shard_evicts() {
    let _disabled = disable(Safeguard::MovedKeysKept);
    for limit in LIMITS {
        let problem = in_virtual_time(1, Box::pin(moves(1, limit))).0.unwrap_err();
        assert!(problem.starts_with("after a new shard") && problem.contains(LOST), "{problem}");
    }
}
