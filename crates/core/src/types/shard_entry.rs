//! The kinds of log entries of a shard. `codec::part_record` encodes them.

use bytes::Bytes;

use super::wire::{Error, finish};
use super::{Batch, Command, Write};

/// The payload of a log entry of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardEntry {
    Batch(Batch),
    /// Only stores its bytes. A first part drops the earlier parts.
    Part {
        is_first: bool,
        bytes: Bytes,
    },
    /// Drops the parts.
    Cancel,
    /// A batch that may exceed the budgets of the fast path. It leaves the parts alone.
    Long(Batch),
    /// A long batch whose commands are in the parts, if those have this checksum.
    Run {
        checksum: u64,
        head: Batch,
    },
}

impl ShardEntry {
    /// The entry that runs `batch`, whose commands were logged as parts.
    pub fn run_of(batch: &Batch, checksum: u64) -> Self {
        let head_of =
            |write: &Write| Write { request_id: write.request_id, command: Command::Tick };
        let writes = batch.writes.iter().map(head_of).collect();
        ShardEntry::Run {
            checksum,
            head: Batch { writes, touches: batch.touches.clone(), ..*batch },
        }
    }

    /// Its batch, or the head of that.
    #[inline]
    pub fn batch(&self) -> Option<&Batch> {
        match self {
            ShardEntry::Batch(batch)
            | ShardEntry::Long(batch)
            | ShardEntry::Run { head: batch, .. } => Some(batch),
            ShardEntry::Part { .. } | ShardEntry::Cancel => None,
        }
    }
}

/// Completes the head of a run entry with its joined parts.
///
/// # Errors
/// If the commands are malformed, or are not one for each write.
pub fn with_commands(mut head: Batch, mut commands: Bytes) -> Result<Batch, Error> {
    for write in &mut head.writes {
        write.command = Command::decode(&mut commands)?;
    }
    finish(&commands, "parts")?;
    Ok(head)
}
