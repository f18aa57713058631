//! Every bound that is no setting, and the ceilings of those that are, related to each other by const
//! assertions (INV-8). What a user may bound stands in the section of the layer that holds to it;
//! `config::rules` relates those.

// What clients hold to as well.
pub use raftcache_common::limits::{
    DEADLINE_MS_DEFAULT, DEADLINE_MS_MAX, MESSAGE_BYTES_MAX, PIPELINE_IN_FLIGHT_MAX,
    READS_REPLY_BYTES_MAX, SESSION_REPLIES_MAX, VALUE_BYTES_MAX,
};

/// Longest key, bytes.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// Longest time to live: ten years, milliseconds.
pub const TTL_MS_MAX: u64 = 10 * 365 * 24 * 3_600 * 1_000;
/// Default logical bytes a shard may hold.
pub const SHARD_BYTES_MAX_DEFAULT: u64 = 160 * 1024 * 1024;
/// Most that a shard may hold, in times of what it began with.
pub const QUOTA_TIMES_MAX: u64 = 4;
/// Smallest logical bytes a shard may be given.
pub const SHARD_BYTES_MAX_FLOOR: u64 = 1024 * 1024;

/// Operations of one transaction, or of one request of several.
pub const TRANSACTION_OPERATIONS_MAX: usize = 1024;
/// Bytes of keys and values of one transaction.
pub const TRANSACTION_BYTES_MAX: usize = 1536 * 1024;
/// Bytes of values in the replies of one transaction.
pub const TRANSACTION_REPLY_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Longest text of a number to add, and of a value it is added to, bytes.
pub const FLOAT_BYTES_MAX: usize = 512;
/// Keys one call of a scan looks at.
pub const SCAN_KEYS_MAX: u32 = 4 * 1024;
/// Bytes of keys in one answer of a scan, not counting the keys that cross the line.
pub const SCAN_BYTES_MAX: usize = 1024 * 1024;
/// Longest pattern of a scan, bytes.
pub const PATTERN_BYTES_MAX: usize = 1024;
/// Patterns of one `CONFIG GET`: each is compared with every setting.
pub const CONFIG_PATTERNS_MAX: usize = 64;

/// Longest owner of a lock, bytes.
pub const LOCK_OWNER_BYTES_MAX: usize = 64;
/// Longest time a lock is given for at once, milliseconds.
pub const LOCK_TTL_MS_MAX: u64 = 24 * 3_600 * 1_000;
/// Locks that a shard holds: they are never evicted.
pub const LOCKS_MAX: u32 = 16 * 1024;
/// Share of a shard's limit that its locks may take: one in this many bytes.
pub const LOCKS_BYTES_SHARE: u64 = 4;
/// Why a lock is refused where a shard has too many.
pub const WHAT_LOCKS: &str = "locks of the shard";
/// Longest wait for another caller's fill, milliseconds.
pub const LEASE_WAIT_MS_MAX: u64 = 60_000;
/// How early a value may be asked to be filled again at most, thousandths (see `GetOrFill`).
pub const LEASE_BETA_MILLI_MAX: u32 = 100_000;
/// Why a caller is refused where too many tokens are out.
pub const WHAT_FILL_TOKENS: &str = "fill tokens of the shard";
/// Why a caller is refused where the keys being filled are too long together.
pub const WHAT_FILL_KEYS_BYTES: &str = "bytes of keys that are filled at the shard";
/// Why a caller is refused where too many wait for fills.
pub const WHAT_FILL_WAITERS: &str = "callers waiting for fills of the shard";
/// Why a caller is refused where too many wait for one fill.
pub const WHAT_FILL_WAITERS_KEY: &str = "callers waiting for the fill of the key";

/// Operations in one Raft entry, the steps of transactions counted.
pub const BATCH_WRITES_MAX: usize = 1024;
/// Bytes of operations in one Raft entry, not counting the one that crosses the line.
pub const BATCH_BYTES_MAX: usize = 256 * 1024;
/// Bytes of large values that the operations of one Raft entry touch when they are applied, not
/// counting a unit that is more by itself.
pub const BATCH_WORK_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The same of one transaction, which is never parted: one that would touch more is refused, and a
/// request that is not atomic is done in smaller parts.
pub const TRANSACTION_WORK_BYTES_MAX: usize = 64 * 1024 * 1024;
/// What that bounds, in a refusal.
pub const FIELD_WORK: &str = "large values";
/// Raft entries a group's batcher keeps in flight.
pub const BATCHES_IN_FLIGHT_MAX: usize = 8;
/// With fewer requests in flight a node never refuses for the front end's delay: it is not its clients
/// that keep it busy.
pub const ADMISSION_DELAY_IN_FLIGHT_MIN: usize = 32;
/// Touches a group remembers between two writes.
pub const TOUCHES_PENDING_MAX: usize = 4 * 1024;
/// Touches attached per write in a batch.
pub const TOUCHES_PER_WRITE_MAX: usize = 2;
/// Share of a batch's bytes that touches may take, percent.
pub const TOUCHES_BYTES_PERCENT_MAX: usize = 4;

/// Changes queued at the write-ahead log before they are refused (their entries are shared with
/// the Raft layer's copy, so the queue itself holds little).
pub const WAL_QUEUE_MAX: usize = 64 * 1024;
/// Bytes of entries in one batch of the write-ahead log, not counting the change that crosses.
pub const WAL_BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Manifests of batches that the write-ahead log keeps.
pub const WAL_MANIFESTS_KEPT: u64 = 64;
/// Each manifest whose number this divides names every log, not only those of its batch.
pub const WAL_MANIFEST_FULL_EVERY: u64 = 32;
/// Why writes are refused where the leader's disk has too little space.
pub const WHAT_DISK_SPACE: &str = "space on the leader's disk (wal.reserve)";
/// Why writes are refused where the process takes too much memory.
pub const WHAT_MEMORY: &str = "memory of the process (memory.process_max)";
/// Why writes are refused where the log is full and no snapshot can be written.
pub const WHAT_LOG_WITHOUT_SNAPSHOT: &str = "log of the shard (its disk takes no snapshot)";

/// Sessions that a group remembers of nodes, and as many of callers; the least recently used is
/// forgotten.
pub const SESSIONS_MAX: usize = 16 * 1024;
/// Bytes of the sessions that a group remembers of nodes, and as many of callers, beside the values
/// in replies; past them the least recently used is forgotten.
pub const SESSIONS_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Bytes of values in the replies that a group remembers for nodes, and as many for callers; past them
/// the oldest are forgotten, and a retry is told so.
pub const SESSION_REPLY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A session unused for this long is forgotten, milliseconds of the group's age
/// (`core::retry_memory`).
pub const SESSION_IDLE_MS_MAX: u64 = 10 * 60 * 1_000;
/// Most that one log entry adds to the age of a group, milliseconds, however far log time leaps.
pub const AGE_STEP_MS_MAX: u64 = 1_000;

/// Largest peer frame, bytes: one append of the largest batch and its framing.
pub const FRAME_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Bytes of log entries in one append to a peer, not counting the one that crosses the line.
pub const APPEND_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Snapshot chunk on disk and on the wire, bytes.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Snapshot chunks in flight to one peer.
pub const SNAPSHOT_CHUNKS_IN_FLIGHT_MAX: usize = 4;
/// Frames queued for one peer before senders are refused.
pub const PEER_QUEUE_MAX: usize = 8 * 1024;

/// Arrays and objects within each other in a JSON value, as deep as common parsers follow them.
pub const JSON_DEPTH_MAX: usize = 128;
/// Longest `Idempotency-Key`, bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// A connection that would hold no more than this is not refused for what the others hold: small
/// replies go through while others do not read theirs.
pub const REPLIES_FREE_BYTES: usize = 64 * 1024;
/// HTTP/2 streams open on one client connection.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 1024;
/// Callers that wait at other nodes for fills: each holds a frame of the connection to that node, and the
/// frames of the groups must not wait for them.
pub const FORWARD_WAITING_MAX: usize = 4 * 1024;
/// Why a caller is refused where too many wait at other nodes.
pub const WHAT_FORWARD_WAITING: &str = "callers waiting at other nodes";

/// Most shards of a cluster.
pub const SHARDS_MAX: u16 = 1024;
/// Most alarms that wait to be acknowledged: one of each kind for each shard.
pub const ALARMS_MAX: usize = 3 * SHARDS_MAX as usize;
/// Default shards of a cluster: `docs/adr/0013`.
pub const SHARDS_DEFAULT: u16 = 6;
/// Most replicas of the controller.
pub const CONTROLLER_REPLICAS_MAX: usize = 5;

/// Runs of positions in one part of a migration of slots, and keys that changed since the last one.
pub const MIGRATION_POSITIONS_MAX: usize = 1024;
/// Records in one part of a migration, bytes, not counting the one that crosses the line.
pub const MIGRATION_PART_BYTES: usize = 256 * 1024;
/// Remembered replies with more bytes of values do not move with their slot: a retry is told that they are forgotten.
pub const MIGRATION_REPLY_BYTES_MAX: usize = 64 * 1024;
/// Migrations that are not over: each shard gives slots to one other at a time, and a few wait for their groups.
pub const MIGRATIONS_MAX: usize = 4 * SHARDS_MAX as usize;
/// Replicas that move to other nodes at the same time, in the whole cluster. Each is a whole copy of its shard.
pub const MOVES_MAX: usize = 2;
/// Replicas remembered as moved. What an older one left is set aside and not deleted.
pub const MOVED_MAX: usize = 1024;
/// Data directories that others took the place of, as the cluster remembers them.
pub const RETIRED_STORES_MAX: usize = 1024;

/// Replicas that one report of lost ones may name. A node holds one replica of a shard, and notes of
/// one more that it has lost and not been told to forget.
pub const LOST_REPORTED_MAX: usize = 4 * SHARDS_MAX as usize;

/// The highest version that a group takes over from others: 2^49 writes before there are no more. Nobody gets that far,
/// see `core::machine::versions_from`.
pub const VERSION_TAKEN_MAX: u64 = u64::MAX - (1 << 49);

const _: () = assert!(BATCH_WORK_BYTES_MAX <= TRANSACTION_WORK_BYTES_MAX);
// An operation that goes alone is never refused for its work.
const _: () = assert!(4 * VALUE_BYTES_MAX <= TRANSACTION_WORK_BYTES_MAX);
const _: () = assert!(KEY_BYTES_MAX + VALUE_BYTES_MAX < MESSAGE_BYTES_MAX);
/// Largest unit of a batch, with the framing of its operations.
const UNIT_BYTES_MAX: usize = TRANSACTION_BYTES_MAX + TRANSACTION_OPERATIONS_MAX * 64;
const _: () = assert!(KEY_BYTES_MAX + VALUE_BYTES_MAX < TRANSACTION_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX + UNIT_BYTES_MAX < APPEND_BYTES_MAX);
const _: () = assert!(APPEND_BYTES_MAX + BATCH_BYTES_MAX + UNIT_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(TRANSACTION_OPERATIONS_MAX <= BATCH_WRITES_MAX);
// The largest entry behind a part that is almost full.
const _: () =
    assert!(MIGRATION_PART_BYTES + KEY_BYTES_MAX + VALUE_BYTES_MAX + 1024 < TRANSACTION_BYTES_MAX);
// Remembered replies travel some at a time, each with the slots of a transaction.
const _: () = assert!(
    MIGRATION_PART_BYTES + 2 * MIGRATION_REPLY_BYTES_MAX + 6 * TRANSACTION_OPERATIONS_MAX
        < TRANSACTION_BYTES_MAX / 2
);
// Positions and slots of a part are within what a transaction's operations take beside their bytes.
const _: () = assert!(8 * MIGRATION_POSITIONS_MAX + 3 * (super::ids::SLOTS as usize) < 64 * 1024);
const _: () = assert!(TRANSACTION_REPLY_BYTES_MAX < SESSION_REPLY_BYTES_MAX);
const _: () = assert!(2 * TRANSACTION_REPLY_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(SCAN_BYTES_MAX + 64 * KEY_BYTES_MAX < APPEND_BYTES_MAX);
const _: () = assert!(MESSAGE_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(DEADLINE_MS_DEFAULT <= DEADLINE_MS_MAX);
// A session is one record of a snapshot, and a chunk travels in one frame.
const _: () = assert!(
    SNAPSHOT_CHUNK_BYTES + SESSION_REPLY_BYTES_MAX + 64 * SESSION_REPLIES_MAX + 4096
        < FRAME_BYTES_MAX
);
const _: () = assert!(SHARD_BYTES_MAX_FLOOR <= SHARD_BYTES_MAX_DEFAULT);
// Beside the locks the largest entry fits, with room for what eviction keeps free.
const _: () = assert!(LOCKS_BYTES_SHARE >= 4);
const _: () = assert!(2 * FORWARD_WAITING_MAX <= PEER_QUEUE_MAX);
const _: () = assert!(LEASE_WAIT_MS_MAX <= DEADLINE_MS_MAX);
const _: () = assert!(SHARDS_MAX as u32 <= super::ids::SLOTS as u32);
