//! Writes that the leader must handle itself: scripts, and `SCRIPT KILL`.

use std::sync::Arc;

use raftcache_base::pubsub::Broker;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::watch;
use raftcache_base::trace;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::script::BusyFunction;
use raftcache_core::types::{
    Command, Error, Outcome, Postponed, Refusal, Reply, TransactionStep, Write,
};

use super::ShardGroup;
use crate::batcher::EntryForm;

/// Whether the write needs `write_with_scripts`.
pub(super) fn is_for_leader(write: &Write) -> bool {
    write.command.needs_overlay() || matches!(write.command, Command::KillScript)
}

/// Tells the batcher how much a script adds, so that it asks for quota first.
fn expect_growth(command: &mut Command, growth: u64) {
    match command {
        Command::Script(script) => script.growth = script.growth.max(growth),
        Command::Transaction(transaction) => {
            let is_script = |step: &&mut TransactionStep| {
                matches!(step, TransactionStep::Write(Command::Script(_)))
            };
            if let Some(TransactionStep::Write(first)) =
                transaction.steps.iter_mut().find(is_script)
            {
                expect_growth(first, growth);
            }
        }
        _ => {}
    }
}

impl ShardGroup {
    /// Lets scripts count the receivers of their messages.
    pub fn set_broker(&self, broker: &Arc<Broker>) {
        self.inner.script_control.broker.get_or_init(|| Arc::downgrade(broker));
    }

    /// Lets the group find the code of functions.
    pub fn set_tables(&self, tables: &watch::Receiver<Arc<RoutingTable>>) {
        self.inner.script_control.tables.get_or_init(|| tables.clone());
    }

    pub fn busy_function(&self) -> Option<BusyFunction> {
        self.inner.script_control.busy_function()
    }

    /// Runs writes that include scripts or script kills, and returns their replies. `write` has already checked them.
    pub(super) async fn write_with_scripts(
        &self,
        mut writes: Vec<Write>,
        deadline: Instant,
    ) -> Result<Vec<Reply>, Error> {
        // A kill is answered here: the batcher may be waiting for a script.
        let is_kill = |write: &Write| write.command == Command::KillScript;
        let kills = writes.iter().enumerate().filter(|(_, write)| is_kill(write));
        let kills: Vec<(usize, bool)> =
            kills.map(|(at, _)| (at, self.inner.script_control.kill_switch.kill())).collect();
        writes.retain(|write| !is_kill(write));
        let is_script = |(_, write): &(usize, &Write)| write.command.needs_overlay();
        let scripts = writes.iter().enumerate().filter(is_script);
        let scripts: Vec<(usize, Write)> = scripts.map(|(at, write)| (at, write.clone())).collect();
        let mut replies = self
            .inner
            .queue
            .enqueue(writes, !scripts.is_empty(), EntryForm::Shared, deadline)
            .await?;
        self.run_again(scripts, &mut replies, deadline).await?;
        for (at, was_busy) in kills {
            replies.insert(at, if was_busy { Reply::Done } else { Reply::NotFound });
        }
        Ok(replies)
    }

    /// Queues the scripts again that need quota first, or the shard's assembly for a large result. Their senders retry
    /// those that did not run for another reason: that checks the reply budget again, and keeps no finished write waiting.
    async fn run_again(
        &self,
        mut scripts: Vec<(usize, Write)>,
        replies: &mut [Reply],
        deadline: Instant,
    ) -> Result<(), Error> {
        let (queue, mut needs_assembly) = (&self.inner.queue, false);
        // A script may need both, one after the other.
        for _ in 0..2 {
            scripts.retain_mut(|(at, write)| match replies[*at] {
                Reply::Refused(Refusal::Postponed(Postponed::Quota(growth))) => {
                    expect_growth(&mut write.command, growth);
                    true
                }
                Reply::Refused(Refusal::NeedsLong) => {
                    needs_assembly = true;
                    true
                }
                _ => false,
            });
            if scripts.is_empty() {
                break;
            }
            let writes = scripts.iter().map(|(_, write)| write.clone()).collect();
            let positions = Vec::from_iter(scripts.iter().map(|(at, _)| *at));
            let again = async {
                match needs_assembly {
                    true => queue.write_reserved(writes, true, deadline).await,
                    false => queue.enqueue(writes, true, EntryForm::Shared, deadline).await,
                }
            };
            match Box::pin(trace::at_positions(&positions, again)).await {
                Ok(again) => {
                    scripts.iter().zip(again).for_each(|((at, _), reply)| replies[*at] = reply)
                }
                // The other writes were applied, so the call must not be rejected as a whole (INV-5). These scripts keep
                // their refusal.
                Err(error) if error.outcome() == Outcome::Rejected => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
