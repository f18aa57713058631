//! The metadata of `AdminService.Restore`, `RestorePieces` and `RestoreCheck`.

/// The metadata key that names the database of a request's keys. A field would break programs that build the messages
/// with struct literals.
pub const DATABASE_METADATA: &str = "raftcache-database";

/// With this metadata key, a restore replaces the keys that exist.
pub const REPLACE_METADATA: &str = "raftcache-replace";
