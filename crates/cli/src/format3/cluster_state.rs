//! The controller of format 3, as far as it decides which replicas hold a shard. Alarms and addresses are skipped.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_core::types::wire::{self, get_bytes, get_u8, get_u64, get_u128, get_varint};
use raftcache_core::types::{GroupId, LogKey, ReplicaId, SLOTS, ShardId, Slot, SlotSet};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::data_dir::OldReplica;
use super::log_entry::get_list;

const NODES_MAX: usize = 256;
const SHARDS_MAX: u16 = 1024;
const LOST_REPORTED_MAX: usize = 4096;
const VIRTUAL_NODES: u32 = 128;
const LOAD_PERCENT_MAX: usize = 105;

pub(super) struct OldShard {
    pub(super) generation: u32,
    pub(super) bytes_max: u64,
    pub(super) hash_seed: u64,
    pub(super) replicas: Vec<u64>,
}

#[derive(Default)]
pub(super) struct OldCluster {
    /// 0 until the cluster has formed.
    pub(super) id: u128,
    pub(super) shards: BTreeMap<ShardId, OldShard>,
    /// The store of each node that votes in the controller. Its replica id is its node id.
    pub(super) founders: BTreeMap<u64, u128>,
    stores: BTreeMap<u64, u128>,
    incarnations: BTreeMap<u64, u64>,
    owners: Vec<ShardId>,
    lost: BTreeSet<u64>,
    next_replica: u64,
    formed: FormedRow,
    seed: u64,
}

/// Nodes to wait for, shards, replicas of a shard, bytes of a shard.
type FormedRow = (u16, u16, u16, u64);
/// Replica id and node id.
type Placements = Vec<(u64, u64)>;
/// Generation, bytes, hash seed, replicas.
type ShardRow = (u32, u64, u64, Placements);
/// Store id, three addresses, zone.
type NodeRow = (u128, String, String, String, String);
/// Id, kind, shard, two generations, replicas, two times, count.
type AlarmRow = (u64, u32, u16, u32, u32, Placements, u64, u64, u32);
/// Epoch, cluster id, owners, shards, nodes, the controller's replicas, lost replicas, settings, alarms.
type TableRow = (
    u64,
    u128,
    Vec<u16>,
    BTreeMap<u16, ShardRow>,
    BTreeMap<u64, NodeRow>,
    Placements,
    BTreeSet<u64>,
    FormedRow,
    (u64, Vec<AlarmRow>),
);
/// Format, applied index, table, next replica id, incarnations, founders, seed. Postcard writes a struct as a tuple.
type SnapshotRow = (u8, u64, TableRow, u64, BTreeMap<u64, u64>, BTreeMap<u64, u128>, u64);

impl OldCluster {
    pub(super) fn replay(replica: OldReplica) -> anyhow::Result<Self> {
        let mut cluster = OldCluster::default();
        if let Some(mut file) = replica.snapshot {
            let chunk = file.next_chunk()?.context("the controller's snapshot is empty")?;
            ensure!(file.next_chunk()?.is_none(), "the controller's snapshot has a second chunk");
            cluster = OldCluster::decode(&chunk).context("the controller's snapshot")?;
        }
        for (index, payload) in replica.commands {
            cluster
                .apply(payload)
                .with_context(|| format!("the controller's log entry {index}"))?;
        }
        Ok(cluster)
    }

    fn decode(chunk: &[u8]) -> anyhow::Result<Self> {
        let (row, _): (SnapshotRow, _) = postcard::take_from_bytes(chunk)?;
        let (format, _, table, next_replica, incarnations, founders, seed) = row;
        ensure!(matches!(format, 1 | 2), "unknown format {format}");
        let (_, id, owners, shards, nodes, _, lost, formed, _) = table;
        let shard = |(shard, (generation, bytes_max, hash_seed, placed)): (u16, ShardRow)| {
            let replicas = placed.into_iter().map(|(replica, _)| replica).collect();
            (ShardId(shard), OldShard { generation, bytes_max, hash_seed, replicas })
        };
        Ok(OldCluster {
            id,
            shards: shards.into_iter().map(shard).collect(),
            founders,
            stores: nodes.into_iter().map(|(node, row)| (node, row.0)).collect(),
            incarnations,
            owners: owners.into_iter().map(ShardId).collect(),
            lost,
            next_replica,
            formed,
            seed,
        })
    }

    pub(super) fn store_of(&self, node: u64) -> Option<u128> {
        self.stores.get(&node).or(self.founders.get(&node)).copied()
    }

    /// The replicas of the shard's current generation whose logs the cluster has not given up.
    pub(super) fn voters(&self, shard: ShardId, placed: &OldShard) -> Vec<LogKey> {
        let key = |id: &u64| LogKey { group: GroupId::of_shard(shard), replica: ReplicaId(*id) };
        placed.replicas.iter().filter(|id| !self.lost.contains(id)).map(key).collect()
    }

    pub(super) fn slots_of(&self, shard: ShardId) -> SlotSet {
        let owned = (0..SLOTS).zip(&self.owners).filter(|(_, owner)| **owner == shard);
        owned.map(|(slot, _)| Slot(slot)).collect()
    }

    fn apply(&mut self, mut payload: Bytes) -> anyhow::Result<()> {
        let (input, what) = (&mut payload, "cluster command");
        let _unix_ms = get_varint(input, what)?;
        match get_u8(input, what)? {
            1 => self.register(input)?,
            2 => self.form(input)?,
            3 => {
                let (node, incarnation) = (get_varint(input, what)?, get_varint(input, what)?);
                let lost = get_replicas(input)?;
                let is_current = self.incarnations.get(&node).is_some_and(|at| *at <= incarnation);
                if is_current && self.were_given(&lost) {
                    self.lose(&lost);
                }
            }
            // Alarms.
            4 | 5 => return Ok(()),
            tag => bail!("unknown command {tag}"),
        }
        wire::finish(input, what)?;
        self.place();
        Ok(())
    }

    fn form(&mut self, input: &mut Bytes) -> anyhow::Result<()> {
        let what = "formation";
        let id = get_u128(input, "id")?;
        let founders = get_list(input, NODES_MAX, |input| {
            Ok((get_varint(input, what)?, get_u128(input, "id")?))
        })?;
        let mut small = || anyhow::Ok(u16::try_from(get_varint(input, what)?)?);
        let (nodes_min, shards, replicas) = (small()?, small()?, small()?);
        let (bytes_max, seed) = (get_varint(input, what)?, get_u64(input, what)?);
        if self.id == 0 {
            ensure!((1..=SHARDS_MAX).contains(&shards), "{shards} shards");
            self.founders = founders.into_iter().collect();
            self.next_replica = self.founders.keys().max().map_or(0, |node| *node) + 1;
            (self.id, self.seed) = (id, seed);
            self.formed = (nodes_min, shards, replicas, bytes_max);
        }
        Ok(())
    }

    fn register(&mut self, input: &mut Bytes) -> Result<(), wire::Error> {
        let what = "registration";
        let (node, store_id) = (get_varint(input, what)?, get_u128(input, "id")?);
        // Four addresses and the zone.
        for _ in 0..5 {
            get_bytes(input, what)?;
        }
        let (incarnation, lost) = (get_varint(input, what)?, get_replicas(input)?);
        let is_current = match self.incarnations.get(&node) {
            Some(known) => *known <= incarnation,
            None => self.incarnations.len() < NODES_MAX,
        };
        if self.id != 0
            && (1..=u64::from(u32::MAX)).contains(&node)
            && self.store_of(node).is_none_or(|known| known == store_id)
            && self.were_given(&lost)
            && is_current
        {
            self.incarnations.insert(node, incarnation);
            self.stores.insert(node, store_id);
            self.lose(&lost);
        }
        Ok(())
    }

    fn were_given(&self, replicas: &[u64]) -> bool {
        replicas.iter().all(|replica| *replica < self.next_replica)
    }

    /// A shard that lost its majority begins a new generation, with new replica ids.
    fn lose(&mut self, gone: &[u64]) {
        for (shard, placed) in &mut self.shards {
            self.lost.extend(placed.replicas.iter().filter(|replica| gone.contains(replica)));
            let left = placed.replicas.iter().filter(|replica| !self.lost.contains(replica));
            if left.count() > placed.replicas.len() / 2 {
                continue;
            }
            placed.generation += 1;
            placed.hash_seed = xxh3_64_with_seed(&name(*shard, placed.generation), self.seed);
            for replica in &mut placed.replicas {
                self.lost.remove(replica);
                *replica = self.next_replica;
                self.next_replica += 1;
            }
        }
    }

    /// Creates the shards when enough nodes have registered. The directories tell which node has which replica.
    fn place(&mut self) {
        let ((nodes_min, shards, factor, bytes_max), nodes) = (self.formed, self.stores.len());
        if !self.shards.is_empty() || nodes < usize::from(nodes_min).max(1) {
            return;
        }
        for shard in (0..shards).map(ShardId) {
            let first = self.next_replica;
            self.next_replica += u64::from(factor).min(nodes as u64);
            let replicas = (first..self.next_replica).collect();
            let hash_seed = xxh3_64_with_seed(&name(shard, 1), self.seed);
            self.shards.insert(shard, OldShard { generation: 1, bytes_max, hash_seed, replicas });
        }
        self.owners = owners(shards);
    }
}

fn get_replicas(input: &mut Bytes) -> Result<Vec<u64>, wire::Error> {
    get_list(input, LOST_REPORTED_MAX, |input| get_varint(input, "replica"))
}

fn name(shard: ShardId, number: u32) -> Vec<u8> {
    [&shard.0.to_le_bytes()[..], &number.to_le_bytes()].concat()
}

/// The owner of each slot: consistent hashing with bounded loads.
fn owners(shards: u16) -> Vec<ShardId> {
    let nodes = |shard| (0..VIRTUAL_NODES).map(move |i| (xxh3_64(&name(shard, i)), shard));
    let mut ring: Vec<(u64, ShardId)> = (0..shards).map(ShardId).flat_map(nodes).collect();
    ring.sort_unstable();
    let load_max = (usize::from(SLOTS) * LOAD_PERCENT_MAX).div_ceil(usize::from(shards) * 100);
    let mut loads = vec![0; usize::from(shards)];
    let owner_of = |slot: u16| {
        let start = ring.partition_point(|(at, _)| *at < xxh3_64(&slot.to_le_bytes()));
        let (_, owner) = (ring[start..].iter().chain(&ring[..start]))
            .find(|(_, shard)| loads[usize::from(shard.0)] < load_max)
            .expect("the bounded loads add up to more than all slots");
        loads[usize::from(owner.0)] += 1;
        *owner
    };
    (0..SLOTS).map(owner_of).collect()
}
