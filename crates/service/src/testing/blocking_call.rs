//! Drives a blocking command as a front end does.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::redis::blocking_command::BlockingCommand;
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::Context;
use raftcache_core::types::limits::DEADLINE_MS_MAX;
use raftcache_core::types::{Consistency, Database, Error, RespValue};

use crate::blocking::{WaitOptions, WaitStep};
use crate::{Execute, Request, admit_waiter};

/// Runs a blocking command in database 0, without a front end.
///
/// # Panics
/// If `args` is no well-formed blocking command.
pub async fn run_blocking(
    service: &dyn Execute,
    args: &[bytes::Bytes],
    options: WaitOptions,
) -> Result<RespValue, Error> {
    let (limits, consistency) = (&Default::default(), Consistency::Linearizable);
    let context = Context { limits, now_ms: 0, consistency, database: Database::ZERO };
    let command =
        command_table::find(&args[0]).and_then(|row| BlockingCommand::parse(row, args, &context));
    let mut waiter = admit_waiter(service, command.expect("a blocking command"), options)?;
    loop {
        let (operation, request_id) = match waiter.next().await? {
            WaitStep::Blocked => continue,
            WaitStep::TimedOut => return Ok(RespValue::NullArray),
            WaitStep::Run(operation, request_id) => (*operation, request_id),
        };
        let (arrived, budget) = (now(), Default::default());
        let deadline = options.deadline.unwrap_or(arrived + Duration::from_millis(DEADLINE_MS_MAX));
        let request = Request {
            operation,
            request_id,
            arrived,
            deadline,
            extension_s: 0,
            span: Default::default(),
            trace: 0,
            is_redis: false,
            recipient: None,
            budget,
        };
        if let Some(reply) = waiter.finish(Box::pin(service.execute(request)).await)? {
            return Ok(reply);
        }
    }
}
