//! The state machine of a shard ([`machine::Machine`]) and its parts: keyspace, expiry, eviction, remembered
//! replies, slot ownership and snapshots.

pub mod assembly;
pub mod batch_ledger;
mod batch_state;
mod bucket_set;
mod cache_entry;
pub mod catch_up;
pub mod digest;
mod entry_data;
mod entry_sizes;
pub mod eviction;
mod expiring_hashes;
pub mod expiry;
pub mod follower;
mod key_index;
pub mod keyspace;
pub mod large_reply;
pub mod machine;
pub mod outgoing;
pub mod outgoing_trees;
pub mod ownership;
mod packed;
pub mod pieces;
pub mod popped_keys;
pub mod recording;
pub mod removals;
pub mod restore;
pub mod retry_memory;
pub mod script_clock;
pub mod session;
pub mod session_record;
pub mod sessions;
pub mod shape;
mod slab;
pub mod snapshot;
mod snapshot_header;
pub mod snapshot_record;
pub mod staging;
pub mod stored_reply;
pub mod tiered;
pub mod unfilled;
mod unspillable;
pub mod uploads;
pub mod watcher;

pub use packed::PACKED_BYTES_MAX;
