//! The calls of `raftcache shard recover`.

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use raftcache_admin_model::{PresentKeys, ShardOrder};
use raftcache_client::pb;
use raftcache_client::pb::survivor_value::Part;
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::types::ReplicaId;
use raftcache_core::types::limits::{ORDINARY_ENTRY_STEPS_MAX, TRANSFER_PAGE_BYTES};
use tonic::{Request, Response, Status};

use super::AdminGrpc;
use crate::admin::orders::{perform_listed, shard_id};
use crate::grpc::import;
use crate::validate::invalid;

impl AdminGrpc {
    pub(super) async fn recover_shard(
        &self,
        request: Request<pb::ShardRecoverRequest>,
    ) -> Result<Response<pb::ShardRecoverResponse>, Status> {
        let (call, message) = self.split(request);
        let origin = self.audit(&call).await?;
        let generation =
            import::generation(&call.metadata).map_err(|error| self.refused(&error))?;
        let pb::ShardRecoverRequest { shard_id, empty, next, replica_id, allow_eviction } = message;
        let replica = Some(replica_id).filter(|replica| *replica != 0);
        let order =
            ShardOrder { shard: shard_id.into(), empty, generation, replica, next, allow_eviction };
        let json = self.json(perform_listed(order, origin, &*self.admin, call.deadline).await)?;
        Ok(self.answer(pb::ShardRecoverResponse { json }))
    }

    pub(super) async fn stream_survivor(
        &self,
        request: Request<pb::ShardRecoverReadRequest>,
    ) -> Result<Response<BoxStream<'static, Result<pb::SurvivorValue, Status>>>, Status> {
        let count = request.get_ref().key_hashes.len();
        let (call, message) = self.split_as(request, format!("ShardRecoverRead of {count} keys"));
        self.audit(&call).await?;
        if count > ORDINARY_ENTRY_STEPS_MAX {
            let problem = format!("are {count}, at most {ORDINARY_ENTRY_STEPS_MAX}");
            return Err(self.refused(&invalid("key_hashes", problem)));
        }
        let shard = shard_id(message.shard_id.into()).map_err(|error| self.refused(&error))?;
        let keys = PresentKeys { next: message.next, key_hashes: message.key_hashes };
        let replica = ReplicaId(message.replica_id);
        let entries = self.admin.read_survivor(shard, replica, keys, call.deadline).await;
        let values = entries.map(|entries| {
            let values = entries.into_iter().flat_map(messages);
            stream::iter(values.chain([pb::SurvivorValue::default()]).map(Ok)).boxed()
        });
        let category = call.category();
        self.stream_keys(call, category, values, std::convert::identity)
    }
}

/// The pages of a large value are made one at a time.
fn messages(entry: ExportedEntry) -> impl Iterator<Item = pb::SurvivorValue> + Send {
    let ExportedEntry { key, value, form, expire_at_ms, .. } = entry;
    let kind = u32::from(value.kind.tag());
    let (whole, pages) = match form {
        ExportedForm::String => (Some(Part::Flat(value.data)), None),
        ExportedForm::Piece => (Some(Part::Piece(value.data)), None),
        ExportedForm::Tree(tree) => (None, Some(tree.pages(TRANSFER_PAGE_BYTES))),
    };
    let parts = whole.into_iter().chain(pages.into_iter().flatten().map(Part::Page));
    parts.map(move |part| pb::SurvivorValue {
        stored_key: key.clone(),
        expire_at_ms: expire_at_ms.unwrap_or(0),
        kind,
        part: Some(part),
    })
}
