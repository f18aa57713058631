//! The services that every layer of a node uses. Imports point downward only.
//!
//! ```text
//! pubsub                    subscriptions, and messages from node to node
//! transport                 connections to peers
//! auth, tls, reply_budget   users; certificates; the memory that unsent replies may hold
//! trace, diagnostics        spans and the slow log; CPU profiles, threads, the log filter at run time
//! metrics                   the registry of a node's metrics
//! log_backup                the cuts and logs of a backup that follows the cluster
//! spare_memory              the memory for large requests and replies
//! script_memory             the memory for scripts
//! script_calls              the way from a script to the Redis front end
//! caller                    whether a client still waits, and whether it got its pops
//! byte_budget               counts the bytes of buffers against their limits
//! runtime                   clocks, tasks, watches
//! ```
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

pub mod auth;
pub mod byte_budget;
pub mod caller;
pub mod diagnostics;
pub mod log_backup;
pub mod metrics;
pub mod pubsub;
pub mod reply_budget;
pub mod runtime;
pub mod script_calls;
pub mod script_memory;
pub mod spare_memory;
pub mod tls;
pub mod trace;
pub mod transport;
