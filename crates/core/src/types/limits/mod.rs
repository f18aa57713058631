//! The limits (INV-8), by who sets them.
//!
//! - **The node** has the settings of the section `limits`. They are `Limits` (`types::commands::fields`).
//!   `GivenLimits` records which ones the operator gave, among those whose default follows `limits.request_max`
//!   (`in_force.rs`).
//! - **The cluster** sets the limits on one request from level 3 on. They are `RequestLimits` (`request_limits.rs`),
//!   and the controller takes them from the smallest node. Each shard logs the highest ones so far as `SizeLimits`
//!   (`size_limits.rs`), so all its replicas refuse the same requests.
//! - **A shard's slots** multiply its limits on locks, sessions, replies and popped keys from level 4 on
//!   (`budget_share.rs`).
//! - **The level** sets them below level 3, to the constant `RequestLimits::SMALL`. `large_shape.rs` recognises a
//!   command with more steps, keys or arguments than those levels allow.
//! - **A decoder** knows neither settings nor level. It accepts up to `RequestLimits::CEILING` (`large_shape.rs`).
//!
//! A front end checks a request against its node's settings, lowered to the limits of the cluster or the level
//! (`in_force.rs`). The error carries the setting that refused the request (`limit_setting.rs`).
//!
//! This file has the fixed limits and the ceilings of configurable ones, related to each other by const assertions. A
//! configurable limit is in the section of the layer that enforces it; `config::rules` relates those.

pub(super) mod budget_share;
pub(super) mod in_force;
pub(super) mod large_shape;
pub(super) mod limit_setting;
pub(super) mod request_limits;
pub(super) mod size_limits;

// Limits that clients enforce too.
pub use raftcache_common::limits::{
    DEADLINE_MS_DEFAULT, DEADLINE_MS_MAX, MESSAGE_BYTES_MAX, PIPELINE_IN_FLIGHT_MAX,
    READS_REPLY_BYTES_MAX, SESSION_REPLIES_MAX,
};

/// Longest string that is stored in one piece, bytes. Below level 3 no value is longer. From level 3 on, a longer
/// string is stored in pages, up to `limits.value_max`.
pub const FLAT_VALUE_BYTES_MAX: usize = raftcache_common::limits::VALUE_BYTES_MAX;

/// Longest string that an edit copies whole from level 5 on, bytes.
pub const COPIED_VALUE_BYTES_MAX: usize = 4 * 1024;

/// Longest key, bytes.
pub const KEY_BYTES_MAX: usize = 16 * 1024;
/// Longest key below level 4, and longest name of a consumer or its group, bytes.
pub const SHORT_KEY_BYTES_MAX: usize = 4 * 1024;
/// Bits of the versions that one epoch of them has.
pub const VERSION_EPOCH_BITS: u32 = 50;
/// The last epoch of versions.
pub const VERSION_EPOCH_MAX: u32 = (1 << (u64::BITS - VERSION_EPOCH_BITS)) - 1;
/// Longest time to live: that of Redis, milliseconds. Added to log time, it stays below `NEVER`.
pub const TTL_MS_MAX: u64 = i64::MAX.cast_unsigned();
/// Logical bytes of a shard if no size is set and none follows from the memory.
pub const SHARD_BYTES_MAX_DEFAULT: u64 = 160 * 1024 * 1024;
/// Largest quota of a shard, as a multiple of its initial quota, unless its node has more (`SizeLimits`).
pub const QUOTA_FACTOR_MAX: u64 = 4;
/// Smallest logical bytes a shard may be given.
pub const SHARD_BYTES_MAX_FLOOR: u64 = 1024 * 1024;

/// Longest name of a channel, and longest pattern of a subscription, bytes.
pub const CHANNEL_BYTES_MAX: usize = 1024;
/// The distinct patterns that a node's clients subscribe to, bytes. Each message is matched against all of them.
pub const PATTERNS_BYTES_MAX: usize = 256 * 1024;
/// Published messages in one frame, bytes. A longer message travels alone.
pub const PUBLISH_FRAME_BYTES: usize = 256 * 1024;
/// Messages with a request id whose retries a node recognises.
pub const PUBLISH_RETRY_IDS_MAX: usize = 64 * 1024;
/// The names that `PUBSUB` sends to one node, or gets from it, bytes.
pub const CENSUS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Default of `resp.pubsub_size_max`.
pub const PUBSUB_BYTES_DEFAULT: usize = 128 * 1024 * 1024;
const _: () = assert!(FLAT_VALUE_BYTES_MAX + PUBLISH_FRAME_BYTES < FRAME_BYTES_MAX);
const _: () = assert!(CENSUS_BYTES_MAX + 2 * CHANNEL_BYTES_MAX < FRAME_BYTES_MAX);

/// Master names that a node remembers from its clients, for `+switch-master`.
pub const SENTINEL_NAMES_MAX: usize = 64;
/// Longest such name, bytes.
pub const SENTINEL_NAME_BYTES_MAX: usize = 1024;
/// Further master names that the Sentinel port keeps for each client address.
pub const SENTINEL_ADDRESS_NAMES_MAX: usize = 16;
/// New client addresses after which the Sentinel port forgets the names of those without a connection.
pub const SENTINEL_PAST_ADDRESSES_MAX: usize = 1024;
/// Longest master name, channel or pattern that the Sentinel port keeps for a client, bytes.
pub const SENTINEL_WORD_BYTES_MAX: usize = 128;
/// Channels of one client of the Sentinel port.
pub const SENTINEL_CHANNELS_MAX: usize = 128;
/// Patterns of one client of the Sentinel port. Each can repeat every event.
pub const SENTINEL_PATTERNS_MAX: usize = 16;

/// Longest name of a user, bytes.
pub const USER_NAME_BYTES_MAX: usize = 128;
/// Passwords of one user.
pub const USER_PASSWORDS_MAX: usize = 8;
/// Longest password, bytes: the longest of `ACL GENPASS`.
pub const PASSWORD_BYTES_MAX: usize = 1024;
/// Longest text of one user's rights, bytes.
pub const RIGHTS_BYTES_MAX: usize = 16 * 1024;
/// Bytes of one request that a node takes from a client that has not authenticated.
pub const UNAUTHENTICATED_BYTES_MAX: usize = 8 * 1024;

/// Logical bytes every entry costs besides its key and value.
pub const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// Logical bytes of an entry whose key and value have `data_len` bytes together. The same on every
/// replica, whatever its allocator does.
#[inline]
pub fn logical_bytes(data_len: usize) -> u64 {
    ENTRY_OVERHEAD_BYTES + (data_len as u64).next_multiple_of(16)
}

/// Most steps of a transaction in an ordinary log entry. Below level 3 no request has more. From level 3 on,
/// `RequestLimits::steps` limits a request.
pub const ORDINARY_ENTRY_STEPS_MAX: usize = 1024;
/// Bytes of keys and values of one transaction.
pub const TRANSACTION_BYTES_MAX: usize = 1536 * 1024;
/// Bytes of values in the replies of one transaction.
pub const TRANSACTION_REPLY_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The replies of a sequence stay well below the size of a large reply.
pub const SEQUENCE_REPLY_BYTES_MAX: usize = TRANSACTION_REPLY_BYTES_MAX / 2;
/// Longest text of a decimal increment, and of the value that it is added to, bytes.
pub const FLOAT_BYTES_MAX: usize = 512;
/// Keys one call of a scan looks at.
pub const SCAN_KEYS_MAX: u32 = 4 * 1024;
/// Bytes of keys in one scan reply, not counting the keys that cross the limit.
pub const SCAN_BYTES_MAX: usize = 1024 * 1024;
/// Longest pattern of a scan, bytes.
pub const PATTERN_BYTES_MAX: usize = 1024;
/// How often a leader with deadlines looks for a backlog of expired data: the `hz` of Redis.
pub const EXPIRY_CHECKS_PER_SECOND: u64 = 10;
/// Patterns of one `CONFIG GET`: each is compared with every setting.
pub const CONFIG_PATTERNS_MAX: usize = 64;

/// Share of a shard's configured limit that one collection may take, percent.
const COLLECTION_PERCENT_MAX: u64 = 80;

/// That share, in logical bytes.
pub fn collection_share_of(shard_bytes: u64) -> u64 {
    shard_bytes.saturating_mul(COLLECTION_PERCENT_MAX) / 100
}

/// A request that takes elements from a collection may exceed the limits by one part in this many. Workers must be able
/// to drain a full shard, and they record each job that they take in other keys.
pub const DRAIN_RESERVE_SHARE: u64 = 16;

/// Counted against `TRANSACTION_REPLY_BYTES_MAX` for each element of a call's reply, besides its bytes.
pub const REPLY_ELEMENT_BYTES: usize = 4;
/// Counted against the limits on work for each element that a call passes over in order, besides its bytes.
pub const WORK_SCAN_BYTES: usize = 16;
/// Counted against the limits on work for each element that a call looks up, sorts, inserts or removes, besides its bytes.
pub const WORK_LOOKUP_BYTES: usize = 128;
/// A request on JSON documents with more work runs as a long one. A rule of level 4.
pub const ORDINARY_COMPUTATION_BYTES_MAX: u64 = 8 << 20;

/// Keys of one call or script.
pub const CALL_KEYS_MAX: usize = 1024;
/// Longest script, bytes.
pub const SCRIPT_BYTES_MAX: usize = 512 * 1024;
/// Ceiling of the writes of one script. Their bytes are limited by `TRANSACTION_BYTES_MAX`.
pub const SCRIPT_WRITES_MAX: usize = 32 * 1024;
/// Names of the keys that the scripts of one request report for client-side caching, bytes.
pub const SCRIPT_READS_BYTES_MAX: usize = 128 * 1024;
/// A script that has run this long is busy, and `SCRIPT KILL` ends it. No further script joins its entry. Milliseconds.
pub const SCRIPT_BUSY_MS: u64 = 50;

/// Longest owner of a lock, bytes.
pub const LOCK_OWNER_BYTES_MAX: usize = 64;
/// Longest time to live of a lock, per acquisition or renewal, milliseconds.
pub const LOCK_TTL_MS_MAX: u64 = 24 * 3_600 * 1_000;
/// Longest wait for a lock, milliseconds.
pub const LOCK_WAIT_MS_MAX: u64 = LOCK_TTL_MS_MAX;
/// Locks that a shard holds: they are never evicted.
pub const LOCKS_MAX: u32 = 16 * 1024;
/// Share of a shard's limit that its locks may take: one in this many bytes.
pub const LOCKS_BYTES_SHARE: u64 = 4;
/// Longest wait for another caller's fill, milliseconds.
pub const FILL_WAIT_MS_MAX: u64 = 60_000;
/// Longest time that a caller may ask for its fill token, milliseconds.
pub const FILL_TOKEN_MS_MAX: u64 = 3_600 * 1_000;
/// Largest `GetOrFill::beta_milli`.
pub const FILL_BETA_MILLI_MAX: u32 = 100_000;

/// Operations in one Raft entry, the steps of transactions counted.
pub const BATCH_WRITES_MAX: usize = 1024;
/// Bytes of operations in one Raft entry, not counting the one that crosses the limit.
pub const BATCH_BYTES_MAX: usize = 256 * 1024;
/// Bytes of large values that applying one Raft entry may touch. A single unit may exceed it.
pub const BATCH_WORK_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes of large values that one transaction may touch. A transaction is never split, so a larger one is refused; a
/// non-atomic request is split into smaller parts.
pub const TRANSACTION_WORK_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes that a request may allocate in an ordinary entry or read. A node has memory for that on all its shards at once.
pub const ORDINARY_MEMORY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Once the requests of a log entry have allocated more than this, further ones wait for the next entry.
pub const BATCH_MEMORY_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The field that the error names when `TRANSACTION_WORK_BYTES_MAX` is exceeded.
pub const FIELD_WORK: &str = "large values";
/// Raft entries a group's batcher keeps in flight.
pub const BATCHES_IN_FLIGHT_MAX: usize = 8;
/// With fewer requests in flight, a node never refuses one because of front-end delay: its clients are not the cause.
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
/// Bytes of entries in one batch of the write-ahead log, not counting the change that crosses the limit.
pub const WAL_BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Manifests of batches that the write-ahead log keeps.
pub const WAL_MANIFESTS_KEPT: u64 = 64;
/// One manifest in this many lists every log, not only those of its batch.
pub const WAL_MANIFEST_FULL_EVERY: u64 = 32;

/// Sessions that a group remembers per `Origin`; the least recently used is evicted.
pub const SESSIONS_MAX: usize = 16 * 1024;
/// Bytes of sessions that a group remembers per `Origin`, without the values in replies; the least recently used is
/// evicted.
pub const SESSIONS_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Bytes of values in the replies that a group remembers per `Origin`. The oldest are evicted, and a retry is told that
/// its reply is forgotten.
pub const SESSION_REPLY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Hashes of caller ids that a group remembers, one for each slot of a write. Then it refuses new ids that state no age.
pub const CALLER_IDS_MAX: usize = 4_000_000;
/// Bytes of the encoded replies to the newest of those ids.
pub const RECENT_REPLIES_BYTES_MAX: usize = 7 * 1024 * 1024;
/// Those hashes and replies together also take at most these bytes and half of the shard's size.
pub const CALLER_IDS_BASE_BYTES: usize = 3 * 1024 * 1024;
/// A longer encoded reply is remembered in a session instead.
pub const RECENT_REPLY_BYTES_MAX: usize = 1024;
/// Bytes of pinned replies per `Origin` from which on a group refuses pops. The last admitted pop may exceed it.
pub const POP_REPLIES_BYTES_MAX: usize = 2 * 1024 * 1024;
/// After this long, a pinned reply yields to a new pop that needs its space. Milliseconds of the group's age.
pub const POP_REPLY_HOLD_MS: u64 = 2 * DEADLINE_MS_DEFAULT;
/// Bytes of the keys that a group keeps in `PoppedKeys`.
pub const POPPED_KEYS_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of `UnconfirmedPops` from which on a group refuses further such pops. The last admitted ones may exceed it.
pub const UNCONFIRMED_POPS_BYTES_MAX: usize = 1024 * 1024;
/// Encoded bytes of the put-backs that a group records for one request.
pub const RECORDED_PUT_BACKS_BYTES_MAX: usize = 256 * 1024;
/// A leader puts a pop back once it has seen it unconfirmed for this long. Well above an election.
pub const POP_CONFIRMATION_MS: u64 = POP_REPLY_HOLD_MS / 2;
/// A node may write a pop's reply for this long after it has sent the pop, or a renewal that the leader acknowledged.
pub const POP_LEASE_MS: u64 = 3_000;
// The difference covers clocks that run at different rates, and the way from the check to the socket.
const _: () = assert!(POP_LEASE_MS + 2_000 <= POP_CONFIRMATION_MS);
/// How long a reply may wait for its socket while the node renews its pops.
pub const POP_RENEWALS_MS_MAX: u64 = PUT_BACK_MS_MAX / 2;
/// The latest delivered pops that a node remembers of itself, and of each peer.
pub const POP_NOTICES_MAX: usize = 16 * 1024;
/// Abandoned pops that a node takes back at a time.
pub const ABANDONED_POPS_MAX: usize = 16 * 1024;
/// How long a node tries to take back an abandoned pop. Its retries must stay within `SESSION_IDLE_MS_MAX`.
pub const PUT_BACK_MS_MAX: u64 = 4 * 60 * 1_000;
/// Bytes of values in all replies that a group remembers per `Origin`, pinned or not.
pub const REMEMBERED_BYTES_MAX: usize = 6656 * 1024;
/// Request ids in one acknowledgement.
pub const ACKNOWLEDGED_IDS_MAX: usize = 1024;
/// A session unused for this long is forgotten, milliseconds of the group's age (`shard::replies::retry_memory`).
pub const SESSION_IDLE_MS_MAX: u64 = 10 * 60 * 1_000;
/// Most that one log entry adds to the age of a group, milliseconds, however far log time jumps.
pub const AGE_STEP_MS_MAX: u64 = 1_000;

/// Largest peer frame, bytes: one append of the largest batch and its framing.
pub const FRAME_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Bytes of log entries in one append to a peer, not counting the one that crosses the limit.
pub const APPEND_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Snapshot chunk on disk and on the wire, bytes.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Snapshot chunks in flight to one peer.
pub const SNAPSHOT_CHUNKS_IN_FLIGHT_MAX: usize = 4;
/// Frames queued for one peer before senders are refused.
pub const PEER_QUEUE_MAX: usize = 8 * 1024;

/// Redis commands that take more memory run outside the runtime.
pub const HEAVY_BYTES_MIN: usize = 1100 * 1024;
/// A larger forwarded request or response is encoded and decoded outside the runtime.
pub const LARGE_FORWARD_BYTES: usize = 2304 * 1024;
/// A longer reply may exceed a budget of which the other replies hold at most a quarter.
pub const LARGE_REPLY_BYTES: usize = 8 * 1024 * 1024;
/// Logical bytes that an entry which lowers a shard's limit may evict: the group does nothing else meanwhile.
pub const TRIM_BYTES_MAX: u64 = 1024 * 1024;
/// An entry that adds at least so many logical bytes keeps its quota from being lent while it is in flight.
pub const LARGE_GROWTH_BYTES: u64 = 1024 * 1024;
// A `SET` of a flat string stays on the runtime, and a command that reserves spare memory does not.
const _: () = assert!(KEY_BYTES_MAX + FLAT_VALUE_BYTES_MAX < HEAVY_BYTES_MIN);
const _: () = assert!(HEAVY_BYTES_MIN < MESSAGE_BYTES_MAX);
// No operation or result of level 2 is large, and all that is not large fits a frame.
const _: () = assert!(UNIT_BYTES_MAX < LARGE_FORWARD_BYTES);
const _: () =
    assert!(TRANSACTION_REPLY_BYTES_MAX + 64 * ORDINARY_ENTRY_STEPS_MAX < LARGE_FORWARD_BYTES);
const _: () = assert!(LARGE_FORWARD_BYTES < FRAME_BYTES_MAX);
// A reply that fits a frame obeys every budget.
const _: () = assert!(FRAME_BYTES_MAX <= LARGE_REPLY_BYTES);
// Every new paged string keeps its quota.
const _: () = assert!(LARGE_GROWTH_BYTES <= FLAT_VALUE_BYTES_MAX as u64);

/// Deepest nesting of a JSON value; common parsers accept as much.
pub const JSON_DEPTH_MAX: usize = 128;
/// Longest `Idempotency-Key`, bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// Reply bytes that a connection may always hold, whatever the others hold: small replies go through while other
/// clients do not read theirs.
pub const REPLIES_FREE_BYTES: usize = 64 * 1024;
/// Watches, pipelines and waiting calls on one gRPC connection.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 1024;
/// Forwarded callers that wait for fills. Each occupies a frame of the peer connection, and Raft's frames must not wait
/// behind them.
pub const FORWARD_WAITING_MAX: usize = 4 * 1024;

/// Blocking commands in progress at one node.
pub const WAITERS_MAX: usize = 16 * 1024;
/// Bytes of those commands; and bytes of the places that waiters have at the leaders of one node.
pub const WAITING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes of the keys of one blocking command. They travel in one frame.
pub const AWAITED_KEYS_BYTES_MAX: usize = CALL_KEYS_MAX * SHORT_KEY_BYTES_MAX;
/// Checks of waiters in flight to one node.
pub const WAIT_CHECKS_IN_FLIGHT_MAX: usize = PEER_QUEUE_MAX / 16;
/// Waiters whose places one frame renews.
pub const WAIT_RENEWALS_MAX: usize = 1024;

/// Addresses of a follower cluster's source.
pub const SOURCE_ADDRS_MAX: usize = 16;
/// Longest such address, bytes.
pub const SOURCE_ADDR_BYTES_MAX: usize = 255;
/// All of them with their separators, bytes.
pub const SOURCE_NAME_BYTES_MAX: usize = SOURCE_ADDRS_MAX * (SOURCE_ADDR_BYTES_MAX + 1);
/// Certificates, key, user and password for the source, bytes.
pub const SOURCE_SECRET_BYTES_MAX: usize = 512 * 1024;
/// One update from the source, which a shard applies at once, bytes.
pub const UPDATE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The highest version epoch of a source. The rest is left for the follower's promotion and new generations.
pub const SOURCE_VERSION_EPOCH_MAX: u32 = VERSION_EPOCH_MAX / 4 * 3;

/// Most shards of a cluster. This does not limit their ids.
pub const SHARDS_MAX: u16 = 1024;
/// Distinct positions in the cursor of a watch. A reader has one for each shard, and more while slots migrate.
pub const CURSOR_TRACKS_MAX: usize = 2 * SHARDS_MAX as usize;
/// The text of a cursor with that many positions, even if no two slots of one position are adjacent.
pub const CURSOR_TEXT_BYTES_MAX: usize = 256 * 1024;
/// Most alarms that wait to be acknowledged: one of each kind for each shard.
pub const ALARMS_MAX: usize = 4 * SHARDS_MAX as usize;
/// Default shards of a cluster: `docs/adr/0016`.
pub const SHARDS_DEFAULT: u16 = 6;
/// Most replicas of the controller.
pub const CONTROLLER_REPLICAS_MAX: usize = 5;

/// Ranges of positions in one part of a migration; also bounds the keys that changed since the previous part.
pub const MIGRATION_POSITIONS_MAX: usize = 1024;
/// Bytes of records in one part of a migration, not counting the one that crosses the limit.
pub const MIGRATION_PART_BYTES: usize = 256 * 1024;
/// Bytes of one page of a large collection in a snapshot, a migration or a restore, unless one element is larger.
pub const TRANSFER_PAGE_BYTES: usize = 64 * 1024;
/// Most bytes of such a page with its key and framing, and so of a part: one element may fill a whole command.
pub const TRANSFER_RECORD_BYTES_MAX: usize = TRANSACTION_BYTES_MAX + KEY_BYTES_MAX + 4 * 1024;

/// How long a shard records its change feed after the last renewal, milliseconds of log time.
pub const FEED_LEASE_MS: u64 = 300_000;
/// The size of a replica's ring of effects, unless its node sets another.
pub const FEED_RING_BYTES_DEFAULT: usize = 16 * 1024 * 1024;
/// A read of the feed ends with the group that reaches this size.
pub const FEED_READ_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The largest atomic group that a reader gets, unless it asks for more. A larger one causes a resync.
pub const FEED_GROUP_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A large collection up to this logical size travels inside its effect.
pub const FEED_INLINE_TREE_BYTES_MAX: u64 = 64 * 1024;
/// A longer patch is replaced by the whole collection.
pub const FEED_PATCH_BYTES_MAX: usize = FLAT_VALUE_BYTES_MAX;
/// Clones of large collections that a replica keeps for current transfers, and as many for future ones.
pub const FEED_PINS_MAX: usize = 256;
/// An unused clone is dropped after this much log time.
pub const FEED_PIN_IDLE_MS_MAX: u64 = 60_000;
const _: () = assert!(FEED_READ_BYTES_MAX + FEED_GROUP_BYTES_MAX + 256 * 1024 < FRAME_BYTES_MAX);
/// Large collections that are being restored into one shard. A further one replaces the least recently continued.
pub const UPLOADS_MAX: usize = 8;
/// An upload that is not continued for this long is dropped, milliseconds of log time.
pub const UPLOAD_IDLE_MS_MAX: u64 = 120_000;
/// Values that a shard lends to others, that it receives, and that a coordinator sends.
pub const VALUE_TRANSFERS_MAX: usize = 64;
/// A shard drops such a value unless its coordinator renews it within this time.
pub const VALUE_TRANSFER_IDLE_MS_MAX: u64 = 30_000;
/// A longer unpinned reply moves with its slot only if it is among the newest `SESSION_REPLY_BYTES_MAX` of its table.
pub const MIGRATION_REPLY_BYTES_MAX: usize = 64 * 1024;
/// Unfinished migrations: each shard sends slots to one other at a time, and a few more wait for their groups to clean
/// up.
pub const MIGRATIONS_MAX: usize = 4 * SHARDS_MAX as usize;
/// Replicas that move to other nodes at the same time, in the whole cluster. Each is a whole copy of its shard.
pub const MOVES_MAX: usize = 2;
/// Replicas remembered as moved. The data of an older one is set aside, not deleted.
pub const MOVED_MAX: usize = 1024;
/// Replaced data directories that the cluster remembers.
pub const RETIRED_STORES_MAX: usize = 1024;

/// Replicas that one loss report may name. A node holds one replica of a shard, and may record one more that it has
/// lost and has not been told to forget.
pub const LOST_REPORTED_MAX: usize = 4 * SHARDS_MAX as usize;

/// The highest version that a group accepts from a migration or a backup. It leaves 2^49 writes, which no group
/// reaches; see `shard::machine::versions_from`.
pub const VERSION_IMPORTED_MAX: u64 = u64::MAX - (1 << 49);

const _: () = assert!(BATCH_WORK_BYTES_MAX <= TRANSACTION_WORK_BYTES_MAX);
// A single operation is never refused for the large values that it touches.
const _: () = assert!(4 * FLAT_VALUE_BYTES_MAX <= TRANSACTION_WORK_BYTES_MAX);
const _: () = assert!(KEY_BYTES_MAX + FLAT_VALUE_BYTES_MAX < MESSAGE_BYTES_MAX);
/// Largest unit of a batch, with the framing of its operations.
const UNIT_BYTES_MAX: usize = TRANSACTION_BYTES_MAX + ORDINARY_ENTRY_STEPS_MAX * 64 + KEY_BYTES_MAX;
const _: () = assert!(KEY_BYTES_MAX + FLAT_VALUE_BYTES_MAX < TRANSACTION_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX + UNIT_BYTES_MAX < APPEND_BYTES_MAX);
const _: () = assert!(APPEND_BYTES_MAX + BATCH_BYTES_MAX + UNIT_BYTES_MAX < FRAME_BYTES_MAX);
// An entry with scripts also has their results: a batch of them, and the largest.
const _: () = assert!(
    APPEND_BYTES_MAX
        + 2 * (BATCH_BYTES_MAX + UNIT_BYTES_MAX)
        + TRANSACTION_REPLY_BYTES_MAX
        + 256 * 1024
        < FRAME_BYTES_MAX
);
const _: () = assert!(ORDINARY_ENTRY_STEPS_MAX <= BATCH_WRITES_MAX);
// The largest entry fits after a part that is almost full.
const _: () = assert!(
    MIGRATION_PART_BYTES + KEY_BYTES_MAX + FLAT_VALUE_BYTES_MAX + 1024 < TRANSACTION_BYTES_MAX
);
// Remembered replies migrate a few at a time, each with the slots of a transaction.
const _: () =
    assert!(2 * MIGRATION_PART_BYTES + 6 * ORDINARY_ENTRY_STEPS_MAX < TRANSACTION_BYTES_MAX / 2);
// The positions and slots of a part fit in the framing overhead allowed for a transaction.
const _: () = assert!(8 * MIGRATION_POSITIONS_MAX + 3 * (super::ids::SLOTS as usize) < 64 * 1024);
const _: () = assert!(TRANSACTION_REPLY_BYTES_MAX < SESSION_REPLY_BYTES_MAX);
const _: () = assert!(2 * TRANSACTION_REPLY_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(SCAN_BYTES_MAX + 64 * KEY_BYTES_MAX <= APPEND_BYTES_MAX);
const _: () = assert!(MESSAGE_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(DEADLINE_MS_DEFAULT <= DEADLINE_MS_MAX);
// The pinned replies fit with an entry of scripts, the largest pop, and the largest other reply.
const _: () = assert!(
    POP_REPLIES_BYTES_MAX + BATCH_BYTES_MAX + 2 * TRANSACTION_REPLY_BYTES_MAX
        < REMEMBERED_BYTES_MAX
);
// A session of up to this size is one record of a snapshot, and a chunk travels in one frame.
const _: () = assert!(
    SNAPSHOT_CHUNK_BYTES + REMEMBERED_BYTES_MAX + 64 * SESSION_REPLIES_MAX + 4096 < FRAME_BYTES_MAX
);
const _: () = assert!(SHARD_BYTES_MAX_FLOOR <= SHARD_BYTES_MAX_DEFAULT);
// The largest entry fits beside the locks, together with the space that eviction keeps free.
const _: () = assert!(LOCKS_BYTES_SHARE >= 4);
const _: () = assert!(2 * FORWARD_WAITING_MAX <= PEER_QUEUE_MAX);
const _: () = assert!(FILL_WAIT_MS_MAX <= DEADLINE_MS_MAX);
const _: () = assert!(SHARDS_MAX as u32 <= super::ids::SLOTS as u32);
// A part with the largest page has slots, but no positions.
const _: () =
    assert!(TRANSFER_RECORD_BYTES_MAX + 3 * (super::ids::SLOTS as usize) < UNIT_BYTES_MAX);
