//! The calls that copy a cluster: their rights, their streams, and the settings of a backup.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use raftcache_admin_model::SavedSettings;
use raftcache_base::auth::User;
use raftcache_base::log_backup::{ProgressPage, ProgressReport, ShardLog};
use raftcache_base::runtime::clock::{Clock as _, Instant, SystemClock};
use raftcache_client::pb;
use raftcache_core::acl::{CopyRight, Rights};
use raftcache_core::cluster::backup_state::BackupCommand;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, Generation, Reason};
use raftcache_service::ControllerContents;
use tonic::{Request, Response, Status};

use super::AdminGrpc;
use crate::access::Category;
use crate::admin::order_event::{OrderOrigin, OrderSummary};
use crate::admin::orders::shard_id;
use crate::grpc::error_status;
use crate::grpc::rpc_access::sender;
use crate::grpc::service::deadline;
use crate::validate::invalid;

/// How long `BackupProgress` waits for a flush.
const FLUSH_WAIT: Duration = Duration::from_secs(1);

/// An admin with `-acl` must not get the hashes of passwords through a backup.
fn reads_users(rights: &Rights) -> bool {
    rights.names(CopyRight::Backup) || rights.check_line(&["acl", "list"]).is_ok()
}

impl AdminGrpc {
    pub(super) async fn audit_backup<Q: Debug>(
        &self,
        request: &Request<Q>,
    ) -> Result<(OrderOrigin<'_>, Option<Arc<User>>), Status> {
        self.audit_copy(request, CopyRight::Backup, format!("{:?}", request.get_ref())).await
    }

    pub(super) async fn audit_copy<Q>(
        &self,
        request: &Request<Q>,
        right: CopyRight,
        order: String,
    ) -> Result<(OrderOrigin<'_>, Option<Arc<User>>), Status> {
        let sender = sender(request.metadata().as_ref(), request.extensions());
        let check = |rights: &Rights| Category::Copy(right).check(rights);
        sender.audit_if(self.admin.auth(), check, order).await.map_err(|error| self.refused(&error))
    }

    /// Streams chunks until their user loses the right, or the node stops.
    pub(super) fn stream_keys<Q, A: Send + 'static>(
        &self,
        request: Request<Q>,
        right: CopyRight,
        chunks: Result<BoxStream<'static, Result<Bytes, Error>>, Error>,
        wrap: fn(Bytes) -> A,
    ) -> Result<Response<BoxStream<'static, Result<A, Status>>>, Status> {
        let (metadata, extensions, _) = request.into_parts();
        let call = Arc::new((Arc::clone(&self.front), metadata, extensions));
        let chunks = chunks.map_err(|error| self.refused(&error))?.then(move |chunk| {
            let call = Arc::clone(&call);
            async move {
                let (front, metadata, extensions) = &*call;
                let category = Category::Copy(right);
                let admitted = sender(metadata.as_ref(), extensions)
                    .admit(front.service.auth(), category)
                    .await;
                admitted
                    .and(chunk)
                    .map(wrap)
                    .map_err(|error| error_status::status(&error, &front.table()))
            }
        });
        // The reader of a backup notices the cut: it misses the last chunk.
        Ok(self.answer(chunks.take_until(self.cancel.clone().cancelled_owned()).boxed()))
    }

    pub(super) async fn stream_settings(
        &self,
        request: Request<pb::BackupSettingsRequest>,
    ) -> Result<Response<BoxStream<'static, Result<pb::BackupSettingsChunk, Status>>>, Status> {
        let (_, caller) = self.audit_backup(&request).await?;
        let deadline = deadline(&self.front, request.extensions());
        let contents = self.admin.controller_contents(request.get_ref().stale_ok, deadline).await;
        let ControllerContents { table, scripts } =
            contents.map_err(|error| self.refused(&error))?;
        if table.shards.is_empty() {
            return Err(self.refused(&Reason::NotReady.into()));
        }
        let mut settings = SavedSettings::new(&table, scripts.as_ref().map(Vec::len));
        if caller.is_some_and(|user| !reads_users(user.rights())) {
            settings.users = None;
        }
        let first = Bytes::from(self.json(Ok(settings))?);
        let chunks =
            stream::iter(std::iter::once(first).chain(scripts.unwrap_or_default()).map(Ok));
        self.stream_keys(request, CopyRight::Backup, Ok(chunks.boxed()), |chunk| {
            pb::BackupSettingsChunk { chunk }
        })
    }

    /// A plain cut comes every second, so it is not audited. `Guarded` has checked the right.
    pub(super) async fn take_cut(
        &self,
        request: Request<pb::BackupCutRequest>,
    ) -> Result<Response<pb::BackupCutResponse>, Status> {
        let snapshots = request.get_ref().snapshots;
        let cut = self.admin.cut(snapshots, deadline(&self.front, request.extensions()));
        let taken = match snapshots {
            true => {
                let (origin, _) = self.audit_backup(&request).await?;
                origin.begin(OrderSummary::background("begin a backup")).end(cut.await)
            }
            false => cut.await,
        };
        let (backup_id, cut) = taken.map_err(|error| self.refused(&error))?;
        Ok(self.answer(pb::BackupCutResponse { json: self.json(Ok(cut))?, backup_id }))
    }

    pub(super) async fn stream_log(
        &self,
        request: Request<pb::BackupLogRequest>,
    ) -> Result<Response<BoxStream<'static, Result<pb::BackupChunk, Status>>>, Status> {
        self.audit_backup(&request).await?;
        let pb::BackupLogRequest { shard_id: shard, generation, after_index, snapshot } =
            *request.get_ref();
        let deadline = deadline(&self.front, request.extensions());
        let chunks = async {
            let log =
                ShardLog { shard: shard_id(shard.into())?, generation: Generation(generation) };
            self.admin.log_chunks(log, (!snapshot).then_some(after_index), deadline).await
        };
        let chunks = chunks.await;
        self.stream_keys(request, CopyRight::Backup, chunks, |chunk| pb::BackupChunk { chunk })
    }

    /// Not audited either.
    pub(super) async fn note_progress(
        &self,
        request: Request<pb::BackupProgressRequest>,
    ) -> Result<Response<pb::BackupProgressResponse>, Status> {
        let report = serde_json::from_str::<ProgressReport>(&request.get_ref().json);
        let report = report.map_err(|error| self.refused(&invalid("json", error.to_string())))?;
        let readers = self.admin.backup_readers();
        let patience = if report.waits { FLUSH_WAIT } else { Duration::ZERO };
        let last_flush = report.last_flush;
        readers.on_report(report);
        let (flushes, last_flush) = readers.flushes_after(last_flush, patience).await;
        let table = self.admin.table();
        let page = ProgressPage {
            addrs: table.nodes.values().map(|node| node.grpc_addr.clone()).collect(),
            logs: self.admin.local_logs(),
            libraries: table.libraries.epoch,
            flushes,
            last_flush,
        };
        Ok(self.answer(pb::BackupProgressResponse { json: self.json(Ok(page))? }))
    }

    pub(super) async fn record_backup(
        &self,
        request: Request<pb::BackupCompleteRequest>,
    ) -> Result<Response<pb::BackupCompleteResponse>, Status> {
        let (origin, _) = self.audit_backup(&request).await?;
        let event = origin.begin(OrderSummary::new("record that a backup is complete"));
        let deadline = deadline(&self.front, request.extensions());
        let begun_unix_ms = SystemClock.wall_ms().saturating_sub(request.get_ref().age_ms);
        event.end(self.order_backup(BackupCommand::Completed { begun_unix_ms }, deadline).await)?;
        Ok(self.answer(pb::BackupCompleteResponse {}))
    }

    pub(super) async fn order_backup(
        &self,
        command: BackupCommand,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Status> {
        let ordered = self.admin.order(Order::Backup(command), deadline).await;
        ordered.map_err(|error| self.refused(&error))
    }
}
