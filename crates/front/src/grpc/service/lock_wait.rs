//! A `Lock` call with a `wait`. Only its attempts count as requests, so a waiter takes no capacity from renewals.

use bytes::Bytes;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_core::acl::Rights;
use raftcache_core::redis::blocking_command::BlockingCommand;
use raftcache_core::types::{Command, Error, OperationKind, ShardAnswer};
use raftcache_service::blocking::{WaitOptions, WaitStep};
use raftcache_service::{Operation, admit_waiter};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::{CacheGrpc, CallInfo, call_info};
use crate::front_end::{Checked, RequestContext};
use crate::generic_call::deliver;
use crate::grpc::commands::KeyRequest as _;
use crate::grpc::commands::locks::check_lock;
use crate::grpc::library_retries::CallAttempt;
use crate::overload_wait::WaitRule;

impl CacheGrpc {
    /// A caller that leaves drops this future, and with it the wait. A revocable lock that it is just taking is released.
    pub(super) async fn lock_waiting(
        &self,
        request: Request<pb::LockRequest>,
    ) -> Result<Response<pb::LockResponse>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        let (info, mut attempt) = (call_info(&extensions), CallAttempt::new(&metadata));
        let answer = self.wait_for_lock(message, &info, &metadata, &mut attempt).await;
        let response = answer.and_then(pb::LockRequest::response);
        Ok(self.answer(response.map_err(|error| attempt.status(&error, &self.front.table()))?))
    }

    async fn wait_for_lock(
        &self,
        message: pb::LockRequest,
        info: &CallInfo,
        metadata: &MetadataMap,
        attempt: &mut CallAttempt<'_>,
    ) -> Result<ShardAnswer, Error> {
        let checked = check_lock(message, &self.front.limits).and_then(|(lock, wait_ms, id)| {
            let (_, id) = attempt.admit((Command::Lock(lock.clone()).into(), id))?;
            Ok((lock, wait_ms, id))
        });
        let (mut lock, wait_ms, request_id) = match checked {
            Ok(checked) => checked,
            // It is counted as a request.
            Err(error) => return self.attempt_lock(Err(error), info, metadata).await?.into_shard(),
        };
        // A wait must not hold on to a read buffer.
        lock.key = Bytes::copy_from_slice(&lock.key);
        lock.owner = Bytes::copy_from_slice(&lock.owner);
        let operation = Operation::from(Command::Lock(lock.clone()));
        // `clients.deadline_max` bounds each attempt, and not the wait.
        let deadline = info.timeout.map(|timeout| info.arrived + timeout);
        let (command, service) = (BlockingCommand::of_lock(lock, wait_ms), &*self.front.service);
        let sender = self.context(info, metadata).unchecked_sender().unwrap_or_default();
        let check = |rights: &Rights| rights.check_operation(&operation);
        sender.authorize(service.auth(), check).await?;
        let mut waiter = admit_waiter(service, command, WaitOptions { deadline, request_id })?;
        loop {
            let WaitStep::Run(attempt, request_id) = waiter.next().await? else {
                // The users may have changed.
                sender.authorize(service.auth(), check).await?;
                continue;
            };
            let result = self.attempt_lock(Ok((*attempt, request_id)), info, metadata).await;
            if let Some(answer) = waiter.finish_lock(result)? {
                return Ok(answer);
            }
        }
    }

    /// Runs one attempt, as a request that arrives now with the rest of the call's time.
    async fn attempt_lock(
        &self,
        checked: Result<Checked, Error>,
        info: &CallInfo,
        metadata: &MetadataMap,
    ) -> Result<raftcache_service::Response, Error> {
        let arrived = now();
        let timeout = info.timeout.map(|timeout| timeout.saturating_sub(arrived - info.arrived));
        let info = CallInfo { arrived, timeout, ..info.clone() };
        // A refusal by a full queue would cost the waiter its place.
        let call =
            RequestContext { wait_rule: WaitRule::AmongMany, ..self.context(&info, metadata) };
        let budget = ReplyBudget::default();
        match checked {
            // No lock waits for its reply to be written.
            Ok(checked) => Box::pin(deliver(&self.front, checked, call, &budget, &mut None)).await,
            refused => Box::pin(self.front.run(OperationKind::Lock, refused, call, &budget)).await,
        }
    }
}
