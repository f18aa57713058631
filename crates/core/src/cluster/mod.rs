//! The controller's state machine ([`machine::ClusterMachine`]), the routing table that it publishes, and the policies
//! that place slots, replicas and memory.

pub mod backup_state;
pub mod capacity;
pub mod defaults;
pub mod eviction_config;
pub mod follow_config;
pub mod hot_key_config;
pub mod keyspace_events;
pub mod machine;
pub mod membership;
pub mod placement;
pub mod pop_delivery;
pub mod quota_policy;
pub mod reconcile;
pub mod resize;
pub mod ring;
pub mod sizing;
pub mod slot_layout;
pub mod slot_owners;
pub mod slot_quotas;
pub mod stored_users;
pub mod table;
pub mod table_record;
