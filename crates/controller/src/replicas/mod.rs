//! Makes the replicas match the routing table (docs/adr/0001-raft.md).
//!
//! Each node runs exactly the replicas that the table places on it: those of shards (`driver.rs`), and that of the
//! controller (`own_replica.rs`). A group's leader reports a member that has long been silent (`silence.rs`). The
//! controller lists a replacement in the table, and the leader changes the group's membership (`replacements.rs`).
//!
//! A leader also reports a shrink that waits because the one remaining replica is silent (`stalled_shrinks.rs`). A
//! shard with neither slots nor a quorum has no leader, so the controller's leader reports for it (`empty_shards.rs`).

pub mod driver;
mod empty_shards;
mod own_replica;
mod replacements;
mod silence;
mod stalled_shrinks;
