//! The steps of a read, which does not pass through the log. `shard_group` performs them.
//!
//! A linearizable read waits for a read index, unless the leader has a lease. All queued reads share one read index
//! (`barrier.rs`). A read with bounded staleness checks the age of the replica's state instead (`freshness.rs`).
//!
//! The machine then decides the answer under its lock. Cold, compressed and large values get their bytes afterwards
//! (`late_answers.rs`). The hashes of the keys that were read travel with a later log entry, so that eviction knows of
//! the reads (`touches.rs`).
//!
//! A script or a cross-shard batch that has only read passes the barrier after its run (`term_check.rs`).

pub(crate) mod barrier;
pub(crate) mod freshness;
pub mod late_answers;
pub mod term_check;
pub(crate) mod touches;
