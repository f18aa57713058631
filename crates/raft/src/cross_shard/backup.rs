//! Begins snapshots of all shards at one instant (docs/adr/0015-backups.md).
//!
//! Once all shards are held, each leader confirms its leadership and begins a walk, if it is still at the held index. So
//! all were at their indexes together, and none had a prepared batch. Nothing is logged.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::batch_commit::CommitId;
use raftcache_core::types::{Error, NodeId, Reason, ShardId};
use tokio::time::sleep;

use super::{HoldRequest, Message, Participants, Response};
use crate::runtime::draw;

/// The timeout of a step doubles with each attempt. It is short at first, because a backup and a coordinator may each
/// hold a shard that the other waits for.
const STEP_MS_MIN: u32 = 100;
const STEP_MS_MAX: u32 = 2_000;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns the id under which the leaders keep their snapshots; never 0.
///
/// # Errors
/// `ReadFailed` with the last obstacle, by about `deadline`.
pub fn begin_backup(
    peers: &dyn Participants,
    node: NodeId,
    deadline: Instant,
) -> BoxFuture<'_, Result<u64, Error>> {
    Box::pin(async move {
        let mut step_ms = STEP_MS_MIN;
        loop {
            let (table, id) = (peers.table(), draw::<u64>().max(1));
            let attempt = BackupAttempt {
                peers,
                batch: CommitId { seed: 0, counter: id },
                shards: table.slots.iter().copied().collect(),
                slots: table.slots.len() as u64,
                step_ms,
                deadline,
            };
            let Err(detail) = attempt.run(node).await else { return Ok(id) };
            tracing::debug!(detail, "cannot begin a backup yet");
            step_ms = STEP_MS_MAX.min(2 * step_ms);
            if now() + RETRY_PAUSE + Duration::from_millis(step_ms.into()) >= deadline {
                return Err(Reason::ReadFailed { detail }.into());
            }
            sleep(RETRY_PAUSE).await;
        }
    })
}

struct BackupAttempt<'a> {
    peers: &'a dyn Participants,
    batch: CommitId,
    shards: BTreeSet<ShardId>,
    slots: u64,
    step_ms: u32,
    deadline: Instant,
}

impl BackupAttempt<'_> {
    async fn run(&self, coordinator: NodeId) -> Result<(), String> {
        // No shard is stopped while another is down or busy.
        self.check_ready().await?;
        let begun = self.hold_and_begin(coordinator).await;
        if let Err(detail) = self.ask(vec![Message::Release(self.batch); self.shards.len()]).await {
            tracing::debug!(detail, "a hold of a backup will lapse");
        }
        begun
    }

    async fn hold_and_begin(&self, coordinator: NodeId) -> Result<(), String> {
        let batch = self.batch;
        let hold = HoldRequest { batch, coordinator, lapse_ms: 3 * self.step_ms, growth: 0 };
        let holds = self.ask(vec![Message::Hold(hold); self.shards.len()]).await?;
        let total_bytes = self.check_ready().await?;
        let mut begins = Vec::new();
        for (shard, response) in holds {
            let Response::Held(held) = response else {
                return Err(format!("shard {} waits for a transaction", shard.0));
            };
            let (generation, index) = (held.generation, held.index);
            begins.push(Message::BeginBackup { generation, batch, index, total_bytes });
        }
        // To give up now would waste the walks of the other shards, and the next attempt would have to wait for their
        // end. The wait stops no writer for longer, because its hold lapses.
        let until = self.deadline.min(now() + Duration::from_millis(STEP_MS_MAX.into()));
        let answers = self.ask_until(begins, until.max(self.step_end())).await?;
        match answers.iter().find(|(_, begun)| !matches!(begun, Response::Done)) {
            Some((shard, _)) => Err(format!("the hold of shard {} has lapsed", shard.0)),
            None => Ok(()),
        }
    }

    /// The logical bytes of all shards, if they can begin a walk and own all slots.
    async fn check_ready(&self) -> Result<u64, String> {
        let (mut owned, mut total_bytes) = (0, 0);
        let asked = vec![Message::AnnounceBackup(self.batch); self.shards.len()];
        for (shard, response) in self.ask(asked).await? {
            let Response::Contents { slots, bytes } = response else {
                return Err(format!("shard {} is writing another snapshot", shard.0));
            };
            owned += u64::from(slots);
            total_bytes = bytes.saturating_add(total_bytes);
        }
        if owned == self.slots { Ok(total_bytes) } else { Err("slots are moving".to_owned()) }
    }

    fn step_end(&self) -> Instant {
        now() + Duration::from_millis(self.step_ms.into())
    }

    async fn ask(&self, messages: Vec<Message>) -> Result<Vec<(ShardId, Response)>, String> {
        self.ask_until(messages, self.step_end()).await
    }

    /// Sends one message to each shard.
    async fn ask_until(
        &self,
        messages: Vec<Message>,
        deadline: Instant,
    ) -> Result<Vec<(ShardId, Response)>, String> {
        let mut sent = Vec::new();
        for (shard, message) in self.shards.iter().zip(messages) {
            sent.push(self.peers.send(*shard, message, deadline));
        }
        let results = join_all(sent).await;
        let named = self.shards.iter().zip(results).map(|(shard, result)| match result {
            Ok(response) => Ok((*shard, response)),
            Err(error) => Err(format!("shard {}: {error}", shard.0)),
        });
        named.collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use raftcache_core::cluster::table::RoutingTable;
    use raftcache_core::types::{ClockUpdate, Generation};
    use tokio::time::timeout_at;

    use super::*;
    use crate::cross_shard::Held;

    /// Three shards of one slot each. The last leader is slow to confirm its leadership.
    #[derive(Default)]
    struct BusyLeader {
        walks: AtomicUsize,
    }

    impl Participants for BusyLeader {
        fn send(
            &self,
            shard: ShardId,
            message: Message,
            deadline: Instant,
        ) -> BoxFuture<'_, Result<Response, Error>> {
            let answer = async move {
                match message {
                    Message::AnnounceBackup(_) => Response::Contents { slots: 1, bytes: 0 },
                    Message::Hold(_) => Response::Held(Held {
                        generation: Generation(1),
                        term: 1,
                        index: 1,
                        stamp_ms: 0,
                        clock: ClockUpdate::default(),
                    }),
                    Message::BeginBackup { .. } => {
                        sleep(Duration::from_millis(if shard.0 == 2 { 250 } else { 0 })).await;
                        self.walks.fetch_add(1, Ordering::Relaxed);
                        Response::Done
                    }
                    _ => Response::Done,
                }
            };
            Box::pin(async move {
                timeout_at(deadline, answer).await.map_err(|_| Reason::NotReady.into())
            })
        }

        fn table(&self) -> Arc<RoutingTable> {
            Arc::new(RoutingTable {
                slots: (0..3).map(ShardId).collect(),
                ..RoutingTable::default()
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_leader_makes_no_shard_write_a_second_snapshot() {
        let peers = BusyLeader::default();
        begin_backup(&peers, NodeId(1), now() + Duration::from_secs(60)).await.unwrap();
        assert_eq!(peers.walks.into_inner(), 3);
    }
}
