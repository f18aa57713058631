//! The calls that copy a cluster: their rights, their streams, and the settings of a backup.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use raftcache_admin_model::SavedSettings;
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

use super::{AdminCall, AdminGrpc, BACKUP};
use crate::access::Category;
use crate::admin::order_event::OrderSummary;
use crate::admin::orders::shard_id;
use crate::grpc::error_status;
use crate::validate::invalid;

/// How long `BackupProgress` waits for a flush.
const FLUSH_WAIT: Duration = Duration::from_secs(1);

/// An admin with `-acl` must not get the hashes of passwords through a backup.
fn reads_users(rights: &Rights) -> bool {
    rights.names(CopyRight::Backup) || rights.check_line(&["acl", "list"]).is_ok()
}

impl AdminGrpc {
    /// Streams chunks until their user loses the right, or the node stops.
    pub(super) fn stream_keys<C: Send + 'static, A: Send + 'static>(
        &self,
        call: AdminCall,
        category: Category,
        chunks: Result<BoxStream<'static, Result<C, Error>>, Error>,
        wrap: fn(C) -> A,
    ) -> Result<Response<BoxStream<'static, Result<A, Status>>>, Status> {
        let shared = Arc::new((Arc::clone(&self.front), call));
        let chunks = chunks.map_err(|error| self.refused(&error))?.then(move |chunk| {
            let shared = Arc::clone(&shared);
            async move {
                let (front, call) = &*shared;
                let admitted = call.sender().admit(front.service.auth(), category).await;
                admitted
                    .and(chunk)
                    .map(wrap)
                    .map_err(|error| error_status::status(&error, &front.table()))
            }
        });
        // The reader of a backup notices the cut: it misses the last chunk.
        Ok(self.answer(chunks.take_until(self.cancel.clone().cancelled_owned()).boxed()))
    }

    /// Streams a shard's snapshot for a `backup` that has begun, or else a new one.
    pub(super) async fn stream_shard(
        &self,
        call: AdminCall,
        shard: u64,
        backup: Option<u64>,
    ) -> Result<Response<BoxStream<'static, Result<pb::BackupChunk, Status>>>, Status> {
        let (origin, _) = self.audit_as(&call, BACKUP).await?;
        let text = "stream a shard for a backup";
        let event = origin.begin(match backup {
            Some(_) => OrderSummary::step(text),
            None => OrderSummary::background(text),
        });
        let chunks = event.end(match shard_id(shard) {
            Ok(shard) => self.admin.back_up(shard, backup, call.deadline).await,
            Err(error) => Err(error),
        });
        self.stream_keys(call, BACKUP, chunks, |chunk| pb::BackupChunk { chunk })
    }

    pub(super) async fn stream_settings(
        &self,
        request: Request<pb::BackupSettingsRequest>,
    ) -> Result<Response<BoxStream<'static, Result<pb::BackupSettingsChunk, Status>>>, Status> {
        let (call, message) = self.split(request);
        let (_, caller) = self.audit_as(&call, BACKUP).await?;
        let contents = self.admin.controller_contents(message.stale_ok, call.deadline).await;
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
        self.stream_keys(call, BACKUP, Ok(chunks.boxed()), |chunk| pb::BackupSettingsChunk {
            chunk,
        })
    }

    /// A plain cut comes every second, so it is not audited. `Guarded` has checked the right.
    pub(super) async fn take_cut(
        &self,
        request: Request<pb::BackupCutRequest>,
    ) -> Result<Response<pb::BackupCutResponse>, Status> {
        let (call, message) = self.split(request);
        let cut = self.admin.cut(message.snapshots, call.deadline);
        let taken = match message.snapshots {
            true => {
                let (origin, _) = self.audit_as(&call, BACKUP).await?;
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
        let (call, message) = self.split(request);
        self.audit_as(&call, BACKUP).await?;
        let pb::BackupLogRequest { shard_id: shard, generation, after_index, snapshot } = message;
        let chunks = async {
            let log =
                ShardLog { shard: shard_id(shard.into())?, generation: Generation(generation) };
            self.admin.log_chunks(log, (!snapshot).then_some(after_index), call.deadline).await
        };
        let chunks = chunks.await;
        self.stream_keys(call, BACKUP, chunks, |chunk| pb::BackupChunk { chunk })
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
        let ProgressReport { last_flush, last_cut_ms, .. } = report;
        readers.on_report(report);
        let (flushes, last_flush) = readers.flushes_after(last_flush, patience).await;
        let table = self.admin.table();
        let page = ProgressPage {
            addrs: table.nodes.values().map(|node| node.grpc_addr.clone()).collect(),
            logs: self.admin.local_logs(),
            libraries: table.libraries.epoch,
            flushes,
            last_flush,
            cuts: readers.cuts_after(last_cut_ms),
        };
        Ok(self.answer(pb::BackupProgressResponse { json: self.json(Ok(page))? }))
    }

    pub(super) async fn record_backup(
        &self,
        request: Request<pb::BackupCompleteRequest>,
    ) -> Result<Response<pb::BackupCompleteResponse>, Status> {
        let (call, message) = self.split(request);
        let (origin, _) = self.audit_as(&call, BACKUP).await?;
        let event = origin.begin(OrderSummary::new("record that a backup is complete"));
        let begun_unix_ms = SystemClock.wall_ms().saturating_sub(message.age_ms);
        let completed = BackupCommand::Completed { begun_unix_ms };
        event.end(self.order_backup(completed, call.deadline).await)?;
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
