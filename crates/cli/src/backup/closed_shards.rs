//! The closed shards that a restore fills, and then opens.

use raftcache_admin_model::{GENERATION_METADATA, NoSurvivor};
use raftcache_client::pb;
use raftcache_core::types::{Generation, ShardId, Slot, SlotSet};
use tonic::Request;

use super::connections::Connections;
use crate::admin::shard_recovery::{find_survivor, refuse_closed};
use crate::connection::target::{Admin, Target};
use crate::diagnostics::status::cluster_status;
use crate::exit::Error;

/// The generation of each closed shard before the first key.
pub(super) struct ClosedShards(Vec<(ShardId, Generation)>);

impl ClosedShards {
    /// # Errors
    /// If a shard is closed, unless the restore `fills_shards` with all their keys. Unless it may `replace` keys, also if it would
    /// hide the newer ones of a surviving replica.
    pub async fn find(target: &Target, fills_shards: bool, replace: bool) -> anyhow::Result<Self> {
        if target.page().await?.table.closed_shards().next().is_none() {
            return Ok(ClosedShards(Vec::new()));
        }
        let status = cluster_status(target).await?;
        if !fills_shards || status.table.closed_shards().any(|shard| shard.waits) {
            refuse_closed(&status.table, "restored")?;
        }
        for shard in status.table.closed_shards().map(|it| it.shard).filter(|_| !replace) {
            let (node, has) = match find_survivor(target, shard, None).await? {
                Ok(chosen) if !chosen.is_partial => (chosen.node, "has"),
                Err(NoSurvivor::Unknown(node) | NoSurvivor::Unchecked(node)) => (node, "may have"),
                Ok(_) | Err(NoSurvivor::NoneLeft) => continue,
            };
            let problem = format!(
                "{node} {has} an intact replica of the closed {shard}: run raftcache shard recover, or prefer the backup \
                 with --replace (nothing was restored)"
            );
            return Err(Error::Usage(problem).into());
        }
        Ok(ClosedShards(status.table.closed_shards().map(|it| (it.shard, it.generation)).collect()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, shard: ShardId) -> bool {
        self.0.iter().any(|(closed, _)| *closed == shard)
    }

    /// Their slots, which do not move while they are closed.
    pub async fn slots(&self, connections: &mut Connections<'_>) -> Result<SlotSet, Error> {
        if self.is_empty() {
            return Err(Error::Usage("no shard is closed (nothing was restored)".to_owned()));
        }
        let ranges = connections.routing().await.map_err(Error::Unavailable)?.slots;
        let is_closed =
            |shard_id: u32| self.0.iter().any(|(shard, _)| u32::from(shard.0) == shard_id);
        let slots =
            ranges.iter().filter(|it| is_closed(it.shard_id)).flat_map(|it| it.first..=it.last);
        Ok(slots.filter_map(|slot| u16::try_from(slot).ok()).map(Slot).collect())
    }

    /// Opens the shards if the restore `is_complete`, and returns those that it has opened.
    pub async fn open(
        self,
        connections: &Connections<'_>,
        is_complete: bool,
    ) -> Result<Vec<ShardId>, Error> {
        let mut opened = Vec::new();
        for (shard, generation) in self.0 {
            if !is_complete {
                eprintln!(
                    "{shard} stays closed: repeat the restore, or open it as it is with raftcache shard recover {} --empty",
                    shard.0
                );
                continue;
            }
            let shard_id = shard.0.into();
            let message = pb::ShardRecoverRequest { shard_id, empty: true, ..Default::default() };
            let open = async |mut admin: Admin, mut request: Request<pb::ShardRecoverRequest>| {
                request.metadata_mut().insert(GENERATION_METADATA, generation.0.into());
                admin.shard_recover(request).await
            };
            connections.order(message, "opened", open).await?;
            opened.push(shard);
        }
        Ok(opened)
    }
}
