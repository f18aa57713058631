//! The script commands that need the store of scripts, for all front ends.

use raftcache_base::auth::User;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::redis::plan::{Context, Plan};
use raftcache_core::redis::scripts::{self, NO_SCRIPT, ScriptPlan};
use raftcache_core::types::script::ScriptSource;
use raftcache_core::types::{Error, RespValue, Script};
use raftcache_service::Execute;

use crate::{compiler_thread, function_commands};

/// Gives the plan that runs a script with its user's rights, or the reply of a `SCRIPT` or `FUNCTION` subcommand.
/// `deadline` is called only if the store is needed.
///
/// # Errors
/// The store cannot be reached by the deadline.
pub async fn resolve(
    service: &dyn Execute,
    plan: ScriptPlan,
    user: Option<&User>,
    context: &Context<'_>,
    deadline: impl Fn() -> Instant,
) -> Result<Plan, Error> {
    let no_script = || RespValue::error(NO_SCRIPT);
    let run = |mut script: Box<Script>| {
        script.user = user.and_then(User::for_scripts);
        scripts::run(script, context).unwrap_or_else(Plan::Reply)
    };
    Ok(Plan::Reply(match plan {
        ScriptPlan::Eval(script) if script.is_command() => return Ok(run(script)),
        ScriptPlan::Eval(script) => {
            service.cache_script(&script.source);
            return Ok(run(script));
        }
        ScriptPlan::EvalSha(mut script) => {
            let found = match service.cached_script(&script.source.sha) {
                Some(source) => Some(source),
                None => Box::pin(service.find_script(script.source.sha, deadline())).await?,
            };
            let Some(source) = found else { return Ok(Plan::Reply(no_script())) };
            script.source = source;
            return Ok(run(script));
        }
        ScriptPlan::Fcall(script) => return Ok(run(script)),
        ScriptPlan::Function(plan) => {
            Box::pin(function_commands::run(service, *plan, user, deadline())).await?
        }
        ScriptPlan::Load(source) => Box::pin(load(service, source, deadline())).await?,
        ScriptPlan::Exists(digests) => {
            let mut replies = Vec::with_capacity(digests.len());
            for sha in digests {
                let exists = match sha {
                    Some(sha) => Box::pin(service.find_script(sha, deadline())).await?.is_some(),
                    None => false,
                };
                replies.push(RespValue::Integer(exists.into()));
            }
            RespValue::Array(replies)
        }
        ScriptPlan::Show(sha) => {
            let found = Box::pin(service.find_script(sha, deadline())).await?;
            found.map_or_else(no_script, |source| RespValue::Bulk(source.text))
        }
        ScriptPlan::Flush => {
            Box::pin(service.flush_scripts(deadline())).await.map(|()| RespValue::OK)?
        }
    }))
}

/// Loads a script if it compiles.
async fn load(
    service: &dyn Execute,
    source: ScriptSource,
    deadline: Instant,
) -> Result<RespValue, Error> {
    let checked = source.clone();
    if !service.has_loaded_script(&source.sha)
        && let Err(error) =
            compiler_thread::run(deadline, move || raftcache_script::check(&checked)).await?
    {
        return Ok(error);
    }
    let name = RespValue::text(source.sha.to_string());
    service.load_script(source, deadline).await.map(|()| name)
}
