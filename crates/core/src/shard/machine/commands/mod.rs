//! Applies commands, one module per family. Each is a function of the machine and the log entry. It checks its
//! precondition here, at apply, and changes the machine only through `store`.

mod batch_record;
mod call_runner;
mod counters;
mod early_abort;
mod expiry;
mod fills;
mod flush;
mod group;
mod keys;
mod locks;
mod migration;
mod put_back;
mod put_value;
mod restore_piece;
mod roles;
mod slot_copies;
mod source_updates;
mod strings;
mod swap_databases;
mod transaction;
mod value_transfer;

pub use counters::sum as decimal_sum;
pub use group::Garbage;

use super::budgets::work::ApplyWork;
use super::{Machine, REAP_TICK};
use crate::types::limits::BATCH_WORK_BYTES_MAX;
use crate::types::{Command, Postponed, Refusal, Reply};

impl Machine {
    pub(super) fn execute(&mut self, command: &Command, version: u64) -> Reply {
        self.feed_command(command);
        match command {
            Command::Set(set) => self.set(set, version),
            Command::GetSet(set) => self.get_set(set, version),
            Command::Append(append) => self.append(append, version),
            Command::SetRange(set_range) => self.set_range(set_range, version),
            Command::Increment(increment) => self.increment(increment, version),
            Command::IncrementFloat(increment) => self.increment_float(increment, version),
            Command::Expire(expire) => self.expire(expire, version),
            Command::GetExpire(expire) => self.get_expire(expire, version),
            Command::Delete(delete) => self.delete(delete, version),
            Command::GetDelete(delete) => self.get_delete(delete, version),
            Command::Copy(copy) => self.copy(copy, version),
            Command::Rename(copy) => self.rename(copy, version),
            Command::Lock(lock) => self.lock(lock, version),
            Command::Renew(renew) => self.renew(renew),
            Command::Unlock(unlock) => self.unlock(unlock),
            Command::Fill(fill) => self.fill(fill, version),
            Command::Transaction(transaction) => self.transaction(transaction, version),
            Command::Tick => {
                self.reap(REAP_TICK);
                self.evict_excess();
                Reply::Done
            }
            Command::SetLimit(limit) => self.set_limit(limit),
            Command::SetEviction(set) => self.set_eviction(*set),
            Command::SetLevel(set) => self.set_level(set),
            Command::RaiseVersions(raise) => self.raise_versions(raise),
            Command::Flush(flush) => self.flush(flush, version),
            Command::RestorePiece(restore) => self.restore_piece(restore, version),
            Command::Migrate(migrate) => self.migrate(migrate),
            Command::Call(call) => self.call(call, version),
            // A result counts only at the start of its entry (`apply_scripts`), and a replica never runs a script.
            Command::Script(_) | Command::ScriptResult(_) => {
                Reply::Refused(Refusal::Postponed(Postponed::Unspecified))
            }
            Command::Acknowledge(acknowledge) => self.acknowledge(acknowledge),
            Command::PutBack(put_back) => self.put_back(put_back),
            Command::ConfirmPops(confirm) => self.confirm_pops(confirm),
            Command::InheritIds(ids) => self.inherit_ids(ids),
            Command::PutValue(put) => self.put_value(put, version),
            Command::TransferValue(step) => self.transfer_value(step),
            Command::RecordFeed(record) => self.record_feed(*record),
            Command::SetRole(role) => self.set_role(role, version),
            Command::Replicate(replicate) => self.replicate(replicate),
            Command::CrossShard(record) => self.apply_record(record, None),
            Command::KillScript => Reply::NotFound,
            // Only the locks of a prepared batch make its steps atomic.
            Command::SwapDatabases(_) => Reply::Refused(Refusal::Postponed(Postponed::Unspecified)),
        }
    }

    /// Adds the bytes of large values that a command will touch when it is applied (see `work`).
    pub(super) fn add_work<'a>(&self, command: &'a Command, work: &mut ApplyWork<'a>) {
        match command {
            Command::Set(set) | Command::GetSet(set) => self.work_of_set(set, work),
            Command::Append(append) => self.work_of_append(append, work),
            Command::SetRange(range) => self.work_of_set_range(range, work),
            Command::Expire(expire) if self.is_edited(&expire.key, work) => {
                self.add_use(&expire.key, work)
            }
            Command::Increment(_)
            | Command::IncrementFloat(_)
            | Command::Expire(_)
            | Command::GetExpire(_) => {
                let length = command.key().map_or(0, |key| self.length(key, work));
                work.touch_flat(length);
            }
            Command::Delete(delete) | Command::GetDelete(delete) => {
                self.add_put(&delete.key, 0, &delete.condition, work);
            }
            Command::Copy(copy) => {
                self.work_of_copy(copy, work);
                // A tree is not copied, but as many bytes may be evicted for it.
                let tree_bytes = self.live_entry(&copy.key).map_or(0, |entry| entry.tree_bytes());
                work.touch(tree_bytes.min(BATCH_WORK_BYTES_MAX));
            }
            Command::Rename(copy) => {
                self.work_of_copy(copy, work);
                self.add_put(&copy.key, 0, &copy.condition, work);
            }
            Command::PutValue(put) => self.work_of_put_value(put, work),
            Command::Fill(fill) => self.work_of_fill(fill, work),
            Command::Transaction(transaction) => self.add_steps(transaction, work),
            Command::Call(call) => self.work_of_call(call, work),
            // The leader counts the work of scripts while they run.
            Command::Script(_)
            | Command::ScriptResult(_)
            | Command::CrossShard(_)
            | Command::KillScript
            | Command::Lock(_)
            | Command::Renew(_)
            | Command::Unlock(_)
            | Command::Tick
            | Command::SetLimit(_)
            | Command::RaiseVersions(_)
            | Command::Acknowledge(_)
            | Command::PutBack(_)
            | Command::ConfirmPops(_)
            | Command::InheritIds(_)
            | Command::RecordFeed(_)
            | Command::SetRole(_)
            | Command::Replicate(_)
            | Command::SetLevel(_)
            | Command::SetEviction(_)
            | Command::Flush(_)
            | Command::SwapDatabases(_)
            | Command::RestorePiece(_)
            | Command::TransferValue(_)
            | Command::Migrate(_) => {}
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
