//! Sends the messages of an entry's scripts when it is applied, so in log order (docs/adr/0024-pubsub.md).

use std::sync::Weak;

use raftcache_base::pubsub::PendingCommit;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::{Error, Reason};

use super::Batcher;

impl Batcher {
    /// Notes when a term began, at the latest.
    pub(super) fn note_term(&mut self, term: u64) {
        if std::mem::replace(&mut self.noted_term, term) != term {
            *self.turns.link.taken_over_at.lock() = Some(now());
        }
    }

    /// Call it before an entry with messages is proposed. `None` if the replies carry them to the clients' nodes.
    ///
    /// # Errors
    /// The entry must not be proposed. Its senders retry.
    pub(super) async fn begin_messages(
        &mut self,
        term: u64,
    ) -> Result<Option<PendingCommit>, Error> {
        self.note_term(term);
        let broker = self.scripts.control().broker.get().and_then(Weak::upgrade);
        let Some((broker, shard)) = broker.zip(self.replica.key().group.shard()) else {
            return Ok(None);
        };
        // The leader before, or a silent coordinator, may still have messages of earlier entries.
        let since = self.turns.link.taken_over_at.lock().take();
        if let Some(since) = since {
            self.takeover = Some(broker.take_over(shard, since));
        }
        if let Some(takeover) = self.takeover.take()
            && !takeover.has_ended().await
        {
            self.takeover = Some(takeover);
            return Err(Reason::ScriptNotRun.into());
        }
        let commit = broker.begin_commit(vec![shard], &[]).await;
        if self.replica.leader_term() == Some(term) {
            return Ok(commit);
        }
        if let Some(commit) = commit {
            commit.abort();
        }
        Err(self.replica.not_leader())
    }
}
