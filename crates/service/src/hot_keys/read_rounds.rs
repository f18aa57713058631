//! Rounds in which the reads of one key share an answer (docs/adr/0026).
//!
//! A round is open until its first caller begins to read. So the read begins after every call that it answers (INV-1).
//! A round waits for the one before it, and collects callers meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{Consistency, NodeId, ShardAnswer};
use tokio::time::timeout_at;

use crate::safeguards::ServiceSafeguards as _;

/// Nobody waits for an older round. It runs in its first caller's task, which a slow client can hold up.
const AGE_MAX: Duration = Duration::from_millis(500);

/// The key, the consistency and the leader. Reads for a new leader do not wait for a round at the old one.
pub(crate) type RoundId = (Bytes, Consistency, NodeId);

/// The newest round of each key. Each belongs to a running request, so admission bounds them (INV-8).
#[derive(Default)]
pub(crate) struct ReadRounds {
    /// With whether the round is open. Held for moments.
    newest: Mutex<BTreeMap<RoundId, (Arc<ReadRound>, bool)>>,
}

pub(crate) struct ReadRound {
    answer: watch::Receiver<Option<ShardAnswer>>,
    until: Instant,
}

/// A caller's part in a round.
pub(crate) enum RoundRole<'a> {
    Reads(RoundReader<'a>),
    Waits(Arc<ReadRound>),
}

/// The first caller of a round. Dropping it ends the round.
pub(crate) struct RoundReader<'a> {
    rounds: &'a ReadRounds,
    id: RoundId,
    round: Arc<ReadRound>,
    previous: Option<Arc<ReadRound>>,
    answer: watch::Sender<Option<ShardAnswer>>,
}

impl ReadRounds {
    pub(crate) fn join(&self, id: RoundId) -> RoundRole<'_> {
        let (at, mut newest) = (now(), self.newest.lock());
        if let Some((round, is_open)) = newest.get(&id)
            && (*is_open || is_disabled(Safeguard::RoundCloses))
            && at < round.until
        {
            return RoundRole::Waits(Arc::clone(round));
        }
        let (answer, receiver) = watch::channel(None);
        let round = Arc::new(ReadRound { answer: receiver, until: at + AGE_MAX });
        // Removed first, or the map would keep the old key, and with it the buffer of an old request.
        let previous = newest.remove(&id).map(|(round, _)| round);
        newest.insert(id.clone(), (Arc::clone(&round), true));
        RoundRole::Reads(RoundReader { rounds: self, id, round, previous, answer })
    }
}

impl ReadRound {
    /// `None` if the round fails or is late. Half of the caller's time is then left to read alone.
    pub(crate) async fn answer(&self, deadline: Instant) -> Option<ShardAnswer> {
        let (at, mut answer) = (now(), self.answer.clone());
        let until = self.until.min(at + deadline.saturating_duration_since(at) / 2);
        timeout_at(until, answer.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
    }
}

impl RoundReader<'_> {
    /// Waits for the previous round, and closes this one. The read must begin afterwards.
    pub(crate) async fn close(&mut self, deadline: Instant) {
        if let Some(previous) = self.previous.take() {
            previous.answer(deadline).await;
        }
        // Lets ready tasks join.
        tokio::task::yield_now().await;
        if let Some((round, is_open)) = self.rounds.newest.lock().get_mut(&self.id)
            && Arc::ptr_eq(round, &self.round)
        {
            *is_open = false;
        }
    }

    pub(crate) fn share(self, answer: ShardAnswer) {
        self.answer.send_replace(Some(answer));
    }
}

impl Drop for RoundReader<'_> {
    fn drop(&mut self) {
        let mut newest = self.rounds.newest.lock();
        if newest.get(&self.id).is_some_and(|(round, _)| Arc::ptr_eq(round, &self.round)) {
            newest.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::Reply;

    use super::*;

    fn id(leader: u64) -> RoundId {
        ("k".into(), Consistency::Linearizable, NodeId(leader))
    }

    fn two_callers(rounds: &ReadRounds, leader: u64) -> (RoundReader<'_>, Arc<ReadRound>) {
        match (rounds.join(id(leader)), rounds.join(id(leader))) {
            (RoundRole::Reads(reader), RoundRole::Waits(round)) => (reader, round),
            _ => panic!("the first reads, and the second waits"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_never_joins_one_that_has_begun() {
        let (rounds, began) = (ReadRounds::default(), now());
        let deadline = began + 10 * AGE_MAX;
        let (mut first, early) = two_callers(&rounds, 1);
        first.close(deadline).await;
        let (mut second, late) = two_callers(&rounds, 1);
        first.share(Reply::Done.into());
        second.close(deadline).await;
        drop(second);
        assert_eq!(early.answer(deadline).await, Some(Reply::Done.into()));
        assert_eq!(late.answer(deadline).await, None);
        assert_eq!(now(), began);
        assert!(rounds.newest.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_round_delays_neither_a_new_leader_nor_later_reads() {
        let (rounds, began) = (ReadRounds::default(), now());
        let deadline = began + 10 * AGE_MAX;
        let (_stalled, round) = two_callers(&rounds, 1);
        two_callers(&rounds, 2).0.close(deadline).await;
        assert_eq!(now(), began);
        assert_eq!(round.answer(deadline).await, None);
        two_callers(&rounds, 1).0.close(deadline).await;
        assert!(now() < began + 2 * AGE_MAX);
    }
}
