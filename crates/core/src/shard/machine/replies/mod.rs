//! The machine's rules for remembered replies (INV-6). `shard::replies` stores them.
//!
//! Some writes need room for their reply before they take effect. A pop acts only if its reply can be pinned
//! (`pops.rs`). A write with a large reply waits while earlier ones fill their budget (`large.rs`). A request over
//! several shards reserves the room in the shard of its anchor (`anchored.rs`).
//! A pop may also wait for the confirmation of its delivery (`unconfirmed.rs`).
//!
//! Replies migrate with their slots. `retry_horizon.rs` tells the leader how far back those of a slot reach.
//! A recovery brings back only the request ids (`inherited.rs`).
//!
//! A retry that overlaps a part in only some slots is refused as forgotten. The source of a migration drops its copies
//! of the replies, because one that it forgets would hide the real reply when the slot returns.

pub(super) mod anchored;
mod inherited;
mod large;
mod pops;
mod retry_horizon;
mod unconfirmed;
