//! The format of a snapshot's metadata, on disk and on the wire.

use std::io;

use bytes::Bytes;
use raftcache_core::types::LogKey;
use raftcache_storage::snapshot::files::SnapshotFile;

use crate::formats::message_record::{decode, encode};
use crate::types::SnapshotMeta;

/// Metadata as stored in the file and sent ahead of the chunks.
pub fn encode_meta(meta: &SnapshotMeta) -> Bytes {
    encode(meta)
}

/// The metadata in a snapshot file.
pub(crate) fn stored_meta(key: LogKey, file: &SnapshotFile) -> Result<SnapshotMeta, io::Error> {
    decode(&file.meta, "snapshot metadata")
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, format!("replica {key}: {e}")))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::Membership;
    use raftcache_core::types::{NodeId, ReplicaId, wire};

    use super::*;
    use crate::types::{ReplicaNode, StoredMembership, log_id};

    /// A change needs a new format of data directories
    /// (`storage::identity`) and a new peer protocol.
    #[test]
    fn the_bytes_of_metadata_are_golden() {
        let nodes = BTreeMap::from([(ReplicaId(5), ReplicaNode { node: NodeId(6) })]);
        let voters = vec![BTreeSet::from([ReplicaId(5)])];
        let membership = Membership::new(voters, nodes).expect("valid membership");
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(3, 300)),
            last_membership: StoredMembership::new(Some(log_id(1, 2)), membership),
        };
        let golden = "0103ac02 010102 010105 010506 00".replace(' ', "");
        assert_eq!(wire::hex(&encode_meta(&meta)), golden);
    }
}
