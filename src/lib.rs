//! The server of raftcache, a Raft-backed, strongly consistent, sharded cache.
//!
//! **This library is internal.** It exists for the `raftcache` program and its tests, and any version may change
//! any item. Programs use the crate `raftcache-client`, gRPC, HTTP or the Redis protocol.
//!
//! # The layers
//!
//! Imports point downward only (`tests/tidy/src/code.rs` checks it).
//!
//! ```text
//! L8  node, config,           wiring, settings, logging; the command line stands above them
//!     telemetry
//! L7  front                   front ends: gRPC, HTTP, Redis. No semantics
//! L6  controller              observe, plan, drive one action at a time
//! L5  service                 the one entry of all front ends: route, forward, admit
//! L4  raft                    every openraft type: replica, batcher, read barrier
//!     pubsub                  subscriptions, and messages from node to node
//! L3  tier                    the value log: cold values on disk
//!     storage, transport      write-ahead log and snapshot files; connections to peers
//! L2  auth, tls, reply_budget users; certificates; the memory that unsent replies may hold
//!     trace                   the stages of a request: spans and the slow log
//!     diagnostics             CPU profiles, threads, the log filter at run time
//! L1  metrics                 every metric of a node
//! L0  runtime                 clocks, tasks, watches
//! ```
//!
//! Below them stand [`raftcache_core`] (types, state machines and codecs, all deterministic), the Rust client with
//! the generated protocol ([`pb`]), and the load generator.
//!
//! # The write path
//!
//! A front end ([`front`]) checks the message and builds a [`service::Request`]. [`service::Execute`]
//! finds the slot of the key and its shard in the [routing table](raftcache_core::cluster::table::RoutingTable).
//! If another node leads the shard's group, the operation is forwarded there as a frame
//! ([`transport::FrameKind::Forward`]). At the leader, the group's batcher
//! ([`raft::shard_group::ShardGroup`]) makes one Raft entry of all that is queued
//! ([`raftcache_core::types::Batch`]) and proposes it ([`raft::replica::Replica`]). The entry is appended and
//! flushed here and at the followers ([`storage::wal::Wal`]); once a majority has it, every replica
//! applies it to its state machine ([`raft::state_machine::StateMachine`]), and the reply goes back up.
//!
//! The read path is the same as far as the group; instead of an entry, a Get waits for one read barrier with
//! every other read that was queued before the barrier began.
//!
//! `docs/internals/architecture.md` follows both paths by file and function, and says in which order to read.
#![forbid(unsafe_code)]

/// The old path of the crate `raftcache-client`. New programs depend on that crate.
pub use raftcache_client as client;
pub use raftcache_client::pb;
