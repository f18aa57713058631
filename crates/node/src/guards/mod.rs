//! The background tasks that watch a node's resources, and act when one fails or runs out.
//!
//! - **Memory.** As its use grows, the node shrinks its logs, then has its shards evict, and refuses writes last.
//!   `memory_pressure.rs` decides, and `memory_guard.rs` acts. Before any eviction, `defragmenter.rs` moves the data out of
//!   sparse pages, when `fragmentation.rs` finds that worthwhile. `memory_check.rs` looks for corrupt replicas.
//! - **CPU.** `cpu_meter.rs` measures the use, and `cpu_guard.rs` sets the share of requests that the node sheds.
//! - **Disk.** `storage_guard.rs` tells the replicas while space is low, and stops the durable replicas while the
//!   disk fails. `low_disk.rs` frees space, and `peer_space.rs` tells the leaders on other nodes that it is low.
//! - **Clocks.** `clock_guard.rs` tells the replicas while the node's clocks deviate from those of a majority.
//! - **Leaderships.** `leader_guard.rs` transfers them for low space, a wrong clock, or a lag (`lag.rs`) far above that of
//!   a majority. `floor_guard.rs` leaves them to older builds while the cluster is below the floor.
//! - **Quorum.** `quorum_guard.rs` logs when groups lose and regain their quorum. `leader_log.rs` logs leader changes.

pub(crate) mod clock_guard;
pub(crate) mod cpu_guard;
pub(crate) mod cpu_meter;
mod defragmenter;
pub(crate) mod floor_guard;
mod fragmentation;
mod lag;
pub(crate) mod leader_guard;
mod leader_log;
pub(crate) mod low_disk;
pub(crate) mod memory_check;
pub mod memory_guard;
mod memory_pressure;
pub(crate) mod peer_space;
pub(crate) mod quorum_guard;
pub(crate) mod storage_guard;
