//! L5: the entry point of all front ends (`execute`), admission, routing, retries and forwarding.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

mod abandoned_pops;
mod acknowledger;
mod admin_api;
mod admission;
mod api;
mod attempts;
mod backups;
mod baseline_reads;
pub mod blocking;
pub mod breakers;
pub mod busy_shards;
mod check;
mod cluster_breaker;
mod cluster_control;
mod cross_shard;
mod deadlines;
mod eviction_forecast;
mod execute;
mod fan_out;
mod fatal_entries;
pub mod feed;
pub mod follow;
mod forward;
mod forwarded;
pub mod hot_keys;
mod import;
mod import_keys;
mod indexed;
mod local_group;
mod measure;
pub mod metrics;
mod multi;
mod node_service;
mod rate_limit;
mod registry;
mod reply_sizes;
mod request;
mod request_ids;
mod router;
mod script_routing;
mod script_store;
mod service_options;
mod shard_access;
mod shard_reads;
mod shard_recovery;
mod shards;
mod shedder;
mod source_dialer;
mod spanning_scripts;
mod status;
mod survivor_cache;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod usage;

pub use raftcache_admin_model::{
    FatalEntry, ImportCheck, NodeLevels, NodeStatus, ReplicaStatus, ShardRecovery, ShardUsage,
    ShutdownPhase, Verified,
};
pub use raftcache_core::types::commands::fields::Limits;

pub use admin_api::Admin;
pub use admission::{Admission, AdmissionLimits, Permit};
pub use api::{
    AccessControl, ClusterView, Configure, Execute, LibraryStore, Messaging, Scripting,
    admit_waiter,
};
pub use cluster_control::{ClusterControl, ControllerContents, NoController, ScriptLookup};
pub use cross_shard::Coordinator;
pub use eviction_forecast::EvictionChanged;
pub use execute::{Service, ServiceParts};
pub use feed::feed_replica::FeedReplica;
pub use follow::start_following::StartFollowing;
pub use import::{Import, Imported};
pub use import_keys::{ImportBatch, ImportEffect, ImportForm, ImportWrite};
pub use local_group::LocalGroup;
pub use node_service::{NodeService, SharedService};
pub use rate_limit::is_by_holder;
pub use registry::Registry;
pub use request::{Multi, Operation, Request, Response, ScanRequest, ShardSpan};
pub use script_store::ScriptStore;
pub use service_options::{ForwardLimits, Options};
pub use shard_recovery::RecoverShard;
pub use shedder::{Demand, Shedder};
pub use status::StatusSource;
pub use survivor_cache::{Survivor, SurvivorCache, SurvivorPermit, SurvivorState};

#[cfg(test)]
mod tests;
