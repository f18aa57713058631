//! Applies a shard's log as a replica does. Pure.

use raftcache_core::codec::part_record::ShardEntry;
use raftcache_core::shard::machine::Machine;
use raftcache_core::shard::snapshot::record::Chunk;
use raftcache_core::shard::snapshot::restore::MachineRestorer;
use raftcache_core::types::wire;

use super::{LogChunk, LoggedEntry};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("entry {index}")]
    Entry { index: u64, source: wire::Error },
    #[error(transparent)]
    Snapshot(#[from] wire::Error),
    #[error("a snapshot lacks its first chunk")]
    NoFirstChunk,
}

#[derive(Default)]
pub struct ShardReplay {
    /// The last applied index, and the state there.
    pub applied: Option<(u64, Box<Machine>)>,
    restorer: Option<Box<MachineRestorer>>,
}

impl ShardReplay {
    pub fn new(applied: Option<(u64, Box<Machine>)>) -> Self {
        ShardReplay { applied, restorer: None }
    }

    pub fn index(&self) -> Option<u64> {
        self.applied.as_ref().map(|(index, _)| *index)
    }

    /// Applies the part of a chunk that continues the state, up to the index `end`.
    ///
    /// # Errors
    /// If an entry or a snapshot cannot be decoded or applied.
    pub fn push(&mut self, chunk: LogChunk, end: u64) -> Result<(), Error> {
        match chunk {
            LogChunk::Entries { first_index, entries } => {
                let Some((applied, machine)) = &mut self.applied else { return Ok(()) };
                // The first entries are older than the base, and a restart may have stored some twice.
                for (index, entry) in (first_index..=end).zip(entries) {
                    if index == *applied + 1 {
                        apply(machine, index, entry)
                            .map_err(|source| Error::Entry { index, source })?;
                        *applied = index;
                    }
                }
            }
            LogChunk::Snapshot { index, chunk } if Some(index) > self.index() && index <= end => {
                let Chunk { sequence, last, .. } = Chunk::open(chunk.clone())?;
                // An interrupted snapshot is followed by another.
                if sequence == 0 {
                    (self.applied, self.restorer) = (None, Some(Box::new(MachineRestorer::new())));
                }
                self.restorer.as_mut().ok_or(Error::NoFirstChunk)?.push(chunk)?;
                if let Some(restorer) = self.restorer.take_if(|_| last) {
                    self.applied = Some((index, Box::new(restorer.finish()?)));
                }
            }
            LogChunk::Snapshot { .. } | LogChunk::Purged => {}
        }
        Ok(())
    }
}

fn apply(machine: &mut Machine, index: u64, entry: LoggedEntry) -> Result<(), wire::Error> {
    match entry {
        LoggedEntry::Payload(payload) => {
            machine.apply_entry(index, ShardEntry::decode(payload)?, &mut Vec::new())?
        }
        LoggedEntry::TermStart => machine.drop_parts(),
        LoggedEntry::Membership => {}
    }
    drop(machine.take_garbage());
    Ok(())
}
