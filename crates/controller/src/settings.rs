//! How a cluster is formed.

use std::path::PathBuf;
use std::time::Duration;

use raftcache_base::runtime::secret::Secret;
use raftcache_core::cluster::eviction_config::{
    ENTRIES_MAX, EvictionConfig, SHARD_BYTES_MAX, SHARD_MEMORY_MIN,
};
use raftcache_core::cluster::table::{LinearizableReads, OnMajorityLoss};
use raftcache_core::section;
use raftcache_core::text::units::{size, time};
use raftcache_core::types::{EvictionPolicy, limits};
use serde::{Deserialize, Deserializer};

/// Beside a disk tier, data that cannot spill gets one part in this many of the memory.
const UNSPILLABLE_SHARE: u64 = 3;

section! {
    /// Section `cluster`. Most keys apply only when the cluster is formed.
    pub struct Cluster {
        /// Peer addresses (`host:port`) of the nodes that form the cluster, including this node. The same list on every
        /// node. Empty only for a cluster of one node.
        #[serde(deserialize_with = "list")]
        seeds: Vec<String> = Vec::new();
        /// Nodes to wait for before the cluster forms.
        expected_nodes: u16 = 3, 1..=64;
        /// Initial number of shards: about two a node are cheapest.
        shards: u16 = limits::SHARDS_DEFAULT, 1..=limits::SHARDS_MAX;
        /// Replicas of each shard: 1, 3 or 5, at most `expected_nodes`.
        replicas: u16 = 3, 1..=5;
        /// Logical bytes a shard may hold when it is created. Every replica needs that much memory or disk tier.
        /// `raftcache eviction set` changes it later, and the next three keys.
        #[serde(with = "size")]
        shard_size_max: u64 = limits::SHARD_BYTES_MAX_DEFAULT, limits::SHARD_BYTES_MAX_FLOOR..=SHARD_BYTES_MAX;
        /// Logical bytes of a shard that cannot spill to the disk tier. 0 for no limit, or with a tier for a share of the
        /// founding node's memory.
        #[serde(with = "size")]
        shard_memory_max: u64 = 0, 0..=SHARD_BYTES_MAX;
        /// Most cache entries of the whole cluster; 0 for no limit.
        entries_max: u64 = 0, 0..=ENTRIES_MAX;
        /// Decides which keys a full shard evicts.
        eviction: EvictionPolicy = EvictionPolicy::Lru;
        /// How linearizable reads confirm leadership: `quorum` asks a majority of the replicas, `lease` asks nobody.
        linearizable_reads: LinearizableReads = LinearizableReads::Quorum;
        /// What happens to a shard once the logs of a majority of its replicas are gone: `empty` restarts it empty at
        /// once, `wait` leaves that to an operator.
        on_majority_loss: OnMajorityLoss = OnMajorityLoss::Empty;
        /// A node that is silent this long gets no new replicas, and its replicas are replaced if there are enough
        /// other nodes. It applies at any time. The same on every node.
        #[serde(with = "time")]
        replace_after: Duration = time::secs(300), time::secs(10)..=time::secs(7 * 24 * 3600);
        /// Moves leaderships off nodes that stay busier than the others. Applies at any time. The same on every node.
        spread_by_load: bool = true;
        /// Nodes prove to each other that they know it, on connections without TLS. With several lines, a node dials
        /// with the first and accepts each.
        secret: Secret = Secret::default();
        /// A file that holds this secret.
        secret_file: PathBuf = PathBuf::new();
        /// False while a running cluster gets its secret: nodes without one are still served.
        secret_required: bool = true;
    }
}

impl Cluster {
    /// The `shard_memory` of a cluster that this node founds. `memory_limit` is 0 if it is unknown.
    pub fn shard_memory(&self, has_tier: bool, memory_limit: u64) -> u64 {
        if self.shard_memory_max > 0 || !has_tier || memory_limit == 0 {
            return self.shard_memory_max;
        }
        let replicas =
            (u64::from(self.shards) * u64::from(self.replicas)).div_ceil(self.expected() as u64);
        let bytes = memory_limit / UNSPILLABLE_SHARE / replicas.max(1);
        (bytes - bytes % SHARD_MEMORY_MIN).clamp(SHARD_MEMORY_MIN, SHARD_BYTES_MAX)
    }

    pub fn eviction_config(&self, shard_memory: u64) -> EvictionConfig {
        EvictionConfig {
            policy: self.eviction,
            entries_max: self.entries_max,
            shard_memory,
            ..EvictionConfig::default()
        }
    }

    pub fn has_secret(&self) -> bool {
        !self.secret.is_empty() || !self.secret_file.as_os_str().is_empty()
    }

    /// The number of nodes that form the cluster: `expected_nodes`, or the number of seeds if that is 0.
    pub fn expected(&self) -> usize {
        match self.expected_nodes {
            0 => self.seeds.len().max(1),
            nodes => usize::from(nodes),
        }
    }
}

/// A list, or text separated by commas.
fn list<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of texts")]
    enum List {
        Items(Vec<String>),
        Text(String),
    }
    Ok(match List::deserialize(input)? {
        List::Items(items) => items,
        List::Text(text) => {
            text.split(',').map(str::trim).filter(|s| !s.is_empty()).map(str::to_owned).collect()
        }
    })
}
