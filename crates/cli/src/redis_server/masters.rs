//! Routes keys to the masters of a Redis, which is one server or a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use raftcache_core::types::ids::SLOTS;
use raftcache_core::types::slot::slot_of;

use super::connection::{RedisConnection, ServerRestarted};
use super::url::RedisServer;
use crate::cluster_snapshot::SnapshotKey;
use crate::exit::Error;

const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// A master is known by its index among the sorted addresses.
pub struct RedisMasters<'a> {
    server: &'a RedisServer,
    slot_ranges: BTreeMap<String, BTreeSet<(i64, i64)>>,
    owner_of_slot: Vec<usize>,
    /// The run id of each master at the start. Every later connection must reach the same process.
    run_ids: Vec<Option<String>>,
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
        let mut run_ids = Vec::new();
        for address in slot_ranges.keys() {
            run_ids.push(server.connect(address, 0).await?.run_id().await?);
        }
        Ok(RedisMasters {
            server,
            slot_ranges,
            owner_of_slot,
            run_ids,
            connections: BTreeMap::new(),
        })
    }

    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.slot_ranges.len()
    }

    pub fn address(&self, master: usize) -> &str {
        self.slot_ranges.keys().nth(master).expect("the index is that of a master")
    }

    /// A new connection. A server with a `timeout` closes one that waits for a snapshot.
    pub async fn connect(&self, master: usize) -> anyhow::Result<RedisConnection> {
        self.open(master, 0).await
    }

    async fn open(&self, master: usize, database: u32) -> anyhow::Result<RedisConnection> {
        let address = self.address(master);
        let mut connection = self.server.connect(address, database).await?;
        let run_id = connection.run_id().await?;
        ensure!(run_id == self.run_ids[master], ServerRestarted(address.to_owned()));
        Ok(connection)
    }

    /// A connection that is kept for the next batch, and replaced if the server has closed it meanwhile.
    pub async fn connection(
        &mut self,
        master: usize,
        database: u32,
    ) -> anyhow::Result<&mut RedisConnection> {
        let mut kept = self.connections.remove(&(master, database));
        if let Some(connection) = &mut kept
            && connection.pipeline(&[vec!["PING".into()]]).await.is_err()
        {
            kept = None;
        }
        let connection = match kept {
            Some(connection) => connection,
            None => self.open(master, database).await?,
        };
        Ok(self.connections.entry((master, database)).or_insert(connection))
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

    /// A scan can miss the keys of a slot that moved, and a failover or restart can lose the last writes.
    pub async fn check_unchanged(&self) -> anyhow::Result<()> {
        for master in self.all() {
            self.connect(master).await?;
        }
        ensure!(
            self.server.masters().await? == self.slot_ranges,
            "the server's masters or slots changed meanwhile; run the command again"
        );
        Ok(())
    }

    /// Replaces the error of a lost connection with `ServerRestarted`, if a master is back as another process within the timeout.
    pub async fn diagnose(&self, error: anyhow::Error) -> anyhow::Error {
        if !matches!(error.downcast_ref(), Some(Error::Unavailable(_))) {
            return error;
        }
        let restart = Box::pin(async {
            for master in self.all() {
                while let Err(found) = self.connect(master).await {
                    if found.is::<ServerRestarted>() {
                        return Some(found);
                    }
                    tokio::time::sleep(RECONNECT_PAUSE).await;
                }
            }
            None
        });
        tokio::time::timeout(self.server.timeout, restart).await.ok().flatten().unwrap_or(error)
    }
}
