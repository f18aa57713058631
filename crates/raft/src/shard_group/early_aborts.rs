//! Keeps transactions that are certain to be aborted out of the log. `Machine::early_abort` has the rules.

use raftcache_base::runtime::clock::Instant;
use raftcache_base::trace;
use raftcache_core::types::{Command, Error, Reply, Write};

use super::ShardGroup;
use super::script_writes::is_for_leader;

/// Whether the write is the `EXEC` after a `WATCH`.
#[inline]
pub(super) fn is_watched(write: &Write) -> bool {
    matches!(&write.command, Command::Transaction(transaction)
        if transaction.watches.first().is_some_and(|watch| watch.is_observed))
}

impl ShardGroup {
    /// Answers the doomed transactions among checked writes, and proposes the others. One reply for each write.
    pub(super) async fn write_watched(
        &self,
        writes: Vec<Write>,
        deadline: Instant,
    ) -> Result<Vec<Reply>, Error> {
        let replica = &self.inner.replica;
        let count = writes.len();
        let (mut aborted, mut positions) = (Vec::new(), Vec::with_capacity(count));
        let mut others = Vec::with_capacity(count);
        for (at, write) in writes.into_iter().enumerate() {
            match replica.try_with_machine(|machine| machine.early_abort(&write)).flatten() {
                Some(reply) => aborted.push((at, reply)),
                None => {
                    others.push(write);
                    positions.push(at);
                }
            }
        }
        // Checked after the read: a stopped replica may hold uncommitted entries.
        replica.check_running()?;
        self.inner.key_watches.on_queued(&others, |key| self.key_hash(key));
        let written = async {
            match others.iter().any(is_for_leader) {
                false if others.is_empty() => Ok(Vec::new()),
                false => self.inner.queue.write(others, deadline).await,
                true => Box::pin(self.write_with_scripts(others, deadline)).await,
            }
        };
        let mut replies = trace::at_positions(&positions, written).await?;
        assert_eq!(replies.len() + aborted.len(), count, "one reply for each write");
        for (at, reply) in aborted {
            replies.insert(at, reply);
        }
        Ok(replies)
    }
}
