//! Chooses the node that leads each shard.
//!
//! The routing table names a preferred leader for each shard. The controller's leader moves that preference to the node
//! of the shard's plain clients, which saves the forwarding (`gathering.rs`). Heavy load at several nodes brings the
//! preferences to one of them (`counted_load.rs`). It spreads the other preferences by load (`spreader.rs`), and `load.rs`
//! proposes all these moves. Each node then transfers its leaderships to the preferred replicas (`balance.rs`). After a
//! fault, it may keep them with the clients instead (`stand_ins.rs`).

pub mod balance;
mod counted_load;
mod gathering;
pub mod load;
pub(crate) mod spreader;
mod stand_ins;
