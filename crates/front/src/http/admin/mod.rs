//! The routes under `/admin` (docs/reference/http.md).
//!
//! `orders.rs` takes most admin commands, and passes them to `crate::admin`, which gRPC uses too. Each other file has
//! the routes of one subject, and names them in its first line.

pub(super) mod alarms;
pub mod breakers;
pub(super) mod cluster_status;
pub(super) mod diagnosis;
pub(super) mod follow;
pub(super) mod hot_keys;
pub(super) mod locks;
pub(super) mod nodes;
pub(super) mod orders;
pub(super) mod placement;
pub mod slowlog;
pub(super) mod timeline;
pub(super) mod top;
