//! Runs the scripts of a pipeline.
//!
//! A script runs alone: its limits must not fail other commands, and its retry must not pass them. Over several shards
//! that costs two log rounds each. So consecutive such scripts first try one transaction, and run alone if it is refused.

use std::collections::VecDeque;
use std::pin::pin;

use bytes::Bytes;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::resp::parse::Parsed;
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::lowering::{PendingReply, unexpected_reply};
use raftcache_core::redis::plan::{Plan, RenderOne};
use raftcache_core::redis::scripts::{ScriptPlan, runs_script};
use raftcache_core::types::commands::StopCause;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Error, Outcome, Reason, RespValue, ShardAnswer, TransactionStep};
use raftcache_service::{Multi, Operation, Response};

use super::{Pipeline, QueuedReply};
use crate::function_commands::allowance;
use crate::resp::action::Action;
use crate::resp::pipeline::reply_sink::ReplySink;
use crate::resp::{dispatch, redirect};
use crate::{publishing, script_commands};

/// Most scripts in one transaction. Other cross-shard requests wait for it.
const JOINED_SCRIPTS_MAX: usize = 64;

/// The step of a script whose text is known, or else the command's reply.
type ResolvedScript = Result<(TransactionStep, RenderOne), RespValue>;

impl<O: ReplySink> Pipeline<'_, O> {
    pub(super) async fn script(&mut self, script: ScriptPlan) -> RespValue {
        if let Some(refused) = self.wait_for_earlier().await {
            return refused;
        }
        match self.resolve(script).await {
            Ok((step, render)) => {
                let result = self.run_script(step).await;
                self.finish_script(render(result)).await
            }
            Err(reply) => reply,
        }
    }

    /// Whether the next command may share a transaction with this script.
    pub(super) fn joins_next(&self, plan: &ScriptPlan, requests: &VecDeque<Parsed>) -> bool {
        let (ScriptPlan::Eval(script) | ScriptPlan::EvalSha(script) | ScriptPlan::Fcall(script)) =
            plan
        else {
            return false;
        };
        script.keys.len() > 1
            && self.session.tracking.is_none()
            && requests.front().is_some_and(|next| self.is_cross_shard_script(next))
            && spans_shards(&self.resp.front.table(), script.keys.iter())
            && redirect::may_span_shards(self.resp, self.session)
    }

    fn is_cross_shard_script(&self, request: &Parsed) -> bool {
        let Parsed::Arguments(args) = request else { return false };
        let Some(Ok(row)) = command_table::resolve(args) else { return false };
        runs_script(row.name) && spans_shards(&self.resp.front.table(), row.keys_of(args))
    }

    /// Runs and answers a script, and the cross-shard scripts that directly follow it in `requests`.
    pub(super) async fn joined_scripts(
        &mut self,
        first: ScriptPlan,
        requests: &mut VecDeque<Parsed>,
    ) {
        if let Some(refused) = self.wait_for_earlier().await {
            return self.enqueue(PendingReply::Ready(refused));
        }
        let mut scripts = vec![self.resolve(first).await];
        // The replies are filled in below.
        self.enqueue(PendingReply::Ready(RespValue::Null));
        while let Some(request) = requests.front()
            && scripts.len() < JOINED_SCRIPTS_MAX
            && self.is_cross_shard_script(request)
            && self.session.login.is_current(self.resp.front.service.auth())
        {
            self.session.end();
            self.session.begin();
            let action = dispatch::dispatch(self.resp, self.session, request);
            self.session.end_burst();
            scripts.push(match action {
                Action::Plan(Plan::Script(script), _) => self.resolve(script).await,
                Action::Reply(refusal) => Err(refusal),
                _ => unreachable!("a script is planned or refused"),
            });
            self.enqueue(PendingReply::Ready(RespValue::Null));
            requests.pop_front();
        }
        let steps = Vec::from_iter(scripts.iter().flatten().map(|(step, _)| step.clone()));
        let mut results = self.try_transaction(steps).await.into_iter();
        for (script, queued) in scripts.into_iter().zip(std::mem::take(&mut self.queue)) {
            let reply = match script {
                Ok((step, render)) => {
                    let result = match results.next() {
                        Some(result) => result,
                        None => self.run_script(step).await,
                    };
                    self.finish_script(render(result)).await
                }
                Err(reply) => reply,
            };
            self.queue.push_back(QueuedReply { reply: PendingReply::Ready(reply), ..queued });
            self.flush().await;
        }
    }

    /// One result for each script; none if they had no effect and must run alone.
    async fn try_transaction(
        &mut self,
        steps: Vec<TransactionStep>,
    ) -> Vec<Result<ShardAnswer, Error>> {
        let count = steps.len();
        if count < 2 {
            return Vec::new();
        }
        let multi = Multi { steps, atomic: true, ..Multi::default() };
        match self.execute(Operation::Multi(multi)).await {
            Ok(Response::Multi(results)) if results.len() == count => results,
            Ok(_) => vec![Err(ShardAnswer::mismatch()); count],
            Err(error) if error.outcome() == Outcome::Rejected && !is_killed(&error) => Vec::new(),
            Err(error) => vec![Err(error); count],
        }
    }

    async fn resolve(&mut self, mut script: ScriptPlan) -> ResolvedScript {
        if let Some(tracking) = &mut self.session.tracking {
            tracking.on_script(&mut script, self.resp.front.service.level());
        }
        if let ScriptPlan::Function(plan) = &mut script
            && redirect::is_cluster_client(self.resp, self.session)
        {
            plan.allow_repeats();
        }
        let limits = self.session.limits;
        let (context, deadline) =
            (dispatch::context_under(&limits, self.resp, self.session, true), self.call().deadline);
        let deadline = deadline + allowance(&script, self.resp.front.limits.extension_s());
        let (service, user) = (&*self.resp.front.service, self.session.login.user());
        let resolve = pin!(script_commands::resolve(service, script, user, &context, deadline));
        match self.sink.write_during(resolve).await {
            Ok(Plan::Step { step, render }) => Ok((step, render)),
            Ok(Plan::Reply(reply)) => Err(reply),
            other => Err(unexpected_reply(other)),
        }
    }

    async fn run_script(&mut self, step: TransactionStep) -> Result<ShardAnswer, Error> {
        let operation = self.join_steps(vec![step]);
        self.execute(operation).await.and_then(Response::into_shard)
    }

    /// Tracks the script's reads, and publishes its messages.
    async fn finish_script(&mut self, reply: RespValue) -> RespValue {
        let service = &*self.resp.front.service;
        if let Some(tracking) = &self.session.tracking {
            tracking.on_script_reply(&reply, service.auth());
        }
        self.sink.write_during(publishing::finish_script(service.broker(), reply)).await
    }
}

/// An empty key is a placeholder.
fn spans_shards<'a>(table: &RoutingTable, keys: impl Iterator<Item = &'a Bytes>) -> bool {
    let mut owners = keys.filter(|key| !key.is_empty()).map(|key| table.owner(slot_of(key)));
    owners.next().is_some_and(|first| owners.any(|owner| owner != first))
}

/// A killed script must not run again.
fn is_killed(error: &Error) -> bool {
    matches!(&error.reason, Reason::ScriptStopped { cause: StopCause::Killed, .. })
}
