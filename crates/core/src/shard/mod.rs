//! The state machine of a shard ([`machine::Machine`]) and its parts: keyspace, expiry, eviction, remembered
//! replies, slot ownership and snapshots.

pub mod assembly;
pub mod batch_ledger;
mod batch_state;
pub mod digest;
pub mod eviction;
mod expiring_hashes;
mod expiring_messages;
pub mod expiry;
pub mod follower;
pub mod incoming_values;
pub mod keyspace;
pub mod machine;
pub mod migration;
pub mod pieces;
pub mod recording;
mod removal_handover;
pub mod removals;
mod removed_keys;
pub mod replies;
pub mod script_clock;
pub mod shared_values;
pub mod snapshot;
pub mod tiered;
pub mod unfilled;
mod unspillable;
pub mod uploads;
pub mod watcher;

pub use keyspace::packed::PACKED_BYTES_MAX;
