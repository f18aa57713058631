//! The cluster level: one number for every format and every rule of apply (docs/adr/0011-levels.md).
//!
//! The `rules!` tables list the rules of replay, the rules of stored formats, and the gates. Code asks for a rule by its name:
//! `level.has_kept_keys()`, or `level.allows(Level::KEPT_KEYS)`.
//! A command or a record states its own level, in its row or its `level` method.

#[cfg(feature = "testing")]
mod forced_rule;

use std::fmt;

use serde::{Deserialize, Serialize};

#[cfg(feature = "testing")]
use self::forced_rule::is_forced;
use super::error::{Error, Reason};
use super::wire;

/// A set of formats and rules. A build reads and applies every level up to `Level::MAX`, and writes the cluster's.
///
/// The value may be above `Level::MAX` where it describes another node's build.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Level(pub u8);

impl Level {
    /// Released and pinned by fixtures: nothing about it may change.
    pub const ONE: Level = Level(1);
    /// Released and pinned, as level 1 is.
    pub const TWO: Level = Level(2);
    /// Released and pinned, as level 1 is.
    pub const THREE: Level = Level(3);
    /// Released and pinned, as level 1 is.
    pub const FOUR: Level = Level(4);
    /// Released and pinned, as level 1 is.
    pub const FIVE: Level = Level(5);
    /// Released and pinned, as level 1 is. A new command, rule or format needs the next level.
    pub const SIX: Level = Level(6);
    /// The highest level of this build.
    pub const MAX: Level = Level::SIX;
    /// The lowest level at which this build serves clients: that of the release before. Lower levels only replay.
    pub const FLOOR: Level = Level::FIVE;

    /// Reads the level of a record.
    ///
    /// # Errors
    /// If this build does not have that level.
    pub fn decode(number: u64) -> Result<Level, wire::Error> {
        let number = u8::try_from(number).map_err(|_| wire::Error::Malformed { what: "level" })?;
        wire::check_format("the level", number, Level::ONE.0..=Level::MAX.0)?;
        Ok(Level(number))
    }

    /// Checks that a cluster at this level has a feature of level `needed`.
    ///
    /// # Errors
    /// `LevelTooLow`.
    pub fn allows(self, needed: Level) -> Result<(), Error> {
        if needed <= self {
            Ok(())
        } else {
            Err(Reason::LevelTooLow { needed, level: self }.into())
        }
    }
}

/// Only a build with the feature `testing` can force a rule on.
#[cfg(not(feature = "testing"))]
#[inline]
const fn is_forced(_rule: &str) -> bool {
    false
}

/// Declares a table of rules. A row has a constant, which is the rule's first level, and a method that tests for the rule.
/// A row of `formats` or `gates` that only names a level has no method.
macro_rules! rules {
    (replay: $($(#[$doc:meta])+ $rule:ident = $level:ident, $has:ident;)+) => {
        impl Level {
            /// The name and the first level of each rule of replay.
            #[cfg(feature = "testing")]
            pub const REPLAY_RULES: &[(&str, Level)] = &[$((stringify!($rule), Level::$rule)),+];

            $(
                $(#[$doc])+
                pub const $rule: Level = Level::$level;

                $(#[$doc])+
                #[inline]
                pub fn $has(self) -> bool {
                    self.0 >= Level::$rule.0 || is_forced(stringify!($rule))
                }
            )+
        }
    };
    (formats: $($(#[$doc:meta])+ $rule:ident = $level:ident $(, $has:ident)?;)*) => {
        impl Level {
            $(
                $(#[$doc])+
                pub const $rule: Level = Level::$level;

                $(
                    #[doc = concat!("Whether this level has [`Level::", stringify!($rule), "`].")]
                    #[inline]
                    pub const fn $has(self) -> bool {
                        self.0 >= Level::$rule.0
                    }
                )?
            )*
        }
    };
    (gates: $($(#[$doc:meta])+ $rule:ident = $level:ident $(, $has:ident)?;)*) => {
        rules! { formats: $($(#[$doc])+ $rule = $level $(, $has)?;)* }

        $(
            const _: () = assert!(
                Level::$rule.0 > Level::FLOOR.0,
                concat!("the gate ", stringify!($rule), " has expired: delete it and its uses")
            );
        )*
    };
}

// Rules of replay change what a logged entry does, and stay for ever. `crates/core/tests/released_levels` demands a stored
// log that replays differently when the rule is forced on.
rules! {
    replay:

    /// Leaders move by load, except those that an operator has placed.
    LEADER_BALANCING = TWO, has_leader_balancing;
    /// A forced controller skips the version epochs that it may not have seen.
    VERSION_EPOCH_SKIPS = TWO, has_version_epoch_skips;

    /// The request limits are settings. A request can exceed an ordinary log entry, and is then logged in parts.
    LARGE_REQUESTS = THREE, has_large_requests;
    /// A reply can exceed one frame, and a shard pins a large remembered reply.
    LARGE_REPLIES = THREE, has_large_replies;
    /// A string above 1 MiB is stored as a tree of pages.
    PAGED_STRINGS = THREE, has_paged_strings;
    /// A key can take half of its shard's limit, and the shard claims the quota for it.
    LARGE_KEYS = THREE, has_large_keys;
    /// `GETRANGE` counts only its range, and the writes of a pipeline count a string's padding once.
    RANGE_ACCOUNTING = THREE, has_range_accounting;
    /// A string that is too long refuses its whole transaction or script, instead of failing one command.
    ATOMIC_SIZE_REFUSALS = THREE, has_atomic_size_refusals;
    /// The error of a call that exceeds a limit names the setting.
    SETTINGS_IN_ERRORS = THREE, has_settings_in_errors;
    /// A transaction that may not fit its shard is tried once. At level 2, two trials nest.
    SINGLE_TRIAL = THREE, has_single_trial;
    /// A node puts back the elements that it has popped for a client that has left.
    PUT_BACKS = THREE, has_put_backs;
    /// The consumers of a full stream can grow it into a reserve.
    DRAIN_RESERVE = THREE, has_drain_reserve;
    /// Scans can omit values, `BITCOUNT` needs no end, `ZRANK` takes `WITHSCORE`, and `XREAD` takes the id `+`.
    NEWER_READ_OPTIONS = THREE, has_newer_read_options;
    /// Nodes report their memory, and the controller derives the shards' limits from it and from `maxmemory`.
    NODE_SIZES = THREE, has_node_sizes;
    /// A shard can exceed its limits for migrated keys, instead of evicting at once.
    OVERDRAFTS = THREE, has_overdrafts;
    /// Leaders can move to the node that their clients use.
    LEADER_GATHERING = THREE, has_leader_gathering;
    /// A follower cluster serves a slot only when its copy of that slot is complete.
    WHOLE_SLOT_COPIES = THREE, has_whole_slot_copies;

    /// Apply limits the memory that one request allocates, over all its shards.
    REQUEST_MEMORY_LIMIT = FOUR, has_request_memory_limit;
    /// `TIME` in a script or a transaction reads a replicated clock, which follows the order of commits.
    SCRIPT_CLOCK = FOUR, has_script_clock;
    /// A shard reaps the expired keys of locked slots, except those that a prepared write uses.
    REAPING_IN_LOCKED_SLOTS = FOUR, has_reaping_in_locked_slots;
    /// An atomic transaction evicts only after its last step. It spares the last key that it stores, as do scripts and batches.
    EVICTION_AFTER_TRANSACTIONS = FOUR, has_eviction_after_transactions;
    /// A shard reaps expired hash fields before it evicts its excess.
    FIELD_REAPING_BEFORE_EVICTION = FOUR, has_field_reaping_before_eviction;
    /// Expired values do not count towards the bound on reaping expired locks.
    SEPARATE_LOCK_REAPING = FOUR, has_separate_lock_reaping;
    /// The random choices of a call also depend on its first key.
    KEYED_RANDOMNESS = FOUR, has_keyed_randomness;
    /// A shard's budgets grow with its slots, and gathered slots take their quota with them.
    BUDGET_SHARES = FOUR, has_budget_shares;
    /// The controller can gather the slots in one shard, and nodes report their cross-shard load.
    SLOT_GATHERING = FOUR, has_slot_gathering;

    /// An edit leaves a string above 4 KiB in chunks, and a command on one string is charged for the bytes that it uses.
    EDITED_STRINGS = FIVE, has_edited_strings;
    /// An add of thousands of items to a Bloom filter asks for a long entry before it hashes them.
    LONG_FILTER_ADDS = FIVE, has_long_filter_adds;
    /// A shard keeps the hashes of removed keys, so that other keys and other databases abort no watch of an absent key.
    REMOVED_KEYS = FIVE, has_removed_keys;
    /// A flush notes no removal for each key, so a replica may remove the keys all at once.
    BULK_FLUSHES = FIVE, has_bulk_flushes;
    /// The steps of a swap visit only the keys of its two databases.
    SWAPS_BY_DATABASE = FIVE, has_swaps_by_database;
    /// `Query::Inspect` omits the encoding of a collection, so it reads no element.
    BRIEF_METADATA = FIVE, has_brief_metadata;
    /// Streams, `BITOP` and the unions of sorted sets take the options of Redis 8.2 to 8.8.
    REDIS_8_OPTIONS = FIVE, has_redis_8_options;
    /// A `BITOP` with an empty result removes its destination, also if that is a collection.
    EMPTY_BIT_RESULTS = FIVE, has_empty_bit_results;
    /// With `on_majority_loss = "wait"`, a shard that restarts empty serves no client until its keys are back.
    CLOSED_SHARDS = FIVE, has_closed_shards;

    /// A string can be kept, and the policy `volatile-cache-lru` evicts only the other strings.
    KEPT_KEYS = SIX, has_kept_keys;
    /// With `wait`, a shard closes as soon as it loses its majority, whatever survives, and keeps its quota. A recovery begins with
    /// an empty generation, and takes only a replica of the lost one.
    CLOSING_AT_LOSS = SIX, has_closing_at_loss;
    /// The reply of an unconfirmed pop does not become overdue, and is kept as a large one if it would hold up other pops.
    HELD_POP_REPLIES = SIX, has_held_pop_replies;
    /// `ZSCAN` prints the fewest digits of a score, instead of 17.
    SHORTEST_SCORES = SIX, has_shortest_scores;
    /// A command on a stream is not charged for the pending entries and remembered messages that it does not visit.
    STREAM_SEARCHES = SIX, has_stream_searches;
    /// A shard reaps the expired messages of idempotent producers, also if no further one arrives.
    MESSAGE_REAPING = SIX, has_message_reaping;
    /// Large replies migrate with their slots, so no fence waits for one. The source drops the replies of slots that have left.
    MIGRATING_REPLIES = SIX, has_migrating_replies;
    /// A shard keeps the hashes of deleted keys, so that neither other keys nor a migration refuse a fill.
    DELETED_KEYS = SIX, has_deleted_keys;
}

// Rules of stored formats say which records, fields and commands a level has. They stay, because decoders and apply refuse
// newer ones, and a cluster below the floor must not write them.
rules! {
    formats:

    /// A key can hold a hash, a list, a set, a sorted set or a stream.
    COLLECTIONS = TWO;
    /// Shards run Lua scripts, and the controller stores their texts.
    SCRIPTS = TWO;
    /// The eviction policy and its limits are replicated settings. Level 1 always evicts.
    EVICTION_SETTINGS = TWO, has_eviction_settings;
    /// The controller stores the users.
    STORED_USERS = TWO;
    /// A cluster can follow another cluster, or be its source.
    FOLLOWER_CLUSTERS = TWO;
    /// An encoded routing table is followed by the fields that level 1 lacks.
    TABLE_EXTENSION = TWO, has_table_extension;

    /// A transaction, a script or a command can be atomic over several shards.
    CROSS_SHARD_COMMITS = THREE, has_cross_shard_commits;
    /// A stream can have consumer groups, and the fields of a hash can expire.
    SIDE_TREES = THREE, has_side_trees;
    /// A call that reads sees the leader's clock.
    TIMED_READS = THREE, has_timed_reads;
    /// The controller stores libraries of functions, which `FCALL` runs.
    FUNCTIONS = THREE, has_functions;
    /// An operator can change the number of replicas.
    REPLICA_COUNT_CHANGES = THREE, has_replica_count_changes;
    /// The controller takes part in backups and restores: it exports its settings, and records their state.
    BACKUP_STATE = THREE, has_backup_state;
    /// A source sends deltas of values, and its libraries, to a follower cluster.
    EXTENDED_FOLLOW_STREAM = THREE, has_extended_follow_stream;
    /// A follower cluster records the Redis address of its source.
    SOURCE_REDIS_ADDRESS = THREE;

    /// A `Prepare` carries the script clock and a room credit.
    EXTENDED_PREPARES = FOUR, has_extended_prepares;
    /// A `Prepare` names the overdue batches beside it, so a shard can hold several.
    SEVERAL_PREPARES = FOUR, has_several_prepares;
    /// `RENAME` and `COPY` send a large value to its shard ahead of their batch.
    VALUE_TRANSFERS = FOUR;
    /// One request can carry a sequence of scripts, transactions and other commands.
    SEQUENCES = FOUR;
    /// A watch can state that a node has read its version, so that the leader may abort without a log entry.
    EARLY_ABORTS = FOUR;
    /// A key can be empty, or longer than 4 KiB.
    EXTENDED_KEYS = FOUR, has_extended_keys;
    /// A leader knows the idle times of its keys, and followers report their reads for that.
    IDLE_TIMES = FOUR;
    /// A key can hold a JSON document or a Bloom filter.
    RECORD_MAPS = FOUR, has_record_maps;

    /// With `pop-delivery at-least-once`, a shard puts back the pops that their node does not confirm.
    POP_CONFIRMATIONS = FIVE, has_pop_confirmations;

    /// A migration carries the source's newest removed keys, so that it aborts no watch of an absent key.
    REMOVAL_HANDOVERS = SIX, has_removal_handovers;
    /// A durable cluster waits after the loss of a majority, and that choice can change while it runs.
    WAITING_BY_DEFAULT = SIX, has_waiting_by_default;
    /// A node tells its peers of each delivered pop, and renews the pops whose replies wait for the socket.
    POP_NOTICES = SIX, has_pop_notices;
    /// A failed operation undoes an atomic batch of gRPC or HTTP.
    UNDONE_BATCHES = SIX, has_undone_batches;
    /// A caller's id can have a fingerprint. A shard then remembers it by itself, outside the window of its session.
    CALLER_IDS = SIX, has_caller_ids;
    /// A client can wait for a lock, and a `Lock` can have a role, such as giving way. Rules of users can name the `LOCK.` commands.
    LOCK_WAITS = SIX;
    /// The steps of `MSET` and `DEL` are tied, so that a lock among their keys refuses them all.
    TIED_STEPS = SIX;
}

// Gates keep a request or a frame from a build that does not know it. A gate expires when the floor reaches its level.
rules! {
    gates:

    /// `listen.resp` presents one Redis, unless its node sets `resp.standalone`.
    STANDALONE_PORT = SIX, has_standalone_port;
    /// With `resp.cross_shard = "auto"`, every pipeline keeps its order. Each shard of a caller's batch remembers its reply.
    ORDERED_PIPELINES = SIX, has_ordered_pipelines;
    /// Nodes number their published messages and report gaps. Leaders send the messages of scripts and transactions.
    NUMBERED_MESSAGES = SIX, has_numbered_messages;
    /// `CLIENT` commands and invalidations reach the clients of other nodes.
    PEER_CLIENTS = SIX, has_peer_clients;
    /// A protocol that overloads the cluster also pauses for the clients of other nodes.
    TURN_REPORTS = SIX, has_turn_reports;
    /// A caller can choose the time of its fill token, and give the token back.
    FILL_TOKEN_ACTIONS = SIX;
    /// A leader lists its locks with their owners, so that an operator can see and break them.
    LOCK_LISTS = SIX;
    /// A script names the client that sent it.
    SCRIPT_SENDERS = SIX, has_script_senders;
    /// A command such as `MSET` that exceeds the limits of a transaction is refused, instead of running in parts.
    WHOLE_COMMANDS = SIX, has_whole_commands;
    /// The leaders confirm a cross-shard batch that changes nothing, and log no `Prepare` for it.
    UNLOGGED_BATCHES = SIX, has_unlogged_batches;
}

/// A record or a peer that states no level has level 1.
impl Default for Level {
    fn default() -> Self {
        Level::ONE
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "level {}", self.0)
    }
}
