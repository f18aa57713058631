//! L5: the entry point of all front ends (`execute`), admission, routing, retries and forwarding.
//!
//! The modules stand in layers, from the bottom up. A module imports only from lower layers. Only the top layer may use
//! the re-exports of this file. `tests/tidy` checks both rules.
//!
//! 1. `metrics`, `retries`, `routing`: the metrics, the retry rules, and the way from a key to a replica.
//! 2. `admission`, `control`, `key_census`, `request`: the limits on load, the controller's interface, the key counts
//!    of `INFO`, and the request type.
//! 3. `blocking`, `cross_shard`, `feed`, `hot_keys`, `replica_counts`: blocking commands, the coordinator, watches, hot
//!    keys and `WAIT`.
//! 4. `api`, `service_options`: the interface for front ends, and the settings.
//! 5. `follow`, `forward`: the links to a source cluster and to peers.
//! 6. `dispatch`: splits an operation by shard, and retries its parts.
//! 7. `execute`: builds the service, and runs a request from admission to its response.
//! 8. `admin`: the calls for operators.
//! 9. `node_service`: the service as a node holds it.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

mod admin;
mod admission;
mod api;
pub mod blocking;
mod control;
mod cross_shard;
mod dispatch;
mod execute;
pub mod feed;
pub mod follow;
mod forward;
pub mod hot_keys;
pub mod key_census;
pub mod metrics;
mod node_service;
pub mod replica_counts;
mod request;
mod retries;
pub mod routing;
pub mod safeguards;
mod service_options;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use raftcache_admin_model::{
    FatalEntry, FinishOrder, GatherAdvice, ImportCheck, LevelSetting, NodeLevels, NodeStatus,
    ReplicaStatus, ShardRecovery, ShardUsage, ShutdownPhase, Verified,
};
pub use raftcache_core::types::commands::fields::Limits;

pub use admin::admin_api::Admin;
pub use admin::import::{Import, Imported};
pub use admin::import_keys::{ImportBatch, ImportEffect, ImportForm, ImportWrite};
pub use admin::memory_census::{KeyBytes, LargeKey, MemoryReport, TOP_ROWS_MAX};
pub use admin::node_statuses::node_statuses;
pub use admin::shard_recovery::RecoverShard;
pub use admin::start_following::StartFollowing;
pub use admin::top::TOP_TAG;
pub use admission::batch_queue::{BatchCost, BatchPermit, BatchQueue};
pub use admission::rate_limit::is_by_holder;
pub use admission::shedder::{Demand, Shedder};
pub use admission::{Admission, AdmissionLimits, Permit};
pub use api::eviction_forecast::EvictionChanged;
pub use api::{
    AccessControl, ClusterView, Configure, Execute, LibraryStore, Messaging, Scripting,
    admit_waiter,
};
pub use control::cluster_control::{ClusterControl, ControllerContents, ScriptLookup};
pub use control::script_store::ScriptStore;
pub use control::survivor_cache::{Survivor, SurvivorCache, SurvivorPermit, SurvivorState};
pub use cross_shard::Coordinator;
pub use execute::{Service, ServiceParts};
pub use node_service::{NodeService, SharedService};
pub use request::{
    KeysRequest, Multi, MultiKind, Operation, Request, Response, ScanRequest, ShardSpan,
};
pub use routing::feed_replica::FeedReplica;
pub use routing::local_group::LocalGroup;
pub use routing::registry::Registry;
pub use routing::status::StatusSource;
pub use service_options::{ForwardLimits, Options};

#[cfg(test)]
mod tests;
