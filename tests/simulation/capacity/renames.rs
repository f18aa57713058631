//! A large value is renamed through all shards of five full nodes, so it reaches nodes that did not hold it.

use std::collections::BTreeSet;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::feed::{Effect, EffectKind, FeedEvent, Filter};
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{EvictionPolicy, ShardId};
use raftcache_service::feed::{FeedWatch, WatchOptions, WatchStart, WatchUpdate};
use tokio::time::timeout_at;

use super::SHARDS;
use super::dataset::usage;
use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::run::simulate;
use crate::sequences::redis_client::RedisClient;

const MAXMEMORY: u64 = 4 << 20;
const VALUE_BYTES: usize = 8_000;
/// Above 1 MiB, so that the list is sent ahead of its commit.
const ELEMENTS: usize = 140;
const PATIENCE: Duration = Duration::from_secs(60);
/// Longer than a shard above its quota waits before it evicts.
const TRIM_WINDOW: Duration = Duration::from_secs(4);

/// An application that accounts for each of its small keys.
struct KeyAudit<'a> {
    cluster: &'a Cluster,
    client: RedisClient,
    watch: FeedWatch,
    /// The name of the list.
    list: String,
    /// Acknowledged, and not reported as evicted.
    keys: BTreeSet<String>,
    written: usize,
    refused: usize,
    evicted: usize,
}

/// All these names have one length, so that a rename adds no byte.
fn name_in(cluster: &Cluster, shard: u16) -> String {
    let table = cluster.table().unwrap();
    let mut names = (100..1_000).map(|number| format!("list{number}"));
    names.find(|name| table.owner(slot_of(name.as_bytes())) == Some(ShardId(shard))).unwrap()
}

/// A shard that has given quota to the list in another shard keeps its keys until their memory is needed.
fn bytes_above_quota(cluster: &Cluster, shard: ShardId) -> u64 {
    let replicas = cluster.replicas().into_iter().filter(|of| of.group.shard() == Some(shard));
    let bytes = replicas.map(|of| of.bytes).max().unwrap();
    bytes.saturating_sub(cluster.table().unwrap().shards[&shard].quota.bytes_max)
}

impl<'a> KeyAudit<'a> {
    async fn of_full_cache(cluster: &'a Cluster) -> Self {
        let mut client = RedisClient::to(cluster, 2);
        let list = name_in(cluster, 0);
        let push = format!("RPUSH {list}{}", format!(" {}", "e".repeat(VALUE_BYTES)).repeat(10));
        for _ in 0..ELEMENTS / 10 {
            client.must(std::slice::from_ref(&push)).await;
        }
        let options = WatchOptions {
            progress_interval: Duration::from_millis(250),
            ..WatchOptions::new(Filter::default(), WatchStart::Now)
        };
        let life = cluster.life(1).unwrap();
        let watch = life.serve(life.service.watch(options, now(), now() + PATIENCE)).await;
        let watch = watch.unwrap().unwrap();
        let keys = BTreeSet::new();
        let mut audit =
            KeyAudit { cluster, client, watch, list, keys, written: 0, refused: 0, evicted: 0 };
        audit.write(900).await;
        assert!(audit.check("the fill").await + audit.refused > 100, "the cache is full");
        audit
    }

    /// Writes new keys. The list stays in use, or it would be the first victim.
    async fn write(&mut self, count: usize) {
        let value = "v".repeat(VALUE_BYTES);
        for _ in 0..count / 10 {
            let keys = Vec::from_iter((self.written..).take(10).map(|at| format!("key{at}")));
            self.written += keys.len();
            let lines = Vec::from_iter(keys.iter().map(|key| format!("SET {key} {value}")));
            let replies = self.client.ask(&lines).await.unwrap();
            for (key, reply) in keys.into_iter().zip(replies) {
                if reply == ["OK"] {
                    self.keys.insert(key);
                } else {
                    assert!(reply[0].starts_with("-OOM "), "{reply:?}");
                    self.refused += 1;
                }
            }
            self.client.must(&[format!("LINDEX {} 0", self.list)]).await;
        }
    }

    async fn rename_to(&mut self, shard: u16) {
        let old = std::mem::replace(&mut self.list, name_in(self.cluster, shard));
        self.client.must(&[format!("RENAME {old} {}", self.list)]).await;
    }

    /// Reads the feed until evictions have ceased, and returns their number. Exactly those keys must be gone, and counted.
    async fn check(&mut self, after: &str) -> usize {
        let before = self.evicted;
        let deadline = now() + PATIENCE;
        let mut quiet_at = now() + TRIM_WINDOW;
        loop {
            let events = match timeout_at(deadline, self.watch.next()).await.unwrap().unwrap() {
                WatchUpdate::Progress { as_of } if as_of > quiet_at => break,
                WatchUpdate::Progress { .. } => continue,
                WatchUpdate::Changes(events) => events,
            };
            for event in &events {
                if let FeedEvent::Change { effect: Effect::Key(effect), .. } = event
                    && effect.kind == EffectKind::Evict
                {
                    let key = String::from_utf8_lossy(&effect.key);
                    assert!(self.keys.remove(&*key), "{key} is evicted after {after}");
                    self.evicted += 1;
                    quiet_at = now() + TRIM_WINDOW;
                }
            }
        }
        let evicted = self.evicted - before;
        println!("{after}: {evicted} evicted, {} left; {}", self.keys.len(), usage(self.cluster));
        let present = self.client.must(&["KEYS key*".to_owned()]).await;
        assert_eq!(BTreeSet::from_iter(present), self.keys, "after {after}");
        let length = self.client.must(&[format!("LLEN {}", self.list)]).await;
        assert_eq!(length, [ELEMENTS.to_string()]);
        let groups = self.cluster.groups();
        let leaders = groups.iter().map(|(_, group)| group.replica()).filter(|of| of.is_leader());
        let counted: u64 = leaders.map(|leader| leader.with_machine(Machine::removed).0).sum();
        assert_eq!(counted, self.evicted as u64, "after {after}");
        evicted
    }
}

/// Returns the number of keys that were evicted in all.
fn rename_and_write(eviction: EvictionPolicy) -> usize {
    let seed = crate::env("SEED").unwrap_or(2);
    let plan = Plan { nodes: 5, eviction, ..super::gathered::plan(seed, MAXMEMORY) };
    simulate(plan, async |cluster| {
        let mut audit = Box::pin(KeyAudit::of_full_cache(&cluster)).await;
        for shard in (1..SHARDS).rev() {
            let excess = bytes_above_quota(&cluster, ShardId(shard));
            audit.rename_to(shard).await;
            let evicted = Box::pin(audit.check("a rename")).await;
            assert!((evicted * VALUE_BYTES) as u64 <= excess, "{evicted} keys for {excess} bytes");
        }
        audit.write(100).await;
        Box::pin(audit.check("more writes")).await;
        audit.evicted
    })
}

#[test]
fn a_rename_evicts_only_an_earlier_excess_and_each_victim_is_counted_and_reported() {
    assert!(rename_and_write(EvictionPolicy::Lru) > 0);
}

#[test]
fn noeviction_loses_no_key_around_a_rename() {
    assert_eq!(rename_and_write(EvictionPolicy::NoEviction), 0);
}
