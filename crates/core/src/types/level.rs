//! The cluster level: one number for every format and every rule of apply (docs/adr/0018-levels.md).
//!
//! The `rules!` tables list what each level adds. Code asks for a rule by its name: `level.has_large_requests()`, or
//! `level.allows(Level::LARGE_REQUESTS)`. A command or a record states its own level, in its row or its `level` method.

use std::fmt;

use serde::{Deserialize, Serialize};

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
    /// The open level: new commands, rules and formats belong to it.
    pub const SIX: Level = Level(6);
    /// The highest level of this build.
    pub const MAX: Level = Level::SIX;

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

/// Declares the rules that a level adds. Each has a constant, which is that level, and a method that tests for the
/// rule.
macro_rules! rules {
    (from Level::$level:ident: $($(#[$doc:meta])+ $first:ident, $has:ident;)+) => {
        impl Level {
            $(
                $(#[$doc])+
                pub const $first: Level = Level::$level;

                $(#[$doc])+
                #[inline]
                pub const fn $has(self) -> bool {
                    self.0 >= Level::$first.0
                }
            )+
        }
    };
}

rules! {
    from Level::TWO:

    /// A key can hold a hash, a list, a set, a sorted set or a stream.
    COLLECTIONS, has_collections;
    /// A string can be stored compressed.
    COMPRESSION, has_compression;
    /// An import or a restore can send collections in pieces, and compressed strings.
    PIECE_IMPORTS, has_piece_imports;
    /// Shards run Lua scripts, and the controller stores their texts.
    SCRIPTS, has_scripts;
    /// Nodes serve commands that go to no shard, such as those of pub/sub.
    KEYLESS_COMMANDS, has_keyless_commands;
    /// The cluster can publish keyspace notifications.
    KEYSPACE_EVENTS, has_keyspace_events;
    /// `CLIENT TRACKING` tells a client which of its cached keys have changed.
    CLIENT_TRACKING, has_client_tracking;
    /// The eviction policy and its limits are replicated settings. Level 1 always evicts.
    EVICTION_SETTINGS, has_eviction_settings;
    /// The controller logs changes of a running cluster's settings.
    RECONFIGURATION, has_reconfiguration;
    /// The controller stores the users.
    STORED_USERS, has_stored_users;
    /// A cluster can follow another cluster, or be its source.
    FOLLOWER_CLUSTERS, has_follower_clusters;
    /// Leaders move by load, except those that an operator has placed.
    LEADER_BALANCING, has_leader_balancing;
    /// A forced controller skips the version epochs that it may not have seen.
    VERSION_EPOCH_SKIPS, has_version_epoch_skips;
    /// A shard logs that a caller has received a remembered reply.
    CALLER_RECEIPTS, has_caller_receipts;
    /// A forwarded request can ask for the times of its stages.
    FORWARD_TIMING, has_forward_timing;
    /// An encoded routing table is followed by the fields that level 1 lacks.
    TABLE_EXTENSION, has_table_extension;
    /// A node serves the calls of `raftcache upgrade`.
    UPGRADE_CALLS, has_upgrade_calls;
}

rules! {
    from Level::THREE:

    /// The request limits are settings. A request can exceed an ordinary log entry, and is then logged in parts.
    LARGE_REQUESTS, has_large_requests;
    /// A reply can exceed one frame, and a shard pins a large remembered reply.
    LARGE_REPLIES, has_large_replies;
    /// A deadline grows with the size of its request, and while a shard announces long work.
    DEADLINE_EXTENSIONS, has_deadline_extensions;
    /// A string above 1 MiB is stored as a tree of pages.
    PAGED_STRINGS, has_paged_strings;
    /// A key can take half of its shard's limit, and the shard claims the quota for it.
    LARGE_KEYS, has_large_keys;
    /// `GETRANGE` counts only its range, and the writes of a pipeline count a string's padding once.
    RANGE_ACCOUNTING, has_range_accounting;
    /// A string that is too long refuses its whole transaction or script, instead of failing one command.
    ATOMIC_SIZE_REFUSALS, has_atomic_size_refusals;
    /// The error of a call that exceeds a limit names the setting.
    SETTINGS_IN_ERRORS, has_settings_in_errors;
    /// A transaction that may not fit its shard is tried once. At level 2, two trials nest.
    SINGLE_TRIAL, has_single_trial;
    /// A logged transaction states whether it is a pipeline or a batch, instead of always being atomic.
    PIPELINE_MODES, has_pipeline_modes;
    /// A transaction, a script or a command can be atomic over several shards.
    CROSS_SHARD_COMMITS, has_cross_shard_commits;
    /// `SWAPDB` exchanges two databases.
    DATABASE_SWAPS, has_database_swaps;
    /// A node puts back the elements that it has popped for a client that has left.
    PUT_BACKS, has_put_backs;
    /// A blocked command learns that one of its keys has expired with elements during its wait.
    MISSED_EXPIRY_CHECKS, has_missed_expiry_checks;
    /// A stream can have consumer groups, and the fields of a hash can expire.
    SIDE_TREES, has_side_trees;
    /// The consumers of a full stream can grow it into a reserve.
    DRAIN_RESERVE, has_drain_reserve;
    /// A call that reads sees the leader's clock.
    TIMED_READS, has_timed_reads;
    /// The HyperLogLog commands exist.
    HYPERLOGLOGS, has_hyperloglogs;
    /// Scans can omit values, `BITCOUNT` needs no end, `ZRANK` takes `WITHSCORE`, and `XREAD` takes the id `+`.
    NEWER_READ_OPTIONS, has_newer_read_options;
    /// A read can leave the eviction order as it is.
    NO_TOUCH_READS, has_no_touch_reads;
    /// The controller stores libraries of functions, which `FCALL` runs.
    FUNCTIONS, has_functions;
    /// A script can report the keys that it has read, for client tracking.
    SCRIPT_READ_REPORTS, has_script_read_reports;
    /// A transaction carries the text of a repeated script once.
    SHARED_SCRIPT_TEXTS, has_shared_script_texts;
    /// Nodes report their memory, and the controller derives the shards' limits from it and from `maxmemory`.
    NODE_SIZES, has_node_sizes;
    /// A shard can exceed its limits for migrated keys, instead of evicting at once.
    OVERDRAFTS, has_overdrafts;
    /// An operator can change the number of replicas.
    REPLICA_COUNT_CHANGES, has_replica_count_changes;
    /// Leaders can move to the node that their clients use.
    LEADER_GATHERING, has_leader_gathering;
    /// The controller takes part in backups and restores: it exports its settings, and records their state.
    BACKUP_STATE, has_backup_state;
    /// A backup copies all shards as of one instant.
    CONSISTENT_BACKUPS, has_consistent_backups;
    /// An import can follow a running Redis.
    REDIS_REPLICATION, has_redis_replication;
    /// A source sends deltas of values, and its libraries, to a follower cluster.
    EXTENDED_FOLLOW_STREAM, has_extended_follow_stream;
    /// A follower cluster serves a slot only when its copy of that slot is complete.
    WHOLE_SLOT_COPIES, has_whole_slot_copies;
    /// A follower cluster records the Redis address of its source.
    SOURCE_REDIS_ADDRESS, has_source_redis_address;
    /// Nodes answer the commands of Redis Sentinel, and exchange reports for them.
    SENTINEL, has_sentinel;
    /// A peer's count of a channel's receivers includes the subscribers of matching patterns.
    RECEIVER_COUNTS, has_receiver_counts;
    /// A follower that suspects its leader can start an election early.
    EARLY_ELECTIONS, has_early_elections;
    /// A frame of forwarded reads carries the sender's confirmation of the leader.
    CARRIED_CONFIRMATIONS, has_carried_confirmations;
    /// Nodes find routes around broken links.
    RELAY_ROUTES, has_relay_routes;
    /// A node tells its peers that its disk is nearly full.
    LOW_DISK_NOTICES, has_low_disk_notices;
}

rules! {
    from Level::FOUR:

    /// Apply limits the memory that one request allocates, over all its shards.
    REQUEST_MEMORY_LIMIT, has_request_memory_limit;
    /// `TIME` in a script or a transaction reads a replicated clock, which follows the order of commits.
    SCRIPT_CLOCK, has_script_clock;
    /// A `Prepare` carries the script clock and a room credit.
    EXTENDED_PREPARES, has_extended_prepares;
    /// A shard grants holds, and prepares further batches, beside its overdue ones.
    SEVERAL_PREPARES, has_several_prepares;
    /// A shard reaps the expired keys of locked slots, except those that a prepared write uses.
    REAPING_IN_LOCKED_SLOTS, has_reaping_in_locked_slots;
    /// A request over several shards can use on one shard the room that it frees on another.
    ROOM_CREDIT, has_room_credit;
    /// `RENAME` and `COPY` send a large value to its shard ahead of their batch.
    VALUE_TRANSFERS, has_value_transfers;
    /// An atomic transaction evicts only after its last step. It spares the last key that it stores, as do scripts and batches.
    EVICTION_AFTER_TRANSACTIONS, has_eviction_after_transactions;
    /// A shard reaps expired hash fields before it evicts its excess.
    FIELD_REAPING_BEFORE_EVICTION, has_field_reaping_before_eviction;
    /// Expired values do not count towards the bound on reaping expired locks.
    SEPARATE_LOCK_REAPING, has_separate_lock_reaping;
    /// The random choices of a call also depend on its first key.
    KEYED_RANDOMNESS, has_keyed_randomness;
    /// A shard's budgets grow with its slots, and gathered slots take their quota with them.
    BUDGET_SHARES, has_budget_shares;
    /// A shard is trimmed only by usage that two polls confirm.
    CONFIRMED_TRIMS, has_confirmed_trims;
    /// The check of a blocked client can skip its barrier, and ask for a wake when a push is queued.
    CHECK_MODES, has_check_modes;
    /// One request can carry a sequence of scripts, transactions and other commands.
    SEQUENCES, has_sequences;
    /// A leader counts the replicas that hold its entries, for `WAIT`.
    REPLICA_WAITS, has_replica_waits;
    /// A Sentinel report carries the ports for Sentinel clients, a vote for the master, and its names.
    SENTINEL_DETAILS, has_sentinel_details;
    /// One message to an overlay can carry a series of them.
    OVERLAY_SERIES, has_overlay_series;
    /// The controller can gather the slots in one shard, and nodes report their cross-shard load.
    SLOT_GATHERING, has_slot_gathering;
    /// A cursor of the cluster port names a pass above its 32 bits. Older builds take such a cursor for the end.
    SCAN_PASSES, has_scan_passes;
    /// A leader reads the versions for a `WATCH` without a barrier.
    UNCONFIRMED_READS, has_unconfirmed_reads;
    /// A watch can state that a node has read its version, so that the leader may abort without a log entry.
    EARLY_ABORTS, has_early_aborts;
    /// A key can be empty, or longer than 4 KiB.
    EXTENDED_KEYS, has_extended_keys;
    /// A leader knows the idle times of its keys, and followers report their reads for that.
    IDLE_TIMES, has_idle_times;
    /// A key can hold a JSON document or a Bloom filter.
    RECORD_MAPS, has_record_maps;
}

rules! {
    from Level::FIVE:

    /// The master of Sentinel clients stays while it is fit. Older builds move it with the preferred leaders.
    LASTING_MASTER, has_lasting_master;
    /// Nodes report the writes that they cause, and slots gather by those.
    GATHERING_BY_COST, has_gathering_by_cost;
    /// An edit leaves a string above 4 KiB in chunks, and a command on one string is charged for the bytes that it uses.
    EDITED_STRINGS, has_edited_strings;
    /// An add of thousands of items to a Bloom filter asks for a long entry before it hashes them.
    LONG_FILTER_ADDS, has_long_filter_adds;
    /// A node renews the places of all its blocked clients at a shard with one frame.
    WAIT_RENEWALS, has_wait_renewals;
    /// With `pop-delivery at-least-once`, a shard puts back the pops that their node does not confirm.
    POP_CONFIRMATIONS, has_pop_confirmations;
    /// A shard keeps the hashes of removed keys, so that other keys and other databases abort no watch of an absent key.
    REMOVED_KEYS, has_removed_keys;
    /// A flush notes no removal for each key, so a replica may remove the keys all at once.
    BULK_FLUSHES, has_bulk_flushes;
    /// The steps of a swap visit only the keys of its two databases.
    SWAPS_BY_DATABASE, has_swaps_by_database;
    /// `Query::Inspect` omits the encoding of a collection, so it reads no element.
    BRIEF_METADATA, has_brief_metadata;
    /// The response to a forwarded frame says how long each of its operations ran.
    RUN_TIMES, has_run_times;
    /// Leaders confirm the cuts of a backup that follows the cluster.
    CUTS, has_cuts;
    /// Streams, `BITOP` and the unions of sorted sets take the options of Redis 8.2 to 8.8.
    REDIS_8_OPTIONS, has_redis_8_options;
    /// A `BITOP` with an empty result removes its destination, also if that is a collection.
    EMPTY_BIT_RESULTS, has_empty_bit_results;
    /// With `on_majority_loss = "wait"`, a shard that restarts empty serves no client until its keys are back.
    CLOSED_SHARDS, has_closed_shards;
}

rules! {
    from Level::SIX:

    /// A string can be kept, and the policy `volatile-cache-lru` evicts only the other strings.
    KEPT_KEYS, has_kept_keys;
    /// A durable cluster waits after the loss of a majority, and that choice can change while it runs.
    WAITING_BY_DEFAULT, has_waiting_by_default;
    /// With `wait`, a shard closes as soon as it loses its majority, whatever survives, and keeps its quota. A recovery begins with
    /// an empty generation, and takes only a replica of the lost one.
    CLOSING_AT_LOSS, has_closing_at_loss;
    /// With `resp.cross_shard = "auto"`, every pipeline keeps its order. Each shard of a caller's batch remembers its reply.
    ORDERED_PIPELINES, has_ordered_pipelines;
    /// A command such as `MSET` that exceeds the limits of a transaction is refused, instead of running in parts.
    WHOLE_COMMANDS, has_whole_commands;
    /// A node tells its peers of each delivered pop, and renews the pops whose replies wait for the socket.
    POP_NOTICES, has_pop_notices;
    /// The reply of a pop does not become overdue while the pop is unconfirmed.
    HELD_POP_REPLIES, has_held_pop_replies;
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

#[cfg(test)]
mod tests {
    use super::*;

    type HasRule = fn(Level) -> bool;

    /// The first level of each rule. A row of a released level never changes: old logs replay under it.
    const FIRST_LEVELS: &[(u8, HasRule)] = &[
        (2, Level::has_collections),
        (2, Level::has_compression),
        (2, Level::has_piece_imports),
        (2, Level::has_scripts),
        (2, Level::has_keyless_commands),
        (2, Level::has_keyspace_events),
        (2, Level::has_client_tracking),
        (2, Level::has_eviction_settings),
        (2, Level::has_reconfiguration),
        (2, Level::has_stored_users),
        (2, Level::has_follower_clusters),
        (2, Level::has_leader_balancing),
        (2, Level::has_version_epoch_skips),
        (2, Level::has_caller_receipts),
        (2, Level::has_forward_timing),
        (2, Level::has_table_extension),
        (2, Level::has_upgrade_calls),
        (3, Level::has_large_requests),
        (3, Level::has_large_replies),
        (3, Level::has_deadline_extensions),
        (3, Level::has_paged_strings),
        (3, Level::has_large_keys),
        (3, Level::has_range_accounting),
        (3, Level::has_atomic_size_refusals),
        (3, Level::has_settings_in_errors),
        (3, Level::has_single_trial),
        (3, Level::has_pipeline_modes),
        (3, Level::has_cross_shard_commits),
        (3, Level::has_database_swaps),
        (3, Level::has_put_backs),
        (3, Level::has_missed_expiry_checks),
        (3, Level::has_side_trees),
        (3, Level::has_drain_reserve),
        (3, Level::has_timed_reads),
        (3, Level::has_hyperloglogs),
        (3, Level::has_newer_read_options),
        (3, Level::has_no_touch_reads),
        (3, Level::has_functions),
        (3, Level::has_script_read_reports),
        (3, Level::has_shared_script_texts),
        (3, Level::has_node_sizes),
        (3, Level::has_overdrafts),
        (3, Level::has_replica_count_changes),
        (3, Level::has_leader_gathering),
        (3, Level::has_backup_state),
        (3, Level::has_consistent_backups),
        (3, Level::has_redis_replication),
        (3, Level::has_extended_follow_stream),
        (3, Level::has_whole_slot_copies),
        (3, Level::has_source_redis_address),
        (3, Level::has_sentinel),
        (3, Level::has_receiver_counts),
        (3, Level::has_early_elections),
        (3, Level::has_carried_confirmations),
        (3, Level::has_relay_routes),
        (3, Level::has_low_disk_notices),
        (4, Level::has_request_memory_limit),
        (4, Level::has_script_clock),
        (4, Level::has_extended_prepares),
        (4, Level::has_several_prepares),
        (4, Level::has_reaping_in_locked_slots),
        (4, Level::has_room_credit),
        (4, Level::has_value_transfers),
        (4, Level::has_eviction_after_transactions),
        (4, Level::has_field_reaping_before_eviction),
        (4, Level::has_separate_lock_reaping),
        (4, Level::has_keyed_randomness),
        (4, Level::has_budget_shares),
        (4, Level::has_confirmed_trims),
        (4, Level::has_check_modes),
        (4, Level::has_sequences),
        (4, Level::has_replica_waits),
        (4, Level::has_sentinel_details),
        (4, Level::has_overlay_series),
        (4, Level::has_slot_gathering),
        (4, Level::has_scan_passes),
        (4, Level::has_unconfirmed_reads),
        (4, Level::has_early_aborts),
        (4, Level::has_extended_keys),
        (4, Level::has_idle_times),
        (4, Level::has_record_maps),
        (5, Level::has_lasting_master),
        (5, Level::has_gathering_by_cost),
        (5, Level::has_edited_strings),
        (5, Level::has_long_filter_adds),
        (5, Level::has_wait_renewals),
        (5, Level::has_pop_confirmations),
        (5, Level::has_removed_keys),
        (5, Level::has_bulk_flushes),
        (5, Level::has_swaps_by_database),
        (5, Level::has_brief_metadata),
        (5, Level::has_run_times),
        (5, Level::has_cuts),
        (5, Level::has_redis_8_options),
        (5, Level::has_empty_bit_results),
        (5, Level::has_closed_shards),
        (6, Level::has_kept_keys),
        (6, Level::has_waiting_by_default),
        (6, Level::has_closing_at_loss),
        (6, Level::has_ordered_pipelines),
        (6, Level::has_whole_commands),
        (6, Level::has_pop_notices),
        (6, Level::has_held_pop_replies),
    ];

    #[test]
    fn each_rule_holds_from_its_level_on() {
        for (row, &(first, has_rule)) in FIRST_LEVELS.iter().enumerate() {
            for level in 0..=u8::MAX {
                assert_eq!(has_rule(Level(level)), level >= first, "row {row} at level {level}");
            }
        }
    }
}
