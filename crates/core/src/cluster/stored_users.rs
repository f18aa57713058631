//! The users of a cluster as the controller stores them, from level 2 on (docs/adr/0029-users.md).

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::RoutingEpoch;
use crate::types::wire::Error;

/// Most users of a cluster.
pub const USERS_MAX: usize = 1024;
/// Most bytes of all names, rules and fingerprints. Every routing table carries them.
pub const USERS_BYTES_MAX: usize = 256 * 1024;
/// Longest result of `StoredUsers::encode`.
pub const ENCODED_BYTES_MAX: usize = USERS_BYTES_MAX + 8 * USERS_MAX + 32;

/// Salted hashes of the settings that were imported last; empty for one that never was.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Fingerprints {
    pub password: String,
    pub acl_file: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRecord {
    /// The user's rules, as `ACL LIST` shows them. Apply never parses them, so their grammar belongs to no level.
    pub rules: String,
    /// The user is removed when an ACL file without it is imported.
    pub is_from_file: bool,
}

/// All users. `default` is open unless it has a record.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StoredUsers {
    /// The routing epoch of the last change; 0 if there was none. Invariant: at most the table's epoch.
    pub epoch: RoutingEpoch,
    pub records: BTreeMap<String, UserRecord>,
    pub imported: Fingerprints,
}

/// Shows no hash.
impl fmt::Debug for StoredUsers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} users of epoch {}", self.records.len(), self.epoch.0)
    }
}

impl StoredUsers {
    /// Whether both are equal but for their epochs.
    pub fn has_content_of(&self, other: &StoredUsers) -> bool {
        self.records == other.records && self.imported == other.imported
    }

    /// Checks the limits; the error names the one that is exceeded.
    pub fn check(&self) -> Result<(), String> {
        if self.records.len() > USERS_MAX {
            return Err(format!("A cluster may have at most {USERS_MAX} users"));
        }
        let records = self.records.iter().map(|(name, record)| name.len() + record.rules.len());
        let bytes =
            records.sum::<usize>() + self.imported.password.len() + self.imported.acl_file.len();
        if bytes > USERS_BYTES_MAX {
            return Err(format!(
                "All users together may have at most {USERS_BYTES_MAX} bytes, not {bytes}"
            ));
        }
        Ok(())
    }

    pub fn encode(&self) -> Bytes {
        postcard::to_vec(self).expect("plain data into a vector cannot fail").into()
    }

    /// # Errors
    /// The input is malformed, or exceeds the limits.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let fits = bytes.len() <= ENCODED_BYTES_MAX;
        match fits.then(|| postcard::take_from_bytes::<Self>(bytes)) {
            Some(Ok((users, []))) if users.check().is_ok() => Ok(users),
            _ => Err(Error::Malformed { what: "users" }),
        }
    }
}
