//! The program `raftcache`: a Raft-backed, strongly consistent, sharded cache.
//!
//! **This library is internal**, except for [`client`] and [`pb`]. It exists for the program and its tests, and any
//! version may change any other item. Applications use the crate `raftcache-client`, gRPC, HTTP or the Redis protocol.
//!
//! # The crates
//!
//! A crate depends only on crates below it. `crates/NAME` holds `raftcache-NAME`.
//!
//! ```text
//! src/          the program: init, serve, dev, doctor, store, config, and the dispatch of all commands
//! node          wires one node together: settings, replicas, guards, logging
//! front         gRPC, HTTP and the Redis protocol; checks and translates, holds no semantics
//! controller    observes the cluster, plans, drives one action at a time
//! service       the one entry of all front ends: admit, route, forward
//! raft          every openraft type: replica, batcher, read barrier
//! cli           the commands that operate a cluster from outside; backups
//! storage       write-ahead log, snapshot files, the disk tier
//! admin-model   the pages and orders that nodes and commands exchange
//! base          clocks and tasks, metrics, users, TLS, traces, connections to peers, pub/sub
//! loadgen       the load generator of `raftcache bench`
//! script        Lua scripts
//! core          types, state machines, commands and codecs; all deterministic
//! client/       the Rust client and the generated protocol
//! common        slots, limits and outcomes, for the client and the server
//! ```
//!
//! # The write path
//!
//! 1. **front** checks the message and builds a `Request`.
//! 2. **service** (`Execute`) finds the key's slot, and its shard in the
//!    [routing table](raftcache_core::cluster::table::RoutingTable). If another node leads the shard's group, the
//!    operation goes there in a [frame](raftcache_base::transport::FrameKind::Forward).
//! 3. **raft**: the leader's batcher (`ShardGroup`) makes one [`Batch`](raftcache_core::types::Batch) of all queued
//!    writes, and its `Replica` proposes that as one log entry.
//! 4. **storage** (`Wal`) appends and flushes the entry, at the leader and at the followers.
//! 5. **core**: once a majority has the entry, every replica applies it to its
//!    [`Machine`](raftcache_core::shard::machine::Machine). The leader's result is the reply.
//!
//! A read takes the same path as far as the group. It needs no entry: it shares one read barrier with every other read
//! that was queued before the barrier began.
//!
//! `docs/internals/architecture.md` follows both paths by file and function, and says in which order to read.
#![forbid(unsafe_code)]

mod command;
mod config;
mod dev;
mod doctor;
mod help;
mod init;
mod local_files;
mod local_node;
mod manual;
mod serve;
mod signals;
mod store;

pub use command::Cli;
