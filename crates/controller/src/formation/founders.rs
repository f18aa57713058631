//! Who founded the cluster: decided once, by one node, and kept on disk before anyone votes.

use std::fmt::Debug;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_core::cluster::machine::{ClusterCommand, Founder, NODE_ID_MAX, Recover};
use raftcache_core::codec::cluster_record;
use raftcache_core::types::NodeId;
use raftcache_core::types::limits::CONTROLLER_REPLICAS_MAX;
use raftcache_storage::disk::{self, RealDisk};
use raftcache_storage::identity::{seal, unseal};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// The controller's first voters and the cluster id derived from them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Founders {
    cluster_id: u128,
    members: Vec<Founder>,
}

impl Founders {
    /// The founders among `nodes`: those with the lowest ids, as many as the controller may have.
    /// `None` without nodes.
    pub fn of(mut nodes: Vec<Founder>) -> Option<Self> {
        nodes.sort_by_key(|founder| founder.node);
        nodes.truncate(CONTROLLER_REPLICAS_MAX);
        let founders = Founders { cluster_id: cluster_id(&nodes), members: nodes };
        founders.is_valid().then_some(founders)
    }

    /// Store ids are random, so their hash is unique to this cluster.
    pub fn cluster_id(&self) -> u128 {
        self.cluster_id
    }

    /// Ascending by node id.
    pub fn members(&self) -> &[Founder] {
        &self.members
    }

    /// The founder on `node`.
    pub fn get(&self, node: NodeId) -> Option<&Founder> {
        self.members.iter().find(|founder| founder.node == node)
    }

    /// Validates a list that came from a peer or from the disk.
    pub fn is_valid(&self) -> bool {
        (1..=CONTROLLER_REPLICAS_MAX).contains(&self.members.len())
            && self.members.is_sorted_by(|a, b| a.node < b.node)
            && self.members.iter().all(|founder| (1..=NODE_ID_MAX).contains(&founder.node.0))
            && self.cluster_id == cluster_id(&self.members)
    }
}

fn cluster_id(members: &[Founder]) -> u128 {
    let bytes: Vec<u8> = members
        .iter()
        .flat_map(|founder| {
            founder.node.0.to_le_bytes().into_iter().chain(founder.store_id.to_le_bytes())
        })
        .collect();
    xxh3_128(&bytes).max(1)
}

/// Keeps the founders of a node's cluster with its logs.
pub trait FoundersStore: Send + Sync + Debug + 'static {
    /// The saved founders. Unreadable data is an error: the node must not start as if it were new.
    fn load(&self) -> io::Result<Option<Founders>>;

    /// Saves durably: after it returns, `load` finds the founders after any crash.
    fn save(&self, founders: &Founders) -> io::Result<()>;

    /// The command that forces a new controller on this node, if that recovery is unfinished.
    fn load_recovery(&self) -> io::Result<Option<Bytes>>;

    /// Durably saves the recovery command, or removes it.
    fn save_recovery(&self, command: Option<&Bytes>) -> io::Result<()>;
}

/// The saved command of an unfinished recovery.
///
/// # Errors
/// The command cannot be read.
pub(crate) fn saved_recovery(store: &dyn FoundersStore) -> io::Result<Option<Arc<Recover>>> {
    let Some(bytes) = store.load_recovery()? else { return Ok(None) };
    match cluster_record::decode_command(bytes) {
        Ok(ClusterCommand::Recover(recover)) => Ok(Some(Arc::new(*recover))),
        Ok(_) | Err(_) => {
            let detail = "the saved command to recover the controller is damaged";
            Err(io::Error::new(io::ErrorKind::InvalidData, detail))
        }
    }
}

/// Small files in the node's data directory: CRC-32C, then the encoded body.
#[derive(Debug)]
pub struct FoundersFile {
    path: PathBuf,
    recovery: PathBuf,
}

impl FoundersFile {
    /// The files in `data_dir`.
    pub fn new(data_dir: &Path) -> Self {
        FoundersFile { path: data_dir.join("founders"), recovery: data_dir.join("recovery") }
    }
}

fn damaged(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged", path.display()))
}

fn read(path: &Path) -> io::Result<Option<Bytes>> {
    let sealed = disk::read_small(&RealDisk, path, u64::MAX)?;
    sealed.map(unseal).transpose().map_err(|_| damaged(path))
}

fn write(path: &Path, body: &[u8]) -> io::Result<()> {
    disk::replace(&RealDisk, path, &seal(body))
}

/// A removal is durable only after its directory is synced.
fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

impl FoundersStore for FoundersFile {
    fn load(&self) -> io::Result<Option<Founders>> {
        let Some(body) = read(&self.path)? else { return Ok(None) };
        let founders: Founders = postcard::from_bytes(&body).map_err(|_| damaged(&self.path))?;
        if founders.is_valid() { Ok(Some(founders)) } else { Err(damaged(&self.path)) }
    }

    fn save(&self, founders: &Founders) -> io::Result<()> {
        write(&self.path, &postcard::to_vec(founders).map_err(io::Error::other)?)
    }

    fn load_recovery(&self) -> io::Result<Option<Bytes>> {
        read(&self.recovery)
    }

    fn save_recovery(&self, command: Option<&Bytes>) -> io::Result<()> {
        if let Some(command) = command {
            return write(&self.recovery, command);
        }
        match fs::remove_file(&self.recovery) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => sync_parent(&self.recovery),
        }
    }
}

/// Survives the restarts of a simulated node.
#[derive(Debug, Default)]
pub struct MemoryFounders {
    /// Std-like locks: held for a copy, never across an await.
    saved: Mutex<Option<Founders>>,
    recovery: Mutex<Option<Bytes>>,
}

impl FoundersStore for MemoryFounders {
    fn load(&self) -> io::Result<Option<Founders>> {
        Ok(self.saved.lock().clone())
    }

    fn save(&self, founders: &Founders) -> io::Result<()> {
        *self.saved.lock() = Some(founders.clone());
        Ok(())
    }

    fn load_recovery(&self) -> io::Result<Option<Bytes>> {
        Ok(self.recovery.lock().clone())
    }

    fn save_recovery(&self, command: Option<&Bytes>) -> io::Result<()> {
        *self.recovery.lock() = command.cloned();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::wire::hex;

    use super::*;

    fn founders(nodes: &[u64]) -> Founders {
        let founder = |node: &u64| Founder { node: NodeId(*node), store_id: u128::from(*node) + 9 };
        Founders::of(nodes.iter().map(founder).collect()).unwrap()
    }

    #[test]
    fn the_lowest_found_and_their_order_does_not_matter() {
        let of_seven = founders(&[7, 3, 5, 1, 2, 6, 4]);
        let ids: Vec<u64> = of_seven.members().iter().map(|f| f.node.0).collect();
        assert_eq!(ids, [1, 2, 3, 4, 5]);
        assert_eq!(founders(&[3, 1, 2]), founders(&[1, 2, 3]));
        assert_ne!(founders(&[1, 2]).cluster_id(), founders(&[1, 2, 3]).cluster_id());
        assert_eq!(Founders::of(Vec::new()), None);
        let zero = Founder { node: NodeId(0), store_id: 1 };
        assert_eq!(Founders::of(vec![zero]), None);
        let twin = Founder { node: NodeId(1), store_id: 1 };
        assert_eq!(Founders::of(vec![twin, twin]), None);
    }

    /// A change of these bytes needs a new format of data directories (`storage::identity`).
    #[test]
    fn the_bytes_of_the_file_are_golden() {
        let directory = tempfile::tempdir().unwrap();
        let file = FoundersFile::new(directory.path());
        file.save(&founders(&[1, 300])).unwrap();
        let golden = "d81a3073 96bbb1b4f4f2f89adea0f3b9a5d3d7ba889103 02 010a ac02b502";
        assert_eq!(hex(&fs::read(&file.path).unwrap()), golden.replace(' ', ""));
    }

    #[test]
    fn the_file_keeps_them_and_damage_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let file = FoundersFile::new(directory.path());
        assert_eq!(file.load().unwrap(), None);
        file.save(&founders(&[1])).unwrap();
        file.save(&founders(&[1, 2, 3])).unwrap();
        assert_eq!(file.load().unwrap(), Some(founders(&[1, 2, 3])));

        let command = Bytes::from_static(b"begin");
        assert_eq!(file.load_recovery().unwrap(), None);
        file.save_recovery(Some(&command)).unwrap();
        assert_eq!(file.load_recovery().unwrap(), Some(command));
        (0..2).for_each(|_| file.save_recovery(None).unwrap());
        assert_eq!(file.load_recovery().unwrap(), None);

        let good = fs::read(&file.path).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x40;
            fs::write(&file.path, &bad).unwrap();
            assert!(file.load().is_err(), "flipped at {at}");
            fs::write(&file.path, &good[..at]).unwrap();
            assert!(file.load().is_err(), "cut at {at}");
        }
    }
}
