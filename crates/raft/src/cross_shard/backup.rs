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
use tokio::time::{sleep, sleep_until};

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
            let message = Message::BeginBackup { generation, batch, index, total_bytes };
            begins.push(self.begin(shard, message));
        }
        join_all(begins).await.into_iter().collect()
    }

    /// Keeps a shard held until its walk has begun, and no longer. To give up on a busy leader would waste the walks of
    /// the other shards, and the next attempt would have to wait for their end.
    async fn begin(&self, shard: ShardId, message: Message) -> Result<(), String> {
        let until = self.deadline.min(now() + Duration::from_millis(STEP_MS_MAX.into()));
        let mut begun = self.peers.send(shard, message, until.max(self.step_end()));
        let answer = loop {
            let next = self.step_end();
            let renew = async {
                sleep_until(next).await;
                self.tell(shard, Message::Renew(self.batch)).await;
            };
            tokio::select! {
                biased;
                answer = &mut begun => break answer,
                () = renew => {}
            }
        };
        self.tell(shard, Message::Release(self.batch)).await;
        match answer {
            Ok(Response::Done) => Ok(()),
            Ok(_) => Err(format!("the hold of shard {} has lapsed", shard.0)),
            Err(error) => Err(format!("shard {}: {error}", shard.0)),
        }
    }

    /// Sends a message whose loss only lets a hold lapse.
    async fn tell(&self, shard: ShardId, message: Message) {
        if let Err(error) = self.peers.send(shard, message, self.step_end()).await {
            tracing::debug!(shard = shard.0, %error, "a hold of a backup may lapse");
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

    /// Sends one message to each shard.
    async fn ask(&self, messages: Vec<Message>) -> Result<Vec<(ShardId, Response)>, String> {
        let (deadline, mut sent) = (self.step_end(), Vec::new());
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

    use parking_lot::Mutex;
    use raftcache_core::cluster::table::RoutingTable;
    use raftcache_core::types::{ClockUpdate, Generation};
    use tokio::time::timeout_at;

    use super::*;
    use crate::cross_shard::Held;

    const BUSY_FOR: Duration = Duration::from_secs(1);

    /// A shard of one slot, whose writers wait.
    #[derive(Default)]
    struct WrittenShard {
        lapse: Duration,
        held_until: Option<Instant>,
        walks: usize,
    }

    impl WrittenShard {
        fn answer(&mut self, message: &Message) -> Response {
            let is_held = self.held_until.is_some_and(|until| now() < until);
            match message {
                Message::AnnounceBackup(_) => return Response::Contents { slots: 1, bytes: 0 },
                Message::Hold(hold) => {
                    self.lapse = Duration::from_millis(hold.lapse_ms.into());
                    self.held_until = Some(now() + self.lapse);
                    let (generation, clock) = (Generation(1), ClockUpdate::default());
                    return Response::Held(Held {
                        generation,
                        term: 1,
                        index: 1,
                        stamp_ms: 0,
                        clock,
                    });
                }
                _ if !is_held => return Response::Lapsed,
                Message::Renew(_) => self.held_until = Some(now() + self.lapse),
                Message::BeginBackup { .. } => self.walks += 1,
                _ => self.held_until = Some(now()),
            }
            Response::Done
        }
    }

    /// The leader of the second shard is slow to confirm its leadership.
    #[derive(Default)]
    struct BusyLeader(Mutex<[WrittenShard; 2]>);

    impl Participants for BusyLeader {
        fn send(
            &self,
            shard: ShardId,
            message: Message,
            deadline: Instant,
        ) -> BoxFuture<'_, Result<Response, Error>> {
            let answer = async move {
                if shard.0 == 1 && matches!(message, Message::BeginBackup { .. }) {
                    sleep(BUSY_FOR).await;
                }
                self.0.lock()[usize::from(shard.0)].answer(&message)
            };
            Box::pin(async move {
                timeout_at(deadline, answer).await.map_err(|_| Reason::NotReady.into())
            })
        }

        fn table(&self) -> Arc<RoutingTable> {
            Arc::new(RoutingTable {
                slots: vec![ShardId(0), ShardId(1)],
                ..RoutingTable::default()
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_leader_neither_wastes_the_snapshots_of_others_nor_stops_their_writers() {
        let (peers, began) = (BusyLeader::default(), now());
        begin_backup(&peers, NodeId(1), began + Duration::from_secs(60)).await.unwrap();
        let shards = peers.0.into_inner().map(|shard| (shard.walks, shard.held_until));
        assert_eq!(shards, [(1, Some(began)), (1, Some(began + BUSY_FOR))]);
    }
}
