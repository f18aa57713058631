//! Sends a leader's log to its followers, and checks that they keep it. `network` connects this to openraft.
//!
//! The leader has several appends in flight to each follower (`append_pipeline.rs`). A follower that the majority does
//! not need gets fewer and larger ones (`follower_pacing.rs`). Snapshots and migrating slots share a limited rate
//! (`send_rate.rs`). `copies.rs` lists the snapshots that are on their way.
//!
//! The leader records the entries that each follower has acknowledged (`acknowledged.rs`). A replica whose log later
//! proves shorter is listed for its node to retire (`lost_replicas.rs`). Appends also carry the leader's digest, which
//! a follower compares with its own (INV-3, `digests.rs`). `applied_by_all.rs` finds the entries that no member needs
//! again.

pub(crate) mod acknowledged;
pub(crate) mod append_pipeline;
pub(crate) mod applied_by_all;
pub mod copies;
pub(crate) mod digests;
pub(crate) mod follower_pacing;
pub mod lost_replicas;
pub mod send_rate;
