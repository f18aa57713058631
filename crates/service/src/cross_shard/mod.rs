//! The coordinator of requests over several shards (INV-9, docs/adr/0038-cross-shard.md).
//!
//! `shards::spanning` sends a request here, and retries it. The `coordinator` queues it. A `batch` takes the queued
//! requests, `holds` their shards, and runs them on the `runner_thread`. Then `commit` logs them in two rounds, and
//! answers. The coordinator stores nothing, and two at once are slow but safe.

mod batch;
mod commit;
mod coordinator;
mod health;
mod holds;
mod leaders;
mod losses;
mod runner_thread;

pub use self::coordinator::Coordinator;
pub(crate) use self::leaders::ShardLeaders;
