//! The replicas of a data directory whose log lacks entries that they acknowledged. The list is durable, so that
//! they stay excluded after a restart, even under a leader that does not know of the loss.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use raftcache_core::types::wire::get_u8;
use raftcache_core::types::{LogKey, wire};

use crate::disk::{self, Disk};
use crate::identity::{Error, load_small, seal, unseal};
use crate::replicas_started::{get_keys, put_keys};

const FORMAT: u8 = 1;
const FILE: &str = "shortened";
/// Longest file, bytes: far more replicas than a node ever runs.
const BYTES_MAX: u64 = 1024 * 1024;

/// A durable set of log keys. All calls block; see `disk::offload`.
#[derive(Debug)]
pub struct ShortenedReplicas {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    keys: BTreeSet<LogKey>,
}

pub(crate) fn encode(keys: &BTreeSet<LogKey>) -> Vec<u8> {
    let mut out = BytesMut::new();
    out.put_u8(FORMAT);
    put_keys(&mut out, keys);
    seal(&out)
}

pub(crate) fn decode(bytes: Vec<u8>) -> Result<BTreeSet<LogKey>, wire::Error> {
    let mut input = unseal(bytes)?;
    wire::check_format("the file", get_u8(&mut input, "format")?, FORMAT..=FORMAT)?;
    let keys = get_keys(&mut input)?;
    wire::finish(&input, "shortened replicas")?;
    Ok(keys)
}

impl ShortenedReplicas {
    /// Reads the set of the data directory `dir`.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, Error> {
        let path = dir.join(FILE);
        let keys = load_small(disk.as_ref(), &path, BYTES_MAX, decode)?.unwrap_or_default();
        Ok(ShortenedReplicas { disk, path, keys })
    }

    pub fn keys(&self) -> impl Iterator<Item = LogKey> + '_ {
        self.keys.iter().copied()
    }

    /// Durably adds a replica.
    pub fn insert(&mut self, key: LogKey) -> Result<(), Error> {
        let mut keys = self.keys.clone();
        if keys.insert(key) { self.replace(keys) } else { Ok(()) }
    }

    /// Forgets a replica that was removed from its group and can never start again.
    pub fn remove(&mut self, key: LogKey) -> Result<(), Error> {
        let mut keys = self.keys.clone();
        if keys.remove(&key) { self.replace(keys) } else { Ok(()) }
    }

    fn replace(&mut self, keys: BTreeSet<LogKey>) -> Result<(), Error> {
        disk::replace(self.disk.as_ref(), &self.path, &encode(&keys))?;
        self.keys = keys;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::wire::hex;
    use raftcache_core::types::{GroupId, ReplicaId};

    use super::*;
    use crate::disk::RealDisk;

    /// These bytes belong to level 1.
    #[test]
    fn golden_bytes() {
        let key = |replica| LogKey { group: GroupId(1), replica: ReplicaId(replica) };
        let keys = BTreeSet::from([key(2), key(300)]);
        assert_eq!(hex(&encode(&keys)), "5df36b9c0102010201ac02");
        assert_eq!(decode(encode(&keys)), Ok(keys));
    }

    #[test]
    fn what_was_noted_is_there_again_and_damage_is_seen() {
        let dir = tempfile::tempdir().unwrap();
        let open = || ShortenedReplicas::open(Arc::new(RealDisk), dir.path());
        let key = |replica| LogKey { group: GroupId(1), replica: ReplicaId(replica) };
        let mut noted = open().unwrap();
        assert_eq!(noted.keys().count(), 0);
        for replica in [3, 1, 3] {
            noted.insert(key(replica)).unwrap();
        }
        assert_eq!(open().unwrap().keys().collect::<Vec<_>>(), [key(1), key(3)]);
        noted.remove(key(1)).unwrap();
        noted.remove(key(2)).unwrap();
        assert_eq!(open().unwrap().keys().collect::<Vec<_>>(), [key(3)]);
        let mut bytes = std::fs::read(dir.path().join(FILE)).unwrap();
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        std::fs::write(dir.path().join(FILE), bytes).unwrap();
        assert!(matches!(open(), Err(Error::Damaged { .. })));
    }
}
