//! The pages and orders of the admin interface, which nodes and the command line exchange as JSON.
//!
//! Builds of different versions read each other's JSON: rename no field, and give a new field a default.
//!
//! Internal to raftcache: any version may change any Rust item.
#![forbid(unsafe_code)]

mod alarm_ack;
mod breaker_states;
mod cache_limits;
mod causes;
mod cluster_orders;
mod cluster_pages;
mod diagnosis_pages;
mod fault_tolerance;
mod feeder_status;
mod following;
mod gather;
mod gathered_slots;
mod grpc_metadata;
mod hot_key_list;
mod import_needs;
mod lock_pages;
mod node_status;
mod planned_limits;
mod read_settings;
mod replica_counts;
mod saved_settings;
mod shard_usage;
mod slow_requests;
mod top_pages;
mod upgrade;
pub mod user_input;

pub use alarm_ack::Ack;
pub use breaker_states::{BreakerState, BreakersPage, ClusterBreaker, KeyBreakerRow, PeerBreaker};
pub use cache_limits::{EvictionOrder, EvictionPage, SHARD_MEMORY_METADATA, staying_shards};
pub use causes::{Cause, Fault, FaultKind};
pub use cluster_orders::{
    Change, LeaderOrder, NodeOrder, PresentKeys, RebalanceOrder, RecoverOrder, ShardOrder,
    ShardRecovery, SlotsOrder,
};
pub use cluster_pages::{
    AlarmsPage, CheckPage, MigrationSummary, MoveSummary, MovesPage, NodeState, NodeSummary,
    NodesPage, ReadyPage, ShardSummary, ShardsPage, SlotsPage, StatusPage, TableSummary,
};
pub use diagnosis_pages::{DoctorPage, LogLevelOrder, LogLevelPage};
pub use fault_tolerance::FaultTolerance;
pub use feeder_status::{FeederState, FeederStatus};
pub use following::{FollowPage, FollowStopOrder, PromoteOrder, RATE_DEFAULT};
pub use gather::survivors::{ChosenSurvivor, NoSurvivor, SurvivorCondition, SurvivorStatus};
pub use gather::{ClusterStatus, NodeReport, gather_from};
pub use gathered_slots::{GatherAdvice, LayoutSummary};
pub use grpc_metadata::{
    CLOSED_METADATA, DATABASE_METADATA, GENERATION_METADATA, KEPT_METADATA, REPLACE_METADATA,
    REQUEST_ID_METADATA, SOURCE_POLICY_METADATA,
};
pub use hot_key_list::{HotKeyOrder, HotKeyRow, HotKeysPage};
pub use import_needs::ImportNeeds;
pub use lock_pages::{BREAK_GRACE_MS_DEFAULT, LOCK_ROWS_MAX, LockBreakPage, LockRow, LocksPage};
pub use node_status::{
    FatalEntry, LoadProgress, NodeLevels, NodeStatus, ReplicaStatus, ShutdownPhase, Verified,
};
pub use planned_limits::PlannedLimits;
pub use read_settings::ReadSettings;
pub use replica_counts::{GroupChange, ReplicasOrder, ReplicasPage, ReplicasPlan};
pub use saved_settings::{SavedSettings, SavedSize};
pub use shard_usage::{ImportCheck, ShardUsage, capacity_error};
pub use slow_requests::{SlowLogPage, SlowLogRow, StageRow};
pub use top_pages::{
    MemoryHeld, MissingNode, TimeSpent, TopClient, TopCommand, TopKey, TopMemoryPage, TopPrefix,
    TopScript, TopTimePage,
};
pub use upgrade::{
    DefaultsPlan, FinishOrder, LevelSetting, NewDefault, NodeBuild, UpgradePage,
    cluster_clients_obstacle,
};
