//! Takes a cut: one log index for each shard, all of one instant (docs/adr/0027-backups.md).
//!
//! Once all shards are held, each leader ends its hold, and confirms that it was still at the held index and still led.
//! Nothing is logged.

use raftcache_base::log_backup::{Cut, CutShard, ShardLog};
use raftcache_core::types::{NodeId, ShardId};

use super::backup::BackupAttempt;
use super::{Held, Message, Response};

/// The position of a held shard.
pub fn cut_shard(shard: ShardId, held: &Held) -> CutShard {
    CutShard {
        log: ShardLog { shard, generation: held.generation },
        index: held.index,
        digest: None,
    }
}

impl BackupAttempt<'_> {
    /// Asks whether every leader answers, so that no shard is stopped while another is down.
    ///
    /// # Errors
    /// The obstacle.
    pub async fn probe(&self) -> Result<(), String> {
        self.ask_all(Message::Renew(self.batch)).await.map(drop)
    }

    /// # Errors
    /// The obstacle. The holds have ended then, too.
    pub async fn cut(&self, coordinator: NodeId) -> Result<Cut, String> {
        let cut = self.hold_and_confirm(coordinator).await;
        if cut.is_err() {
            self.release().await;
        }
        cut
    }

    async fn hold_and_confirm(&self, coordinator: NodeId) -> Result<Cut, String> {
        let holds = self.hold(coordinator).await?;
        let (unix_ms, batch) = (self.peers.wall_ms(), self.batch);
        let confirm = |&(_, Held { generation, term, index, .. }): &(ShardId, Held)| {
            Message::ConfirmCut { generation, batch, term, index }
        };
        let answers = self.ask(holds.iter().map(confirm).collect()).await?;
        let (mut shards, mut owned) = (Vec::new(), 0);
        for ((shard, held), (_, answer)) in holds.iter().zip(answers) {
            let Response::CutState { slots, digest } = answer else {
                return Err(format!("the hold of shard {} has lapsed", shard.0));
            };
            owned += u64::from(slots);
            shards.push(CutShard { digest: Some(digest), ..cut_shard(*shard, held) });
        }
        self.check_owned(owned).map(|()| Cut { unix_ms, shards })
    }
}
