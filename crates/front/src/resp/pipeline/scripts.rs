//! The scripts of a pipeline, and the commands that manage them.

use std::pin::pin;

use raftcache_core::redis::plan::lowering::{PendingReply, unexpected_reply};
use raftcache_core::redis::plan::{Plan, RenderOne};
use raftcache_core::redis::scripts::ScriptPlan;
use raftcache_core::types::{RespValue, TransactionStep};

use super::Pipeline;
use super::sequence::ItemKind;
use crate::function_commands::allowance;
use crate::resp::pipeline::reply_sink::ReplySink;
use crate::resp::{dispatch, redirect};
use crate::script_commands;

/// The step of a script whose text is known, or else the command's reply.
type ResolvedScript = Result<(TransactionStep, RenderOne), RespValue>;

impl<O: ReplySink> Pipeline<'_, O> {
    /// Adds a script to the batch. A subcommand of `SCRIPT` or `FUNCTION` runs at once, after the earlier commands.
    pub(super) async fn script(&mut self, script: ScriptPlan) -> PendingReply {
        if !matches!(script, ScriptPlan::Eval(_) | ScriptPlan::EvalSha(_) | ScriptPlan::Fcall(_))
            && let Some(refused) = Box::pin(self.wait_for_earlier()).await
        {
            return PendingReply::Ready(refused);
        }
        match self.resolve(script).await {
            Ok((step, render)) => self.add_item([step], ItemKind::Script(render)),
            Err(reply) => PendingReply::Ready(reply),
        }
    }

    async fn resolve(&mut self, mut script: ScriptPlan) -> ResolvedScript {
        if let Some(tracking) = &mut self.session.tracking {
            tracking.on_script(&mut script);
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
        let resp = self.resp;
        let deadline = || resp.store_deadline(deadline);
        let resolve = pin!(script_commands::resolve(service, script, user, &context, deadline));
        match self.sink.write_during(resolve).await {
            Ok(Plan::Step { step, render }) => Ok((step, render)),
            Ok(Plan::Reply(reply)) => Err(reply),
            other => Err(unexpected_reply(other)),
        }
    }
}
