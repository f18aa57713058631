//! Begins snapshots of all shards at one instant (docs/adr/0027-backups.md).
//!
//! Once all shards are held, each leader confirms its leadership and begins a walk, if it is still at the held index. So
//! all were at their indexes together, and none had a prepared batch. Nothing is logged.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use raftcache_base::log_backup::Cut;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::batch_commit::CommitId;
use raftcache_core::types::{Error, NodeId, Reason, ShardId};
use tokio::time::{sleep, sleep_until};

use super::{Held, HoldRequest, Message, Participants, Response, cut_shard};
use crate::runtime::draw;

/// The timeout of a step doubles with each attempt. It is short at first, because a backup and a coordinator may each
/// hold a shard that the other waits for.
const STEP_MS_MIN: u32 = 100;
const STEP_MS_MAX: u32 = 2_000;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns the id under which the leaders keep their snapshots, which is never 0, and the instant.
///
/// # Errors
/// `ReadFailed` with the last obstacle, by about `deadline`.
pub fn begin_backup(
    peers: &dyn Participants,
    node: NodeId,
    deadline: Instant,
) -> BoxFuture<'_, Result<(u64, Cut), Error>> {
    Box::pin(async move {
        let mut step_ms = STEP_MS_MIN;
        loop {
            let attempt = BackupAttempt::new(peers, step_ms);
            let detail = match attempt.run(node, deadline).await {
                Ok(cut) => return Ok((attempt.batch.counter, cut)),
                Err(detail) => detail,
            };
            tracing::debug!(detail, "cannot begin a backup yet");
            step_ms = STEP_MS_MAX.min(2 * step_ms);
            if now() + RETRY_PAUSE + Duration::from_millis(step_ms.into()) >= deadline {
                return Err(Reason::ReadFailed { detail }.into());
            }
            sleep(RETRY_PAUSE).await;
        }
    })
}

/// One attempt to hold all shards that own slots.
pub struct BackupAttempt<'a> {
    pub(super) peers: &'a dyn Participants,
    pub(super) batch: CommitId,
    shards: BTreeSet<ShardId>,
    slots: u64,
    step_ms: u32,
}

impl<'a> BackupAttempt<'a> {
    /// `step_ms` is the timeout of each round of messages.
    pub fn new(peers: &'a dyn Participants, step_ms: u32) -> Self {
        let (table, batch) = (peers.table(), CommitId { seed: 0, counter: draw::<u64>().max(1) });
        let shards = table.slots.iter().copied().collect();
        BackupAttempt { peers, batch, shards, slots: table.slots.len() as u64, step_ms }
    }

    async fn run(&self, coordinator: NodeId, deadline: Instant) -> Result<Cut, String> {
        // No shard is stopped while another is down or busy.
        self.check_ready().await?;
        let begun = self.hold_and_begin(coordinator, deadline).await;
        self.release().await;
        begun
    }

    pub(super) async fn release(&self) {
        if let Err(detail) = self.ask_all(Message::Release(self.batch)).await {
            tracing::debug!(detail, "a hold of a backup will lapse");
        }
    }

    pub(super) async fn hold(&self, coordinator: NodeId) -> Result<Vec<(ShardId, Held)>, String> {
        let hold =
            HoldRequest { batch: self.batch, coordinator, lapse_ms: 3 * self.step_ms, growth: 0 };
        let held = |(shard, response): (ShardId, Response)| match response {
            Response::Held(held) => Ok((shard, held)),
            _ => Err(format!("shard {} waits for a transaction", shard.0)),
        };
        self.ask_all(Message::Hold(hold)).await?.into_iter().map(held).collect()
    }

    async fn hold_and_begin(&self, coordinator: NodeId, deadline: Instant) -> Result<Cut, String> {
        let holds = self.hold(coordinator).await?;
        let shards = holds.iter().map(|(shard, held)| cut_shard(*shard, held)).collect();
        let cut = Cut { unix_ms: self.peers.wall_ms(), shards };
        let (batch, total_bytes) = (self.batch, self.check_ready().await?);
        let begins = holds.into_iter().map(|(shard, Held { generation, index, .. })| {
            self.begin(
                shard,
                Message::BeginBackup { generation, batch, index, total_bytes },
                deadline,
            )
        });
        join_all(begins).await.into_iter().collect::<Result<(), _>>().map(|()| cut)
    }

    /// Keeps a shard held until its walk has begun, and no longer. To give up on a busy leader would waste the walks of
    /// the other shards, and the next attempt would have to wait for their end.
    async fn begin(
        &self,
        shard: ShardId,
        message: Message,
        deadline: Instant,
    ) -> Result<(), String> {
        let until = deadline.min(now() + Duration::from_millis(STEP_MS_MAX.into()));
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
        for (shard, response) in self.ask_all(Message::AnnounceBackup(self.batch)).await? {
            let Response::Contents { slots, bytes } = response else {
                return Err(format!("shard {} is writing another snapshot", shard.0));
            };
            owned += u64::from(slots);
            total_bytes = bytes.saturating_add(total_bytes);
        }
        self.check_owned(owned).map(|()| total_bytes)
    }

    pub(super) fn check_owned(&self, slots: u64) -> Result<(), String> {
        if slots == self.slots { Ok(()) } else { Err("slots are moving".to_owned()) }
    }

    fn step_end(&self) -> Instant {
        now() + Duration::from_millis(self.step_ms.into())
    }

    pub(super) async fn ask_all(
        &self,
        message: Message,
    ) -> Result<Vec<(ShardId, Response)>, String> {
        self.ask(vec![message; self.shards.len()]).await
    }

    /// Sends one message to each shard.
    pub(super) async fn ask(
        &self,
        messages: Vec<Message>,
    ) -> Result<Vec<(ShardId, Response)>, String> {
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
                        early_commits: 0,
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

        fn wall_ms(&self) -> u64 {
            0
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
