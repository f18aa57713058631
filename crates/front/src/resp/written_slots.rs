//! The slots whose writes a connection's next `WAIT` must cover.

use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Command, ShardOp, Slot, TransactionStep};
use raftcache_service::{Operation, ShardSpan};

/// Most connections never wait, so they stop recording after so many writes.
const FIRST_WRITES_MAX: usize = 64;
/// The same limit after a connection's first wait.
const WRITES_MAX: usize = 1024;

pub(super) struct WrittenSlots {
    /// `None` stands for all slots.
    slots: Option<Vec<Slot>>,
    writes_max: usize,
}

impl Default for WrittenSlots {
    fn default() -> Self {
        WrittenSlots { slots: Some(Vec::new()), writes_max: FIRST_WRITES_MAX }
    }
}

impl WrittenSlots {
    #[inline]
    pub(super) fn record(&mut self, operation: &Operation, span: ShardSpan) {
        if self.slots.is_none() {
            return;
        }
        match operation {
            Operation::Shard(ShardOp::Write(write)) => self.add(&write.command, span),
            Operation::Multi(multi) => {
                for command in multi.steps.iter().filter_map(TransactionStep::write) {
                    self.add(command, span);
                }
            }
            Operation::Flush { .. } => self.slots = None,
            _ => {}
        }
    }

    #[inline(never)]
    fn add(&mut self, command: &Command, span: ShardSpan) {
        let Some(slots) = &mut self.slots else { return };
        match command {
            Command::Script(script) if script.read_only => {}
            // It may write keys that it does not declare.
            Command::Script(script) if script.is_keyless || span != ShardSpan::Never => {
                self.slots = None
            }
            _ if command.key().is_none()
                || slots.len() + command.other_keys().len() >= self.writes_max =>
            {
                self.slots = None
            }
            _ => slots.extend(command.keys().map(|key| slot_of(key))),
        }
    }

    /// The slots to wait for; `None` for all.
    pub(super) fn on_wait(&mut self) -> Option<&[Slot]> {
        self.writes_max = WRITES_MAX;
        let slots = self.slots.as_mut()?;
        slots.sort_unstable();
        slots.dedup();
        Some(slots.as_slice())
    }

    /// No later wait can ask for more than the writes have reached.
    pub(super) fn clear(&mut self) {
        self.slots = Some(Vec::new());
    }
}
