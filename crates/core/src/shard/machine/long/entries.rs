//! Applies the log entries that carry large or long batches (`codec::part_record`).

use crate::shard::assembly::{Assembly, LoggedPart};
use crate::shard::machine::Machine;
use crate::shard::tiered::PinnedValue;
use crate::testing::probe::{Probe, reached};
use crate::types::commands::CommitRecord;
use crate::types::shard_entry::{ShardEntry, with_commands};
use crate::types::{Batch, Postponed, Refusal, Reply, wire};

impl Machine {
    /// Applies the log entry at `index`. Pushes one reply for each write.
    ///
    /// # Errors
    /// Parts with the right checksum cannot be decoded: the log is damaged.
    #[inline]
    pub fn apply_entry(
        &mut self,
        index: u64,
        entry: ShardEntry,
        replies: &mut Vec<Reply>,
    ) -> Result<(), wire::Error> {
        match entry {
            ShardEntry::Batch(batch) => self.apply_at(index, &batch, replies),
            ShardEntry::Part { is_first, bytes } => {
                if is_first {
                    self.drop_parts();
                }
                self.assembly.push(LoggedPart { index, bytes });
                self.feed_applied(index);
            }
            ShardEntry::Cancel => {
                self.drop_parts();
                self.feed_applied(index);
            }
            ShardEntry::Long(batch) => {
                reached(Probe::LongBatch);
                self.as_long(|machine| machine.apply_at(index, &batch, replies));
            }
            ShardEntry::Run { checksum, head } => self.run_parts(index, checksum, head, replies)?,
        }
        Ok(())
    }

    fn run_parts(
        &mut self,
        index: u64,
        checksum: u64,
        mut head: Batch,
        replies: &mut Vec<Reply>,
    ) -> Result<(), wire::Error> {
        if let Some(commands) = self.assembly.take_joined(checksum) {
            let (may_prepare, earlier) = (head.writes.len() == 1, self.batches.prepared.len());
            let encoded = CommitRecord::encoded_prepare(&commands).filter(|_| may_prepare);
            let batch = with_commands(head, commands)?;
            reached(Probe::PartsRun);
            self.as_long(|machine| machine.apply_at(index, &batch, replies));
            self.assembly = Assembly::default();
            if let (Some(prepared), Some(encoded)) = (self.batches.prepared.get(earlier), encoded) {
                prepared.keep_encoded(encoded);
            }
        } else {
            let refused = Reply::Refused(Refusal::Postponed(Postponed::Unspecified));
            replies.extend(head.writes.drain(..).map(|_| refused.clone()));
            // The leader takes the entry's clock for applied.
            self.apply_at(index, &head, replies);
        }
        Ok(())
    }

    /// Drops the parts of an unfinished batch. Call it for the first log entry of each term.
    pub fn drop_parts(&mut self) {
        if std::mem::take(&mut self.assembly).bytes() > 0 {
            reached(Probe::PartsDropped);
        }
    }

    /// Bytes of the parts that wait for their run entry.
    pub fn assembled_bytes(&self) -> usize {
        self.assembly.bytes()
    }

    /// Pins the values that `entry` may read (see `pin_values`). For a run entry it joins and decodes the parts.
    ///
    /// # Errors
    /// Fails as `apply_entry` does.
    pub fn pin_entry(&self, entry: ShardEntry) -> Result<Vec<PinnedValue>, wire::Error> {
        let batch = match entry {
            ShardEntry::Batch(batch) | ShardEntry::Long(batch) => Some(batch),
            ShardEntry::Run { checksum, head } => {
                let commands = self.assembly.clone().take_joined(checksum);
                commands.map(|commands| with_commands(head, commands)).transpose()?
            }
            ShardEntry::Part { .. } | ShardEntry::Cancel => None,
        };
        Ok(batch.map_or_else(Vec::new, |batch| self.pin_values(&batch)))
    }
}
