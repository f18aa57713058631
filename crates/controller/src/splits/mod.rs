//! Changes how many shards hold slots (docs/adr/0016-shards.md).
//!
//! `policy.rs` decides when automatic shards split, and into how many. `layout_policy.rs` adds when the slots gather
//! in one shard, and spreads them for the reasons of a split. The controller's leader proposes these (`auto_split.rs`).
//! An operator can add shards too, and each such command takes effect once (`shard_orders.rs`).
//!
//! `migrations` then moves slots to the new shards. In an automatic split, a new shard has its quota before the old
//! ones have shrunk. `overflow.rs` finds the nodes that writers overfill meanwhile.

pub mod auto_split;
pub(crate) mod layout_policy;
pub(crate) mod overflow;
mod policy;
mod shard_orders;
