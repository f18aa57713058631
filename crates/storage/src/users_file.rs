//! The newest users that a node has seen. The file exists from the first user of a level-2 cluster on.
//!
//! ```text
//! file = checksum u32 | format u8 | store id, bytes | 2 x (fingerprint, bytes) | users
//! ```

use std::io;
use std::path::Path;
use std::sync::Arc;

use raftcache_base::auth::SavedUsers;
use raftcache_core::cluster::stored_users::{ENCODED_BYTES_MAX, Fingerprints, StoredUsers};
use raftcache_core::types::wire::{self, get_bytes, get_u8, put_bytes};

use crate::disk::{self, Disk};
use crate::identity::{Error, load_small, seal, unseal};

const FORMAT: u8 = 1;
const FILE: &str = "users";
const BYTES_MAX: u64 = ENCODED_BYTES_MAX as u64 + 1024;

/// Returns the users with the id of the store that saved them. Blocks.
pub fn load(disk: &dyn Disk, dir: &Path) -> Result<Option<(u128, SavedUsers)>, Error> {
    load_small(disk, &dir.join(FILE), BYTES_MAX, decode)
}

/// Replaces the file durably; only its owner may read it. Blocks.
pub fn save(disk: &dyn Disk, dir: &Path, store_id: u128, saved: &SavedUsers) -> io::Result<()> {
    let mut out = vec![FORMAT];
    put_bytes(&mut out, &store_id.to_le_bytes());
    put_bytes(&mut out, saved.imported.password.as_bytes());
    put_bytes(&mut out, saved.imported.acl_file.as_bytes());
    out.extend_from_slice(&saved.users.encode());
    disk::replace_private(disk, &dir.join(FILE), &seal(&out))
}

fn decode(bytes: Vec<u8>) -> Result<(u128, SavedUsers), wire::Error> {
    const MALFORMED: wire::Error = wire::Error::Malformed { what: FILE };
    let mut input = unseal(bytes)?;
    wire::check_format("the file", get_u8(&mut input, "format")?, FORMAT..=FORMAT)?;
    let store_id = get_bytes(&mut input, FILE)?[..].try_into().map_err(|_| MALFORMED)?;
    let mut text =
        || String::from_utf8(get_bytes(&mut input, FILE)?.to_vec()).map_err(|_| MALFORMED);
    let imported = Fingerprints { password: text()?, acl_file: text()? };
    Ok((
        u128::from_le_bytes(store_id),
        SavedUsers { users: Arc::new(StoredUsers::decode(&input)?), imported },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealDisk;

    /// These bytes belong to level 2.
    #[test]
    fn bytes_are_golden_and_damage_is_seen() {
        let dir = tempfile::tempdir().unwrap();
        let imported = Fingerprints { password: "p".to_owned(), acl_file: "a".to_owned() };
        let saved = SavedUsers { imported, ..SavedUsers::default() };
        save(&RealDisk, dir.path(), 7, &saved).unwrap();
        assert!(load(&RealDisk, dir.path()).unwrap() == Some((7, saved)));
        let bytes = std::fs::read(dir.path().join(FILE)).unwrap();
        assert_eq!(wire::hex(&bytes[4..]), format!("011007{}0170016100000000", "00".repeat(15)));
        assert!((0..bytes.len()).all(|len| decode(bytes[..len].to_vec()).is_err()));
    }
}
