//! `CLIENT TRACKING`: invalidation messages for the caches of Redis clients (docs/guide/caching.md#client-side-caching).
//!
//! A connection's [`Tracking`] enters each key into the node's [`TrackingTable`] before the key is read. The change feed
//! ([`super::change_relay`]) looks changed keys up there, and queues [`super::invalidations`].
//! The feed lags, so it also reports changes that a read has already seen. `read_state` recognises those.
//!
//! A needless invalidation can still follow:
//!
//! - an own write that changed nothing, or a script whose first reply was lost in a failover;
//! - a read just after a flush, or one by a script or a command such as `SINTER` just after a change;
//! - a read of a collection or an absent key just after a change, in a logged transaction, beside writes, or in a move.

mod read_state;
mod recent_changes;
mod tracked_commands;
mod tracking_options;
mod tracking_table;

pub(super) use read_state::KeyChange;
pub(super) use tracked_commands::Tracking;
pub(super) use tracking_options::{TrackingMode, TrackingOptions, no_redirect_target};
pub(super) use tracking_table::TrackingTable;

#[cfg(test)]
mod tests;
