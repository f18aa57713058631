//! The subcommands of `FUNCTION`, for all front ends, and the restore of a backup's libraries.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::auth::User;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::redis::command_table;
use raftcache_core::redis::scripts::functions::{encode_payload, render_list, render_stats};
use raftcache_core::redis::scripts::{FunctionPlan, ScriptPlan};
use raftcache_core::types::libraries::{
    self, AddPolicy, LIBRARIES_BYTES_MAX, Library, LibraryChange,
};
use raftcache_core::types::{Error, RespValue};
use raftcache_script::LuaVm;
use raftcache_service::Execute;

use crate::compiler_thread;
use crate::validate::invalid;

/// How long a library's code may take to register its functions. Each leader runs it again.
const LOAD_TIME_MAX: Duration = Duration::from_secs(1);
/// A busy node compiles this much code in a second.
const CODE_BYTES_PER_SECOND: usize = 256 << 10;

/// The time that a command needs beyond a default deadline, up to `seconds_max`.
pub(crate) fn allowance(plan: &ScriptPlan, seconds_max: u16) -> Duration {
    let ScriptPlan::Function(plan) = plan else { return Duration::ZERO };
    let bytes = match &**plan {
        FunctionPlan::Load { code, .. } => code.len(),
        FunctionPlan::Restore { codes, .. } => codes.iter().map(Bytes::len).sum(),
        _ => 0,
    };
    Duration::from_secs((bytes / CODE_BYTES_PER_SECOND).min(seconds_max.into()) as u64)
}

/// # Errors
/// The cluster is a follower, or the controller or a shard cannot be reached by the deadline.
pub(crate) async fn run(
    service: &dyn Execute,
    plan: FunctionPlan,
    user: Option<&User>,
    deadline: Instant,
) -> Result<RespValue, Error> {
    let (codes, policy, is_load) = match plan {
        FunctionPlan::Load { code, policy } => (vec![code], policy, true),
        FunctionPlan::Restore { codes, policy } => (codes, policy, false),
        FunctionPlan::Delete { name, may_be_absent } => {
            return Ok(
                match service.change_libraries(LibraryChange::Delete(name), deadline).await? {
                    Err(libraries::Error::NotFound) if may_be_absent => RespValue::OK,
                    Ok(()) => RespValue::OK,
                    Err(error) => refusal(&error),
                },
            );
        }
        FunctionPlan::List { pattern, with_code } => {
            return Ok(render_list(&*service.libraries(deadline).await?, &pattern, with_code));
        }
        FunctionPlan::Dump => {
            return Ok(RespValue::Bulk(encode_payload(&*service.libraries(deadline).await?)));
        }
        FunctionPlan::Stats => {
            let (libraries, mut busy) = service.function_stats(deadline).await?;
            let fcall = command_table::find(b"fcall").expect("FCALL has a row");
            if let (Some(busy), Some(user)) = (&mut busy, user)
                && !user.rights().may_observe(fcall, &busy.command)
            {
                // Without its keys and arguments.
                busy.command.truncate(2);
            }
            return Ok(render_stats(&libraries, busy));
        }
    };
    let added = match inspect(service, codes, deadline).await? {
        Ok(added) => added,
        Err(reply) => return Ok(reply),
    };
    let done = if is_load { RespValue::text(&added[0].name) } else { RespValue::OK };
    Ok(match service.change_libraries(LibraryChange::Add(added, policy), deadline).await? {
        Ok(()) => done,
        // Without the quotes that Redis has for a load.
        Err(libraries::Error::LibraryExists(name)) if !is_load => {
            RespValue::error(format!("ERR Library {name} already exists"))
        }
        Err(error) => refusal(&error),
    })
}

/// Loads a library of a backup. Returns false if its name is in use.
///
/// # Errors
/// Fails as `run` does, or with `InvalidArgument` if the cluster refuses this library.
pub(crate) async fn restore_absent(
    service: &dyn Execute,
    code: Bytes,
    deadline: Instant,
) -> Result<bool, Error> {
    let added = inspect(service, vec![code], deadline).await?.map_err(|reply| match reply {
        RespValue::Error(text) => invalid("code", text),
        other => invalid("code", format!("{other:?}")),
    })?;
    let name = added[0].name.clone();
    match service.change_libraries(LibraryChange::Add(added, AddPolicy::Append), deadline).await? {
        Ok(()) => Ok(true),
        Err(libraries::Error::LibraryExists(_)) => Ok(false),
        Err(error) => Err(invalid("library", format!("{name}: {error}"))),
    }
}

fn refusal(error: &libraries::Error) -> RespValue {
    RespValue::error(format!("ERR {error}"))
}

/// The library of each code, or the error reply for the first that has none.
async fn inspect(
    service: &dyn Execute,
    codes: Vec<Bytes>,
    deadline: Instant,
) -> Result<Result<Vec<Library>, RespValue>, Error> {
    let known = Arc::clone(&service.table().libraries);
    // Each worker of an application loads the same code at its start. That needs no compiler.
    if let [code] = &codes[..]
        && let Some(library) = known.iter().find(|library| library.source.text == *code)
    {
        return Ok(Ok(vec![library.clone()]));
    }
    let work = move || {
        let (mut vm, mut bytes) = (LuaVm::new(), 0);
        let library_of = |code: Bytes| {
            // From the first poll on, so that compiling does not count.
            let until = LazyCell::new(|| deadline.min(now() + LOAD_TIME_MAX));
            let library = match known.iter().find(|library| library.source.text == code) {
                Some(library) => library.clone(),
                None => vm.inspect(code, &|| now() >= *until)?,
            };
            bytes += library.bytes();
            if bytes > LIBRARIES_BYTES_MAX {
                Err(refusal(&libraries::Error::Full))
            } else {
                Ok(library)
            }
        };
        codes.into_iter().map(library_of).collect()
    };
    compiler_thread::run(deadline, work).await
}
