//! The gRPC front end for operators: `cache.AdminService`.

mod backup_calls;
mod call_outcomes;
mod conversions;
mod lock_calls;
mod recovery_calls;
mod restore_calls;

use std::fmt::Debug;
use std::sync::Arc;

use futures_util::stream::BoxStream;
use raftcache_admin_model::{
    Ack, EvictionOrder, FinishOrder, FollowStopOrder, HotKeyOrder, LeaderOrder, LogLevelOrder,
    PromoteOrder, RebalanceOrder, RecoverOrder, ReplicasOrder, ReplicasPage, SHARD_MEMORY_METADATA,
    SlotsOrder, SlotsPage, StatusPage,
};
use raftcache_base::auth::User;
use raftcache_base::runtime::clock::Instant;
use raftcache_client::pb;
use raftcache_core::acl::{CopyRight, Rights};
use raftcache_core::redis::scripts::functions::encode_payload;
use raftcache_core::types::{Error, Reason, Version};
use raftcache_service::Admin;
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status};

use self::conversions::{alarm, node_order, start_order};
use super::rpc_access::sender;
use super::service::deadline;
use super::{error_status, import};
use crate::access::{Category, Sender};
use crate::admin::diagnosis::{check_page, doctor_page, log_level_page};
use crate::admin::follow_page::follow_page_by;
use crate::admin::hot_keys_page::hot_keys_page;
use crate::admin::order_event::{OrderOrigin, OrderSummary};
use crate::admin::order_wording::Summarize as _;
use crate::admin::orders::{Perform, change_slots, perform_listed};
use crate::admin::upgrade_page::upgrade_page;
use crate::front_end::FrontEnd;
use crate::function_commands::restore_absent;
use crate::validate::invalid;

const BACKUP: Category = Category::Copy(CopyRight::Backup);

/// A call without its message, so that the steps which all calls share are compiled once.
struct AdminCall {
    metadata: MetadataMap,
    extensions: Extensions,
    deadline: Instant,
    /// The call as the audit log shows it.
    line: String,
}

impl AdminCall {
    fn sender(&self) -> Sender<'_> {
        sender(self.metadata.as_ref(), &self.extensions)
    }

    /// The call has no category if the cluster had no users when it began.
    fn category(&self) -> Category {
        self.extensions.get().copied().unwrap_or(Category::UNLISTED)
    }
}

/// Serves `cache.AdminService`.
#[derive(Debug)]
pub struct AdminGrpc {
    front: Arc<FrontEnd>,
    admin: Arc<dyn Admin>,
    cancel: CancellationToken,
}

impl AdminGrpc {
    /// Streams end when `cancel` is cancelled.
    pub fn new(front: Arc<FrontEnd>, admin: Arc<dyn Admin>, cancel: CancellationToken) -> Self {
        AdminGrpc { front, admin, cancel }
    }

    fn refused(&self, error: &Error) -> Status {
        error_status::status(error, &self.front.table())
    }

    /// Splits a request whose message is small and holds no secret.
    fn split<Q: Debug>(&self, request: Request<Q>) -> (AdminCall, Q) {
        let line = format!("{:?}", request.get_ref());
        self.split_as(request, line)
    }

    fn split_as<Q>(&self, request: Request<Q>, line: String) -> (AdminCall, Q) {
        let (metadata, extensions, message) = request.into_parts();
        let deadline = deadline(&self.front, &extensions);
        (AdminCall { metadata, extensions, deadline, line }, message)
    }

    async fn audit(&self, call: &AdminCall) -> Result<OrderOrigin<'_>, Status> {
        self.audit_as(call, call.category()).await.map(|(origin, _)| origin)
    }

    /// Also returns the caller's user.
    async fn audit_as(
        &self,
        call: &AdminCall,
        category: Category,
    ) -> Result<(OrderOrigin<'_>, Option<Arc<User>>), Status> {
        let check = |rights: &Rights| category.check(rights);
        let audited = call.sender().audit_if(self.admin.auth(), check, call.line.clone()).await;
        audited.map_err(|error| self.refused(&error))
    }

    /// Audits and performs an order. Returns the answer as JSON.
    async fn perform(&self, call: &AdminCall, order: impl Perform) -> Result<String, Status> {
        let category = order.category().unwrap_or_else(|| call.category());
        let (origin, _) = self.audit_as(call, category).await?;
        self.json(perform_listed(order, origin, &*self.admin, call.deadline).await)
    }

    fn json(&self, page: Result<impl Serialize, Error>) -> Result<String, Status> {
        let json = page.and_then(|page| {
            serde_json::to_string(&page)
                .map_err(|error| Reason::Internal { detail: error.to_string() }.into())
        });
        json.map_err(|error| self.refused(&error))
    }

    fn answer<A>(&self, message: A) -> Response<A> {
        let mut response = Response::new(message);
        error_status::put_epoch(response.metadata_mut(), self.front.table().epoch);
        response
    }
}

#[tonic::async_trait]
impl pb::admin_service_server::AdminService for AdminGrpc {
    async fn alarm_list(
        &self,
        _request: Request<pb::AlarmListRequest>,
    ) -> Result<Response<pb::AlarmListResponse>, Status> {
        let alarms = self.front.table().alarms.active().iter().map(alarm).collect();
        let move_stalled = self.admin.status().move_stalled.unwrap_or_default();
        Ok(self.answer(pb::AlarmListResponse { alarms, move_stalled }))
    }

    async fn alarm_ack(
        &self,
        request: Request<pb::AlarmAckRequest>,
    ) -> Result<Response<pb::AlarmAckResponse>, Status> {
        let (call, message) = self.split(request);
        let origin = self.audit(&call).await?;
        let ack = Ack { ids: message.ids, all: message.all };
        let acknowledged = perform_listed(ack, origin, &*self.admin, call.deadline).await;
        let active = acknowledged.map_err(|error| self.refused(&error))?;
        let alarms = active.iter().map(alarm).collect();
        let move_stalled = self.admin.status().move_stalled.unwrap_or_default();
        Ok(self.answer(pb::AlarmAckResponse { alarms, move_stalled }))
    }

    async fn node_change(
        &self,
        request: Request<pb::NodeChangeRequest>,
    ) -> Result<Response<pb::NodeChangeResponse>, Status> {
        let (call, message) = self.split(request);
        let order = node_order(&message).map_err(|error| self.refused(&error))?;
        let json = self.perform(&call, order).await?;
        Ok(self.answer(pb::NodeChangeResponse { json }))
    }

    async fn leader_transfer(
        &self,
        request: Request<pb::LeaderTransferRequest>,
    ) -> Result<Response<pb::LeaderTransferResponse>, Status> {
        let (call, message) = self.split(request);
        let order =
            LeaderOrder { shard: message.shard_id.into(), node: message.node_id, dry_run: false };
        let json = self.perform(&call, order).await?;
        Ok(self.answer(pb::LeaderTransferResponse { json }))
    }

    async fn rebalance(
        &self,
        request: Request<pb::RebalanceRequest>,
    ) -> Result<Response<pb::RebalanceResponse>, Status> {
        let (call, message) = self.split(request);
        let order = RebalanceOrder { dry_run: message.dry_run };
        let json = if order.dry_run {
            // No event: the commands that wait for moves poll with it.
            self.audit(&call).await?;
            self.json(order.perform(&*self.admin, call.deadline).await)?
        } else {
            self.perform(&call, order).await?
        };
        Ok(self.answer(pb::RebalanceResponse { json }))
    }

    async fn replicas_status(
        &self,
        _: Request<pb::ReplicasStatusRequest>,
    ) -> Result<Response<pb::ReplicasStatusResponse>, Status> {
        // The epoch first: it must not be newer than the page.
        let mut answer = self.answer(pb::ReplicasStatusResponse::default());
        answer.get_mut().json = self.json(Ok(ReplicasPage::new(&self.front.table())))?;
        Ok(answer)
    }

    async fn replicas_set(
        &self,
        request: Request<pb::ReplicasSetRequest>,
    ) -> Result<Response<pb::ReplicasSetResponse>, Status> {
        let (call, pb::ReplicasSetRequest { replicas, dry_run, allow_eviction }) =
            self.split(request);
        let order = ReplicasOrder { replicas: replicas.into(), dry_run, allow_eviction };
        let json = self.perform(&call, order).await?;
        Ok(self.answer(pb::ReplicasSetResponse { json }))
    }

    async fn check(
        &self,
        request: Request<pb::CheckRequest>,
    ) -> Result<Response<pb::CheckResponse>, Status> {
        let (call, _) = self.split(request);
        let origin = self.audit(&call).await?;
        let json = self.json(Ok(check_page(&*self.admin, origin).await))?;
        Ok(self.answer(pb::CheckResponse { json }))
    }

    async fn doctor(
        &self,
        request: Request<pb::DoctorRequest>,
    ) -> Result<Response<pb::DoctorResponse>, Status> {
        let (call, _) = self.split(request);
        let origin = self.audit(&call).await?;
        let json = self.json(Ok(doctor_page(&*self.admin, origin).await))?;
        Ok(self.answer(pb::DoctorResponse { json }))
    }

    async fn log_level(
        &self,
        request: Request<pb::LogLevelRequest>,
    ) -> Result<Response<pb::LogLevelResponse>, Status> {
        let (call, pb::LogLevelRequest { level, duration }) = self.split(request);
        let order = LogLevelOrder { level, duration };
        let json = match order.level.is_some() {
            true => self.perform(&call, order).await?,
            false => self.json(log_level_page(order, &*self.admin))?,
        };
        Ok(self.answer(pb::LogLevelResponse { json }))
    }

    async fn upgrade_status(
        &self,
        request: Request<pb::UpgradeStatusRequest>,
    ) -> Result<Response<pb::UpgradeStatusResponse>, Status> {
        let deadline = deadline(&self.front, request.extensions());
        let json = self.json(Ok(upgrade_page(&*self.admin, deadline).await))?;
        Ok(self.answer(pb::UpgradeStatusResponse { json }))
    }

    async fn upgrade_finish(
        &self,
        request: Request<pb::UpgradeFinishRequest>,
    ) -> Result<Response<pb::UpgradeFinishResponse>, Status> {
        let (call, message) = self.split(request);
        let origin = self.audit(&call).await?;
        let keep: Result<_, String> = message.keep.iter().map(|it| it.parse()).collect();
        let order = FinishOrder { keep: keep.map_err(|why| self.refused(&invalid("keep", why)))? };
        let json = self.json(perform_listed(order, origin, &*self.admin, call.deadline).await)?;
        Ok(self.answer(pb::UpgradeFinishResponse { json }))
    }

    async fn eviction_set(
        &self,
        request: Request<pb::EvictionSetRequest>,
    ) -> Result<Response<pb::EvictionSetResponse>, Status> {
        let (mut call, message) = self.split(request);
        let shard_memory = call.metadata.get(SHARD_MEMORY_METADATA);
        let shard_memory =
            shard_memory.map(|text| String::from_utf8_lossy(text.as_bytes()).into_owned());
        call.line.extend(shard_memory.iter().map(|text| format!(", shard_memory: {text:?}")));
        let pb::EvictionSetRequest { policy, entries_max, size, shard_size } = message;
        let order = EvictionOrder { policy, entries_max, size, shard_size, shard_memory };
        let json = self.perform(&call, order).await?;
        Ok(self.answer(pb::EvictionSetResponse { json }))
    }

    async fn hot_keys(
        &self,
        request: Request<pb::HotKeysRequest>,
    ) -> Result<Response<pb::HotKeysResponse>, Status> {
        let (call, _) = self.split(request);
        // Checks the right again: the message may have come much later than the head.
        self.audit(&call).await?;
        let json = self.json(Ok(hot_keys_page(&*self.admin)))?;
        Ok(self.answer(pb::HotKeysResponse { json }))
    }

    async fn hot_key_config_set(
        &self,
        request: Request<pb::HotKeyConfigSetRequest>,
    ) -> Result<Response<pb::HotKeyConfigSetResponse>, Status> {
        let (call, given) = self.split(request);
        let order = HotKeyOrder {
            threshold_requests_per_second: given.threshold_requests_per_second,
            threshold_percent: given.threshold_percent,
            detection_window_seconds: given.detection_window_seconds,
            mitigation_strategy: given.mitigation_strategy,
            limit_requests_per_second: given.limit_requests_per_second,
        };
        let json = self.perform(&call, order).await?;
        Ok(self.answer(pb::HotKeyConfigSetResponse { json }))
    }

    async fn lock_list(
        &self,
        request: Request<pb::LockListRequest>,
    ) -> Result<Response<pb::LockListResponse>, Status> {
        self.list_locks(request).await
    }

    async fn lock_break(
        &self,
        request: Request<pb::LockBreakRequest>,
    ) -> Result<Response<pb::LockBreakResponse>, Status> {
        self.break_lock(request).await
    }

    async fn controller_recover(
        &self,
        request: Request<pb::ControllerRecoverRequest>,
    ) -> Result<Response<pb::ControllerRecoverResponse>, Status> {
        let (call, message) = self.split(request);
        let accept_data_loss = message.accept_data_loss;
        let order = RecoverOrder { gone: message.gone_node_ids, accept_data_loss };
        let json = self.perform(&call, order).await?;
        Ok(self.answer(pb::ControllerRecoverResponse { json }))
    }

    async fn shard_recover(
        &self,
        request: Request<pb::ShardRecoverRequest>,
    ) -> Result<Response<pb::ShardRecoverResponse>, Status> {
        self.recover_shard(request).await
    }

    type ShardRecoverReadStream = BoxStream<'static, Result<pb::SurvivorValue, Status>>;

    async fn shard_recover_read(
        &self,
        request: Request<pb::ShardRecoverReadRequest>,
    ) -> Result<Response<Self::ShardRecoverReadStream>, Status> {
        self.stream_survivor(request).await
    }

    async fn slots_change(
        &self,
        request: Request<pb::SlotsChangeRequest>,
    ) -> Result<Response<pb::SlotsChangeResponse>, Status> {
        use pb::slots_change_request::Change as Wire;
        let (call, message) = self.split(request);
        let none = SlotsOrder { allow_eviction: message.allow_eviction, ..SlotsOrder::default() };
        let order = match message.change {
            None => none,
            Some(Wire::AddShards(add)) => SlotsOrder { add: Some(add.into()), ..none },
            Some(Wire::RemoveShard(shard)) => SlotsOrder { remove: Some(shard.into()), ..none },
            Some(Wire::SplitShard(shard)) => SlotsOrder { split: Some(shard.into()), ..none },
            Some(Wire::Stop(stop)) => SlotsOrder { stop, ..none },
        };
        let change = change_slots(order, &*self.admin, call.deadline);
        let table = match message.change {
            Some(_) => self.audit(&call).await?.begin(order.summary()).end(change.await),
            None => change.await,
        };
        let table = table.map_err(|error| self.refused(&error))?;
        let json = self.json(Ok(SlotsPage::new(&table)))?;
        let planned = table.planned_slots().into_iter();
        let planned_slots = planned.map(|(shard, slots)| (shard.0.into(), slots as u32)).collect();
        Ok(self.answer(pb::SlotsChangeResponse { json, planned_slots }))
    }

    type BackupStream = BoxStream<'static, Result<pb::BackupChunk, Status>>;

    async fn backup(
        &self,
        request: Request<pb::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let (call, message) = self.split(request);
        self.stream_shard(call, message.shard_id.into(), None).await
    }

    async fn backup_begin(
        &self,
        request: Request<pb::BackupBeginRequest>,
    ) -> Result<Response<pb::BackupBeginResponse>, Status> {
        let (call, _) = self.split(request);
        let (origin, _) = self.audit_as(&call, BACKUP).await?;
        let event = origin.begin(OrderSummary::background("begin a backup"));
        let begun = self.admin.begin_backup(call.deadline).await;
        let backup_id = event.end(begun).map_err(|error| self.refused(&error))?;
        Ok(self.answer(pb::BackupBeginResponse { backup_id }))
    }

    type BackupReadStream = Self::BackupStream;

    async fn backup_read(
        &self,
        request: Request<pb::BackupReadRequest>,
    ) -> Result<Response<Self::BackupReadStream>, Status> {
        let (call, message) = self.split(request);
        self.stream_shard(call, message.shard_id.into(), Some(message.backup_id)).await
    }

    async fn backup_cut(
        &self,
        request: Request<pb::BackupCutRequest>,
    ) -> Result<Response<pb::BackupCutResponse>, Status> {
        self.take_cut(request).await
    }

    type BackupLogStream = Self::BackupStream;

    async fn backup_log(
        &self,
        request: Request<pb::BackupLogRequest>,
    ) -> Result<Response<Self::BackupLogStream>, Status> {
        self.stream_log(request).await
    }

    async fn backup_progress(
        &self,
        request: Request<pb::BackupProgressRequest>,
    ) -> Result<Response<pb::BackupProgressResponse>, Status> {
        self.note_progress(request).await
    }

    type ReplicateStream = BoxStream<'static, Result<pb::ReplicateChunk, Status>>;

    async fn replicate(
        &self,
        request: Request<pb::ReplicateRequest>,
    ) -> Result<Response<Self::ReplicateStream>, Status> {
        let (call, message) = self.split_as(request, "Replicate".to_owned());
        let category = Category::Copy(CopyRight::Follow);
        let (origin, _) = self.audit_as(&call, category).await?;
        let event = origin.begin(OrderSummary::background("stream changes to a follower cluster"));
        let chunks = event.end(self.admin.replicate(message.request));
        self.stream_keys(call, category, chunks, |chunk| pb::ReplicateChunk { chunk })
    }

    async fn follow_start(
        &self,
        request: Request<pb::FollowStartRequest>,
    ) -> Result<Response<pb::FollowResponse>, Status> {
        let request = request.map(start_order);
        let line = request.get_ref().audited();
        let (call, order) = self.split_as(request, line);
        let json = self.perform(&call, order).await?;
        Ok(self.answer(pb::FollowResponse { json }))
    }

    async fn follow_status(
        &self,
        request: Request<pb::FollowStatusRequest>,
    ) -> Result<Response<pb::FollowResponse>, Status> {
        let deadline = deadline(&self.front, request.extensions());
        let json = self.json(Ok(follow_page_by(&*self.admin, deadline).await))?;
        Ok(self.answer(pb::FollowResponse { json }))
    }

    async fn follow_stop(
        &self,
        request: Request<pb::FollowStopRequest>,
    ) -> Result<Response<pb::FollowResponse>, Status> {
        let (call, _) = self.split(request);
        let json = self.perform(&call, FollowStopOrder {}).await?;
        Ok(self.answer(pb::FollowResponse { json }))
    }

    async fn follow_promote(
        &self,
        request: Request<pb::FollowPromoteRequest>,
    ) -> Result<Response<pb::FollowResponse>, Status> {
        let (call, _) = self.split(request);
        let json = self.perform(&call, PromoteOrder {}).await?;
        Ok(self.answer(pb::FollowResponse { json }))
    }

    async fn backup_libraries(
        &self,
        request: Request<pb::BackupLibrariesRequest>,
    ) -> Result<Response<pb::BackupLibrariesResponse>, Status> {
        let (call, _) = self.split(request);
        self.audit_as(&call, BACKUP).await?;
        let payload = encode_payload(&self.admin.table().libraries);
        Ok(self.answer(pb::BackupLibrariesResponse { payload }))
    }

    type BackupSettingsStream = BoxStream<'static, Result<pb::BackupSettingsChunk, Status>>;

    async fn backup_settings(
        &self,
        request: Request<pb::BackupSettingsRequest>,
    ) -> Result<Response<Self::BackupSettingsStream>, Status> {
        self.stream_settings(request).await
    }

    async fn backup_complete(
        &self,
        request: Request<pb::BackupCompleteRequest>,
    ) -> Result<Response<pb::BackupCompleteResponse>, Status> {
        self.record_backup(request).await
    }

    async fn restore_settings(
        &self,
        request: Request<pb::RestoreSettingsRequest>,
    ) -> Result<Response<pb::RestoreSettingsResponse>, Status> {
        self.apply_settings(request).await
    }

    async fn restore_reserve(
        &self,
        request: Request<pb::RestoreReserveRequest>,
    ) -> Result<Response<pb::RestoreReserveResponse>, Status> {
        self.reserve_memory(request).await
    }

    async fn restore_library(
        &self,
        request: Request<pb::RestoreLibraryRequest>,
    ) -> Result<Response<pb::RestoreLibraryResponse>, Status> {
        let line = format!("RestoreLibrary of {} bytes", request.get_ref().code.len());
        let (call, message) = self.split_as(request, line);
        let origin = self.audit(&call).await?;
        let event = origin.begin(OrderSummary::batch("restore a function library"));
        let written = restore_absent(&*self.front.service, message.code, call.deadline).await;
        let written = event.end_with(written, call_outcomes::of_library);
        let written = written.map_err(|error| self.refused(&error))?;
        Ok(self.answer(pb::RestoreLibraryResponse { written }))
    }

    async fn versions_raise(
        &self,
        request: Request<pb::VersionsRaiseRequest>,
    ) -> Result<Response<pb::VersionsRaiseResponse>, Status> {
        let (call, message) = self.split(request);
        let origin = self.audit(&call).await?;
        let text = format!("raise the versions of new values above {}", message.above);
        let event = origin.begin(OrderSummary::new(text));
        let raised = self.admin.raise_versions(Version(message.above), call.deadline).await;
        let above = event.end(raised).map_err(|error| self.refused(&error))?.0;
        Ok(self.answer(pb::VersionsRaiseResponse { above }))
    }

    async fn restore_check(
        &self,
        request: Request<pb::RestoreCheckRequest>,
    ) -> Result<Response<pb::RestoreCheckResponse>, Status> {
        self.check_restore(request).await
    }

    async fn restore(
        &self,
        request: Request<pb::RestoreRequest>,
    ) -> Result<Response<pb::RestoreResponse>, Status> {
        let imported = self.restore_batch("Restore", request, import::check).await?;
        Ok(self.answer(import::response(imported)))
    }

    async fn restore_pieces(
        &self,
        request: Request<pb::RestoreRequest>,
    ) -> Result<Response<pb::RestorePiecesResponse>, Status> {
        let imported = self.restore_batch("RestorePieces", request, import::check_pieces).await?;
        Ok(self.answer(import::pieces_response(imported)))
    }

    async fn import_keys(
        &self,
        request: Request<pb::ImportKeysRequest>,
    ) -> Result<Response<pb::ImportKeysResponse>, Status> {
        self.import_batch(request).await
    }

    async fn status(
        &self,
        _request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let page = StatusPage::new(self.admin.status(), &self.front.table());
        Ok(self.answer(pb::StatusResponse { json: self.json(Ok(page))? }))
    }
}
