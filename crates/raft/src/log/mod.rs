//! A replica's Raft log: its entries in memory and on disk, their recovery and their compaction.

pub(crate) mod backup_retention;
pub(crate) mod compactor;
pub(crate) mod deferred;
pub(crate) mod entry_codec;
mod purger;
pub(crate) mod recovery;
pub mod spill;
pub(crate) mod spilled_run;
pub(crate) mod stall;
pub(crate) mod state;
pub(crate) mod store;
