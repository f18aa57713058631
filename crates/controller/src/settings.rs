//! How a cluster is formed.

use std::path::PathBuf;
use std::time::Duration;

use raftcache_base::runtime::secret::Secret;
use raftcache_core::cluster::defaults::{self, Choices};
use raftcache_core::cluster::eviction_config::{
    ENTRIES_MAX, EvictionConfig, SHARD_BYTES_MAX, SHARD_MEMORY_MIN,
};
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::cluster::pop_delivery::PopDelivery;
use raftcache_core::cluster::sizing::{NodeMemory, shard_bytes_of};
use raftcache_core::cluster::table::{LinearizableReads, OnMajorityLoss};
use raftcache_core::section;
use raftcache_core::text::units::{size, time};
use raftcache_core::types::{EvictionPolicy, Level, limits};
use serde::{Deserialize, Deserializer, Serializer};

use crate::{auto_value, shard_count};

/// Beside a disk tier, data that cannot spill gets one part in this many of the memory.
const UNSPILLABLE_SHARE: u64 = 3;

section! {
    /// Section `cluster`. Most keys apply only when the cluster is formed.
    pub struct Cluster {
        /// Peer addresses of all nodes that form the cluster, including this node. Leave it empty only for a cluster of
        /// one node. Use the same list on every node. Allowed: up to 64 host:port.
        #[serde(deserialize_with = "list")]
        seeds: Vec<String> = Vec::new();
        /// Nodes to wait for before the cluster forms.
        expected_nodes: u16 = 3, 1..=64;
        /// Initial number of shards. `auto` begins with one, and [splits as needed](docs/operate/nodes.md#let-shards-split-automatically).
        /// A number that you set keeps the slots spread.
        #[serde(with = "shard_count")]
        shards: u16 = limits::SHARDS_DEFAULT, 1..=limits::SHARDS_MAX;
        /// With automatic shards, the average size above which they split. Gathered slots spread above it.
        #[serde(with = "size")]
        split_size: u64 = 4 << 30, 1 << 10..=SHARD_BYTES_MAX;
        /// With automatic shards, how long their size or load must call for a split. A full node waits a tenth of it.
        #[serde(with = "time")]
        split_after: Duration = time::secs(300), time::secs(1)..=time::secs(7 * 24 * 3600);
        /// Replicas per shard of a new cluster: 1, 3 or 5. At most `cluster.expected_nodes`. Later, use
        /// [`raftcache replicas set`](docs/operate/nodes.md#change-the-number-of-replicas).
        replicas: u16 = 3, 1..=5;
        /// The data that one node holds. `0B` takes it from [the memory](docs/operate/deploy.md#estimate-memory-and-disk).
        /// The smallest founder decides.
        #[serde(with = "size")]
        maxmemory: u64 = 0, 0..=SHARD_BYTES_MAX;
        /// A fixed average [quota](docs/guide/concepts.md#eviction) of each shard, at least 1MiB. It overrides
        /// `cluster.maxmemory`.
        #[serde(with = "size")]
        shard_size_max: u64 = 0, 0..=SHARD_BYTES_MAX;
        /// Most data of a shard that [cannot spill](docs/operate/memory.md#size-memory) to the disk tier; at least
        /// 256KiB. 0 means no limit, or with a tier a share of the memory.
        #[serde(with = "size")]
        shard_memory_max: u64 = 0, 0..=SHARD_BYTES_MAX;
        /// [Most entries](docs/guide/eviction.md#change-the-size) of the whole cache; 0 for no limit.
        entries_max: u64 = 0, 0..=ENTRIES_MAX;
        /// The [eviction policy](docs/guide/eviction.md). `auto` is `volatile-cache-lru`, which evicts only cache entries.
        /// Allowed: `auto`, or a policy's name.
        #[serde(with = "auto_value")]
        eviction: Option<EvictionPolicy> = None;
        /// How leaders confirm the linearizable reads of this node's clients. [`lease`](docs/operate/deploy.md#turn-lease-reads-on) is
        /// faster, but needs machines that are never paused. If it is not set, the node uses the value that the cluster
        /// formed with. Allowed: `quorum`, `lease`.
        linearizable_reads: LinearizableReads = LinearizableReads::Quorum;
        /// Action when a majority of a shard's replicas have lost their logs. `empty` restarts the shard empty at once.
        /// `wait` closes it until an operator runs `raftcache shard recover`. `auto` waits, unless the durability is `memory`.
        /// Later, use `CONFIG SET on-majority-loss`. Allowed: `auto`, `empty`, `wait`.
        #[serde(with = "auto_value")]
        on_majority_loss: Option<OnMajorityLoss> = None;
        /// With `at-least-once`, the cluster [puts back the pops](docs/guide/job-queues.md#a-node-dies-during-a-pop)
        /// of a dead node. `auto` chooses that for a new cluster. If you name it, each start of this node turns it on, also
        /// after a `CONFIG SET` has turned it off. Allowed: `auto`, `at-most-once`, `at-least-once`.
        #[serde(with = "auto_value")]
        pop_delivery: Option<PopDelivery> = None;
        /// The classes of [keyspace notifications](docs/guide/pubsub.md#receive-keyspace-notifications), such as `Ex`. A starting node gives them to a
        /// cluster that has none, also after a `CONFIG SET` has turned them off. `CONFIG SET` changes them.
        /// Allowed: letters as in Redis.
        #[serde(serialize_with = "print_events", deserialize_with = "parse_events")]
        notify_keyspace_events: KeyspaceEvents = KeyspaceEvents::default();
        /// After a node is unreachable for this time, the cluster moves its replicas to other nodes, if there are
        /// enough. Use the same value on every node.
        #[serde(with = "time")]
        replace_after: Duration = time::secs(300), time::secs(10)..=time::secs(7 * 24 * 3600);
        /// [Spread the leaders by load](docs/operate/shed-load.md#spread-leaders-by-load) as well as by number, and move
        /// them to plain clients. Use the same value on every node.
        spread_by_load: bool = true;
        /// [Shared secret](docs/operate/security.md#use-a-secret-instead) for peers without TLS. The node dials with the
        /// first line and accepts both. Allowed: 1 or 2 lines of at least 16 bytes.
        secret: Secret = Secret::default();
        /// A file with `cluster.secret`, which authenticates peers. Set only one of the two.
        secret_file: PathBuf = PathBuf::new();
        /// If false, a node with a secret also serves peers without one. Use it only while you add a secret.
        secret_required: bool = true;
        /// Whether the sources of the configuration let the slots gather. With `None`, the node asks neither to gather nor
        /// to spread them.
        #[serde(skip)]
        allows_gathering: Option<bool> = None;
        /// Whether a source of the configuration sets `linearizable_reads`.
        #[serde(skip)]
        sets_reads: bool = false;
        /// Whether `shards` replaces a configured `auto`, because each shard has its own size.
        #[serde(skip)]
        replaces_auto_shards: bool = false;
        /// What the machine or container offers.
        #[serde(skip)]
        node_memory: NodeMemory = NodeMemory::default();
    }
}

impl Cluster {
    pub fn has_auto_shards(&self) -> bool {
        self.shards == shard_count::AUTO
    }

    /// `None` leaves the choice to the value that the cluster formed with.
    pub fn own_reads(&self) -> Option<LinearizableReads> {
        self.sets_reads.then_some(self.linearizable_reads)
    }

    /// The shards of a new cluster.
    pub fn first_shards(&self) -> u16 {
        if self.has_auto_shards() { 1 } else { self.shards }
    }

    /// The replicas on each founder, if they are spread evenly.
    pub fn replicas_per_node(&self) -> u64 {
        (u64::from(self.first_shards()) * u64::from(self.replicas))
            .div_ceil(self.expected() as u64)
            .max(1)
    }

    /// What this node tells the controller. A configured size wins over the machine's.
    pub fn memory_report(&self) -> NodeMemory {
        match (self.shard_size_max, self.maxmemory) {
            (0, 0) => self.node_memory,
            (0, maxmemory) => NodeMemory { maxmemory, ..self.node_memory },
            _ => NodeMemory { maxmemory: 0, ..self.node_memory },
        }
    }

    /// The average quota in a new cluster of nodes like this one, logical bytes.
    pub fn shard_bytes(&self) -> u64 {
        match (self.shard_size_max, self.memory_report().maxmemory) {
            (0, 0) => limits::SHARD_BYTES_MAX_DEFAULT,
            (0, maxmemory) => shard_bytes_of(maxmemory, self.replicas_per_node()),
            (bytes, _) => bytes,
        }
    }

    /// The `shard_memory` of a cluster that this node founds. `memory_limit` is 0 if it is unknown.
    pub fn shard_memory(&self, has_tier: bool, memory_limit: u64) -> u64 {
        if self.shard_memory_max > 0 || !has_tier || memory_limit == 0 {
            return self.shard_memory_max;
        }
        let bytes = memory_limit / UNSPILLABLE_SHARE / self.replicas_per_node();
        (bytes - bytes % SHARD_MEMORY_MIN).clamp(SHARD_MEMORY_MIN, SHARD_BYTES_MAX)
    }

    /// The values that this node names, of the settings whose default depends on the level.
    pub fn choices(&self) -> Choices {
        let Cluster { eviction, on_majority_loss, pop_delivery, .. } = *self;
        Choices { eviction, on_majority_loss, pop_delivery }
    }

    /// The eviction settings of a cluster that this node forms at `level`.
    pub fn eviction_config(&self, shard_memory: u64, level: Level) -> EvictionConfig {
        let config = EvictionConfig {
            policy: self.eviction.unwrap_or(defaults::eviction(level)),
            entries_max: self.entries_max,
            shard_memory,
            maxmemory: self.memory_report().maxmemory,
            ..EvictionConfig::default()
        };
        config.at(level)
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

fn print_events<S: Serializer>(events: &KeyspaceEvents, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(events)
}

fn parse_events<'de, D: Deserializer<'de>>(input: D) -> Result<KeyspaceEvents, D::Error> {
    let events = String::deserialize(input)?.parse();
    events.map_err(|why| serde::de::Error::custom(format!("is refused: {why}")))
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
