//! What nodes and `raftcache backup follow` exchange (docs/adr/0027-backups.md).
//!
//! The command stores the log of each shard in [`LogChunk`]s, and takes a [`Cut`] each second. It tells every node how far
//! it has stored the logs. [`BackupReaders`] keeps the rest for it, the cuts before flushes, and the recent cuts, which a node
//! also takes while the command is away.

mod chunk;
mod cut;
mod readers;
pub mod replay;

pub use self::chunk::{LogChunk, LoggedEntry};
pub use self::cut::{Cut, CutShard, FlushCut, ShardLog};
pub use self::readers::{
    BackupReaders, LocalLog, ProgressPage, ProgressReport, UNSTORED_BYTES_MAX,
};
