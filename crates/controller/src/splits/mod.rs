//! Adds shards to a running cluster (docs/adr/0040-automatic-shards.md).
//!
//! `policy.rs` decides when automatic shards split, and into how many. The controller's leader proposes that split
//! (`auto_split.rs`). An operator can add shards too, and each such command takes effect once (`shard_orders.rs`).
//!
//! `migrations` then moves slots to the new shards. In an automatic split, a new shard has its quota before the old
//! ones have shrunk. `overflow.rs` finds the nodes that writers overfill meanwhile.

pub mod auto_split;
pub(crate) mod overflow;
mod policy;
mod shard_orders;
