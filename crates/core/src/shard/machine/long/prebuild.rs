//! Builds the large collections of `RESTORE` before their long entry takes the machine's lock. The entry finds them in
//! the node's `SharedValues`, and has the same effect without them.
//!
//! `RESTORE` needs no value transfer: the log has its payload already, and sorting that is faster than applying pages.

use std::sync::Arc;

use crate::rdb::{PrebuiltPayload, RdbClock};
use crate::redis::RESTORE_ID;
use crate::shard::assembly::Assembly;
use crate::shard::machine::Machine;
use crate::shard::replies::session::Slots;
use crate::shard::shared_values::{SharedValues, inline_value_bytes_max};
use crate::types::commands::CALL_TAG;
use crate::types::shard_entry::{ShardEntry, with_commands};
use crate::types::wire::put_varint;
use crate::types::{Call, Command, Write};

/// What a build needs of a machine.
#[derive(Debug)]
pub struct Prebuilder {
    shared: Arc<SharedValues>,
    seed: u64,
    clock: Option<RdbClock>,
    calls: Vec<Call>,
    /// The bytes that one request may allocate.
    memory_max: usize,
}

/// The parts of a shard, if they begin with a `RESTORE`. Others are not worth joining twice.
#[derive(Debug, Default)]
pub struct RestoreParts(Assembly);

impl RestoreParts {
    /// The writes of the machine's next entry, as far as they are known. Apply reports an entry that is malformed.
    pub fn writes_of(mut self, entry: ShardEntry) -> Option<Vec<Write>> {
        match entry {
            ShardEntry::Long(batch) => Some(batch.writes),
            ShardEntry::Run { checksum, head } => {
                Some(with_commands(head, self.0.take_joined(checksum)?).ok()?.writes)
            }
            ShardEntry::Batch(_) | ShardEntry::Part { .. } | ShardEntry::Cancel => None,
        }
    }
}

impl Machine {
    pub fn restore_parts(&self) -> RestoreParts {
        let mut restore = vec![CALL_TAG];
        put_varint(&mut restore, RESTORE_ID.into());
        match self.assembly.starts_with(&restore) {
            true => RestoreParts(self.assembly.clone()),
            false => RestoreParts::default(),
        }
    }

    /// The build of the large values that `writes` restore, within the memory of one request. `None` if there are none.
    pub fn prebuilder(&self, writes: &[Write]) -> Option<Prebuilder> {
        let (mut calls, mut memory_bytes) = (Vec::new(), 0);
        let (memory_max, sizes) = (
            self.long_limits().memory_bytes,
            inline_value_bytes_max() + 1..=self.collection_bytes_max(),
        );
        for write in writes {
            for call in write.command.calls().filter(|call| call.id == RESTORE_ID) {
                let total = memory_bytes + call.length_max.saturating_sub(call.args.get(1)?.len());
                if sizes.contains(&(call.length_max as u64))
                    && total <= memory_max
                    && self.may_restore(write)
                {
                    memory_bytes = total;
                    calls.push(call.clone());
                }
            }
        }
        let log_time_ms = self.log_time_ms;
        let wall_ms = self.wall_offset_ms.and_then(|ms| log_time_ms.checked_add_signed(ms));
        Some(Prebuilder {
            shared: self.shared_values.clone().filter(|_| !calls.is_empty())?,
            seed: self.keyspace.seed(),
            clock: wall_ms.map(|wall_ms| RdbClock { log_time_ms, wall_ms }),
            calls,
            memory_max,
        })
    }

    /// False if a single `RESTORE` would get `BUSYKEY` or a remembered reply now.
    fn may_restore(&self, write: &Write) -> bool {
        let Command::Call(call) = &write.command else { return true };
        let replaces = call.args.iter().any(|arg| arg.eq_ignore_ascii_case(b"replace"));
        (replaces || self.live_entry(&call.keys[0]).is_none())
            && write
                .request_id
                .is_none_or(|id| self.retries.is_new(&id, &Slots::of(&write.command)))
    }
}

impl Prebuilder {
    /// The size of the values, if the memory of one request has `all` shares. At most `all`.
    pub fn memory_shares(&self, all: usize) -> usize {
        let bytes: usize = self.calls.iter().map(|call| call.length_max).sum();
        bytes.div_ceil(self.memory_max / all).min(all)
    }

    /// Keep the values until their entry is applied.
    pub fn build(self) -> Vec<Arc<PrebuiltPayload>> {
        let build = |call: &Call| {
            let limits = (call.value_bytes_max, call.length_max as u64);
            let built = Arc::new(PrebuiltPayload::new(
                call.args[1].clone(),
                limits,
                self.seed,
                self.clock,
            )?);
            self.shared.prebuilt.add(&built);
            Some(built)
        };
        self.calls.iter().filter_map(build).collect()
    }
}
