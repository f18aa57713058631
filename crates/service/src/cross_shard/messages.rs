//! The messages of a batch's scripts. They leave at the decision, while their slots are still locked, and so in the order
//! of the writes (docs/adr/0024-pubsub.md).

use std::collections::{BTreeMap, BTreeSet};

use raftcache_base::pubsub::{PendingCommit, Receipts, Takeover};
use raftcache_base::runtime::clock::now;
use raftcache_core::redis::pubsub::{has_messages, take_messages};
use raftcache_core::types::batch_commit::{CommitDecision, Participant};
use raftcache_core::types::{Error, Generation, Reason, Reply, ShardId};

use super::coordinator::QueuedRequest;
use super::holds::BatchHolds;

/// The term and the early commits of each shard at its last batch with messages, and the takeover that the first such batch began.
pub(super) type KnownTerms = BTreeMap<ShardId, ((Generation, u64, u64), Takeover)>;

/// Call it before `Prepare` is sent. `None` if the replies have no messages, or carry them to the clients' nodes.
///
/// # Errors
/// The batch must release its holds: an earlier one with messages may need them to end. Its senders retry.
pub(super) async fn begin(
    holds: &BatchHolds,
    participants: &[Participant],
    replies: &[(QueuedRequest, Reply)],
) -> Result<Option<PendingCommit>, Error> {
    let publishes = |(one, reply): &(QueuedRequest, Reply)| {
        one.request.write.command.has_script() && has_messages(reply)
    };
    if !replies.iter().any(publishes) {
        return Ok(None);
    }
    let broker = &holds.coordinator.broker;
    let shards = Vec::from_iter(participants.iter().map(|one| one.shard));
    let (mut leaders, mut takeovers) = (BTreeSet::new(), Vec::new());
    for &shard in &shards {
        let (leader, held) = holds.get(shard)?;
        let term = (held.generation, held.term, held.early_commits);
        let mut terms = holds.coordinator.terms.lock();
        let known = terms.remove(&shard).filter(|(known, _)| *known == term);
        let takeover = known.map_or_else(|| broker.take_over(shard, now()), |(_, begun)| begun);
        terms.insert(shard, (term, takeover.clone()));
        takeovers.push(takeover);
        leaders.insert(leader);
    }
    for takeover in takeovers {
        if !takeover.has_ended().await {
            return Err(Reason::ScriptNotRun.into());
        }
    }
    Ok(broker.begin_commit(shards, &Vec::from_iter(leaders)).await)
}

/// Sends the messages of a batch that has committed, and takes them from its replies.
pub(super) fn conclude(
    commit: PendingCommit,
    decision: Option<CommitDecision>,
    replies: &mut [(QueuedRequest, Reply)],
) -> Receipts {
    match decision {
        Some(CommitDecision::Commit { .. }) => {
            let mut messages = Vec::new();
            replies.iter_mut().for_each(|(_, reply)| take_messages(reply, &mut messages));
            return commit.publish(&messages);
        }
        Some(CommitDecision::Abort) => commit.abort(),
        None => drop(commit),
    }
    Receipts::default()
}
