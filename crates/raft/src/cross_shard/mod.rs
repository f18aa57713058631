//! A shard's part in batches over several shards (INV-9).
//!
//! A `Message` reaches the leader's batcher through `ShardGroup::participate`. `batcher::holds` stops the shard while
//! the coordinator runs requests, and proposes `Prepare`. `batcher::turns` parks writes until `Finish`, and
//! `shard_group::locked_reads` delays reads. `recovery` finishes a batch whose coordinator is silent.

mod backup;
mod cut;
pub(crate) mod link;
mod message;
mod overlay;
mod peer_calls;
pub(crate) mod recovery;

pub use self::backup::{BackupAttempt, begin_backup};
pub use self::cut::cut_shard;
pub use self::link::LockedCommit;
pub use self::message::{Held, HoldRequest, Message, Response};
pub use self::overlay::LocalOverlay;
pub use self::peer_calls::{call, serve};
pub use self::recovery::Participants;
