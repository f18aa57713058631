//! Finds the replica that can serve a key, and tracks which nodes and shards can answer.
//!
//! The `router` looks up the shard of a slot in the routing table, and the shard's local replica in the `registry`. It
//! then picks a target: this node, a peer, or none. The service calls a local replica through `local_group` and
//! `feed_replica`. Waiters, watches and the coordinator use the router through `shard_access`.
//!
//! Each peer has a circuit breaker (`breakers`), and so has the cluster (`cluster_breaker`). A wait behind a shard's
//! long work does not count against a breaker (`busy_shards`). `status` tells whether this node is ready to serve.
//! `own_reads` holds this node's choice between quorum and lease reads.

pub mod breakers;
pub mod busy_shards;
mod cluster_breaker;
pub(crate) mod feed_replica;
pub(crate) mod local_group;
mod own_reads;
pub(crate) mod registry;
pub(crate) mod router;
pub(crate) mod shard_access;
pub(crate) mod status;
