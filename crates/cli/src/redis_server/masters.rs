//! Routes keys to the masters of a Redis, which is one server or a cluster.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use raftcache_core::types::ids::SLOTS;
use raftcache_core::types::slot::slot_of;

use super::connection::RedisConnection;
use super::url::RedisServer;
use crate::cluster_snapshot::SnapshotKey;
use crate::exit::Error;

/// A master is known by its index among the sorted addresses.
pub struct RedisMasters<'a> {
    server: &'a RedisServer,
    slot_ranges: BTreeMap<String, BTreeSet<(i64, i64)>>,
    owner_of_slot: Vec<usize>,
    /// By master and database.
    connections: BTreeMap<(usize, u32), RedisConnection>,
}

impl<'a> RedisMasters<'a> {
    pub async fn discover(server: &'a RedisServer) -> anyhow::Result<Self> {
        // The cluster may have taken over the address of the Redis. An export into itself would undo writes.
        let info = server.connect(&server.address, 0).await?.info("server").await?;
        ensure!(
            !info.contains("\nraftcache_version:"),
            Error::Usage(format!("{} is a raftcache node; name a Redis or Valkey", server.address))
        );
        let slot_ranges = server.masters().await?;
        let mut owner_of_slot = vec![0; SLOTS.into()];
        for (master, ranges) in slot_ranges.values().enumerate() {
            for &(first, last) in ranges {
                let owners = owner_of_slot.get_mut(first as usize..=last as usize);
                owners
                    .ok_or_else(|| anyhow::anyhow!("the server names the slots {first} to {last}"))?
                    .fill(master);
            }
        }
        Ok(RedisMasters { server, slot_ranges, owner_of_slot, connections: BTreeMap::new() })
    }

    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.slot_ranges.len()
    }

    /// A new connection. A server with a `timeout` closes one that waits for a snapshot.
    pub async fn connect(&self, master: usize) -> anyhow::Result<RedisConnection> {
        self.server.connect(address(&self.slot_ranges, master), 0).await
    }

    /// A connection that is kept for the next batch, and replaced if the server has closed it meanwhile.
    pub async fn connection(
        &mut self,
        master: usize,
        database: u32,
    ) -> anyhow::Result<&mut RedisConnection> {
        if let Some(kept) = self.connections.get_mut(&(master, database))
            && kept.pipeline(&[vec!["PING".into()]]).await.is_err()
        {
            self.connections.remove(&(master, database));
        }
        Ok(match self.connections.entry((master, database)) {
            Entry::Occupied(kept) => kept.into_mut(),
            Entry::Vacant(place) => place
                .insert(self.server.connect(address(&self.slot_ranges, master), database).await?),
        })
    }

    /// Groups the keys by master and database.
    pub fn route(&self, keys: Vec<SnapshotKey>) -> BTreeMap<(usize, u32), Vec<SnapshotKey>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for key in keys {
            let master = self.owner_of_slot[usize::from(slot_of(key.name()).0)];
            groups.entry((master, key.database())).or_default().push(key);
        }
        groups
    }

    /// A scan can miss the keys of a slot that moved, and a failover can lose the last writes.
    pub async fn check_unchanged(&self) -> anyhow::Result<()> {
        ensure!(
            self.server.masters().await? == self.slot_ranges,
            "the server's masters or slots changed meanwhile; run the command again"
        );
        Ok(())
    }
}

fn address<T>(masters: &BTreeMap<String, T>, master: usize) -> &str {
    masters.keys().nth(master).expect("the index is that of a master")
}
