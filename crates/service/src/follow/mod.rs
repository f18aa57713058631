//! The link between a follower cluster and its source (docs/adr/0025-change-feed.md).
//!
//! `feeders` runs a `feeder` for each shard that this node leads. A feeder reaches a node of the source through a
//! `dialer`, and reads that node's `source_stream` from a `source_connection`.
//!
//! The shards share the link's rate by their slots, with at least 64 KiB/s each. An edit sends about its own size, and
//! a change above 1 MiB sends the whole key. Function libraries travel with slot 0. A shard waits with all its slots
//! while a source shard that it copies is closed.

mod dialer;
mod feeder;
mod feeders;
pub mod link_format;
pub(crate) mod source_connection;
mod source_stream;

pub use crate::control::source_dialer::{LinkStream, SourceAccess, SourceDialer};
pub use dialer::GrpcDialer;
pub use feeders::Feeders;
pub use raftcache_admin_model::{FeederState, FeederStatus};
pub use source_stream::Replication;
pub(crate) use source_stream::replicate;
