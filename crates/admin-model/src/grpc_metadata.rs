//! The metadata of `AdminService.Restore`, `RestorePieces`, `RestoreCheck`, `ImportKeys` and `ShardRecover`.

/// The metadata key that names the database of a request's keys. A field would break programs that build the messages
/// with struct literals.
pub const DATABASE_METADATA: &str = "raftcache-database";

/// With this metadata key, a restore replaces the keys that exist.
pub const REPLACE_METADATA: &str = "raftcache-replace";

/// With this metadata key, a restore also writes to closed shards.
pub const CLOSED_METADATA: &str = "raftcache-closed";

/// The metadata key of `ShardOrder::generation`.
pub const GENERATION_METADATA: &str = "raftcache-generation";

/// The metadata key that has a digit for each entry of a restore: 1 for a kept string, else 0.
pub const KEPT_METADATA: &str = "raftcache-kept";

/// The metadata key of a windowed request id of `RestorePieces`: `SESSION SEQUENCE` in decimal. A retry adds the
/// milliseconds since the first attempt.
pub const REQUEST_ID_METADATA: &str = "raftcache-request-id";

/// The metadata key that has the `maxmemory-policy` of an import's source.
pub const SOURCE_POLICY_METADATA: &str = "raftcache-source-policy";
