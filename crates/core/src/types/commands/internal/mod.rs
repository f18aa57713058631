//! The commands and queries that nodes build for their own mechanisms.
//!
//! - **Pops.** A node acknowledges a delivered reply (`acknowledge.rs`), and takes back a pop whose reply reached
//!   nobody (`put_back.rs`). Under `pop-delivery at-least-once` it confirms every other pop (`confirm_pops.rs`).
//! - **Requests over several shards.** `batch_record.rs` has the log records of the commit. `put_value.rs` and
//!   `swap_databases.rs` are writes inside such a commit. `last_change.rs` validates a read over several shards.
//!   `value_transfer.rs` sends a large value ahead of its commit.
//! - **Idle times.** A follower reports its reads with `mark_used.rs`.
//! - **Migrations.** `migration.rs` has the steps that the source and the target log.
//! - **Recoveries.** A shard takes over the request ids of its survivor with `inherit_ids.rs`.
//! - **The change feed.** `feed_lease.rs` makes a group record its changes. A follower cluster logs the changes of its
//!   source with `following.rs`.

pub(super) mod acknowledge;
pub(super) mod batch_record;
pub(super) mod confirm_pops;
pub(super) mod feed_lease;
pub(super) mod following;
pub(super) mod inherit_ids;
pub(super) mod last_change;
pub(super) mod list_locks;
pub(super) mod mark_used;
pub(super) mod migration;
pub(super) mod put_back;
pub(super) mod put_value;
pub(super) mod swap_databases;
pub(super) mod value_transfer;
