//! The service's access to the controller, which is a higher crate.
//!
//! The node implements the trait in `cluster_control`. The service sends changes of the cluster through that trait, and
//! reads their results from the routing table. `script_store` caches the scripts that the controller stores. The trait
//! also gives access to another cluster (`source_dialer`), and to a replica that was set aside (`survivor_cache`).
//! `recovery_progress` decides when the recovery of a closed shard is complete.

pub(crate) mod cluster_control;
pub(crate) mod recovery_progress;
pub(crate) mod script_store;
pub(crate) mod source_dialer;
pub(crate) mod survivor_cache;
