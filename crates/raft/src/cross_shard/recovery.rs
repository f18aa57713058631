//! Finishes a prepared batch whose coordinator is silent. Only votes decide; a time-out never aborts (INV-9).
//! Also logs the steps of a committed swap of databases.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::batch_ledger::{decide, known_losses};
use raftcache_core::shard::machine::Machine;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::batch_commit::{CommitDecision, CommitId, CommitVote, Participant};
use raftcache_core::types::commands::Prepare;
use raftcache_core::types::{Error, Reason, ShardId};
use tokio::time::{sleep, sleep_until};

use super::link::{BatchLink, LockedCommit};
use super::{Message, Response};
use crate::replica::Replica;
use crate::safeguards::RaftSafeguards as _;

/// The timeout of a round doubles, so that a slow participant is heard at last. The pause is an eighth of it.
const ROUND_MIN: Duration = Duration::from_millis(500);
const ROUND_MAX: Duration = Duration::from_secs(4);

/// A node's way to the leaders of all shards.
pub trait Participants: Send + Sync {
    /// Ends by `deadline`.
    fn send(
        &self,
        shard: ShardId,
        message: Message,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Response, Error>>;

    fn table(&self) -> Arc<RoutingTable>;

    /// The time for a cut, milliseconds since 1970.
    fn wall_ms(&self) -> u64;
}

/// Recovers each batch that stays prepared while this replica leads. Runs until it is dropped.
pub(crate) async fn run(link: &BatchLink, replica: &Replica<Machine>) {
    let mut seen = link.locked.subscribe();
    let (mut running, mut phases) = (FuturesUnordered::new(), Vec::new());
    loop {
        for locked in seen.borrow_and_update().iter() {
            if !phases.contains(&locked.phase()) {
                phases.push(locked.phase());
                running.push(run_phase(link, replica, locked.clone()));
            }
        }
        tokio::select! {
            biased;
            Some(ended) = running.next() => phases.retain(|phase| *phase != ended),
            // `link` holds the sender.
            _ = seen.changed() => {}
        }
    }
}

/// Works on one batch until it leaves its phase, and returns that phase.
async fn run_phase(
    link: &BatchLink,
    replica: &Replica<Machine>,
    locked: LockedCommit,
) -> (CommitId, bool) {
    let mut seen = link.locked.subscribe();
    let has_ended = |all: &Vec<LockedCommit>| all.iter().all(|one| one.phase() != locked.phase());
    let finish = async {
        match locked.phase() {
            (batch, true) => continue_commit(link, replica, batch).await,
            (_, false) => recover(link, &locked).await,
        }
    };
    tokio::select! {
        biased;
        () = async { drop(seen.wait_for(has_ended).await) } => {}
        () = excuse_waits(replica, locked.overdue_at()) => {}
        () = finish => {}
    }
    locked.phase()
}

/// Logs one step of a swap after the other. Never returns.
async fn continue_commit(link: &BatchLink, replica: &Replica<Machine>, batch: CommitId) {
    let _working = replica.begin_long_work();
    loop {
        let result = log_step(link, replica, batch).await;
        if !matches!(result, Ok(Response::Vote(CommitVote::Committing))) {
            tracing::debug!(?batch, ?result, "a swap has ended or must wait");
            sleep(ROUND_MIN / 8).await;
        }
    }
}

async fn log_step(
    link: &BatchLink,
    replica: &Replica<Machine>,
    batch: CommitId,
) -> Result<Response, Error> {
    let peers = link.participants.get().and_then(Weak::upgrade).ok_or(Reason::NotReady)?;
    let own = replica.key().group.shard().zip(link.generation.get().copied());
    let (shard, generation) = own.ok_or(Reason::NotReady)?;
    // A step brings cold values into memory.
    if let Some(residency) = replica.tier().residency().filter(|residency| residency.lags()) {
        residency.wait_to_propose(now() + ROUND_MAX).await?;
    }
    let decision = CommitDecision::Commit { witness: Some(shard) };
    peers.send(shard, Message::Finish { generation, batch, decision }, now() + ROUND_MAX).await
}

/// A lock counts as long work while requests wait for it, so that their senders see no overload. Never returns.
async fn excuse_waits(replica: &Replica<Machine>, until: Instant) {
    let working = replica.begin_long_work();
    sleep_until(until).await;
    drop(working);
    std::future::pending().await
}

async fn recover(link: &BatchLink, locked: &LockedCommit) {
    sleep_until(locked.recover_at).await;
    let prepare = Arc::clone(&locked.prepare);
    let mut recovery = Recovery { prepare, lost: Vec::new(), timeout: ROUND_MIN };
    loop {
        if let Some(peers) = link.participants.get().and_then(Weak::upgrade) {
            let silent = recovery.round(&*peers).await;
            link.locked.send_modify(|all| {
                if let Some(own) = all.iter_mut().find(|one| one.phase() == locked.phase()) {
                    own.silent = silent;
                }
            });
        }
        sleep(recovery.timeout / 8).await;
        recovery.timeout = ROUND_MAX.min(2 * recovery.timeout);
    }
}

struct Recovery {
    prepare: Arc<Prepare>,
    /// The participants whose generations have ended, by this node's table or by a vote.
    lost: Vec<ShardId>,
    timeout: Duration,
}

type PendingVotes<'a> = FuturesUnordered<BoxFuture<'a, (usize, Option<CommitVote>)>>;

impl Recovery {
    /// Inquires, and finishes the batch if the votes decide it. Otherwise returns the silent participants.
    async fn round(&mut self, peers: &dyn Participants) -> Vec<ShardId> {
        let (batch, table) = (self.prepare.batch, peers.table());
        let participants = self.prepare.participants.iter();
        let mut votes = Vec::from_iter(participants.clone().map(|one| (one.shard, None)));
        let ended = participants.filter(|one| has_ended(&table, &self.prepare, one));
        self.lost.extend(ended.map(|one| one.shard));
        self.lost.sort_unstable();
        self.lost.dedup();
        let mut pending = self.ask_survivors(peers, &|one| Message::Inquire {
            generation: one.generation,
            batch,
            lost: self.lost.clone(),
        });
        let mut decision =
            is_disabled(Safeguard::NoAbortOnTimeout).then_some(CommitDecision::Abort);
        while decision.is_none()
            && let Some((at, vote)) = pending.next().await
        {
            votes[at].1 = vote;
            decision = decide(&votes, &self.lost);
        }
        drop(pending);
        self.lost = known_losses(&votes, &self.lost);
        tracing::debug!(?batch, ?votes, lost = ?self.lost, ?decision, "recovering a batch");
        let Some(decision) = decision else {
            votes.retain(|(shard, vote)| vote.is_none() && !self.lost.contains(shard));
            return votes.into_iter().map(|(shard, _)| shard).collect();
        };
        let mut pending = self.ask_survivors(peers, &|one| Message::Finish {
            generation: one.generation,
            batch,
            decision,
        });
        // A shard that stays prepared runs its own next round.
        while pending.next().await.is_some() {}
        Vec::new()
    }

    /// Each vote comes with its participant's position.
    fn ask_survivors<'a>(
        &self,
        peers: &'a dyn Participants,
        message: &dyn Fn(&Participant) -> Message,
    ) -> PendingVotes<'a> {
        let (pending, deadline) = (PendingVotes::new(), now() + self.timeout);
        let participants = self.prepare.participants.iter().enumerate();
        for (at, one) in participants.filter(|(_, one)| !self.lost.contains(&one.shard)) {
            let (shard, sent) = (one.shard, peers.send(one.shard, message(one), deadline));
            pending.push(Box::pin(async move {
                match sent.await {
                    Ok(Response::Vote(vote)) => (at, Some(vote)),
                    other => {
                        tracing::debug!(shard = shard.0, ?other, "a participant did not vote");
                        (at, None)
                    }
                }
            }));
        }
        pending
    }
}

/// A table from before the batch may not know a new shard yet, so it proves no removal.
fn has_ended(table: &RoutingTable, prepare: &Prepare, participant: &Participant) -> bool {
    table.epoch >= prepare.epoch
        && table
            .shards
            .get(&participant.shard)
            .is_none_or(|now| now.generation > participant.generation)
}
