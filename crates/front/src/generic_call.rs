//! The generic `Call` of gRPC and HTTP: runs one Redis data command, `PUBLISH` or `ACL`.
//! See docs/reference/http.md#run-redis-commands-over-http-and-grpc.
//!
//! The Redis protocol has one kind of error, and `Call` has two. The command's own error, such as a wrong type, is a
//! reply. A failure of the service is an [`Error`] with its outcome, so that the caller's retry rules apply (INV-5).

use bytes::Bytes;
use raftcache_base::auth::User;
use raftcache_base::caller::delivery::Delivery;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::{Clock as _, SystemClock, now};
use raftcache_core::acl::{Denial, Rights};
use raftcache_core::redis::blocking_command::BlockingCommand;
use raftcache_core::redis::command_table;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::plan::lowering::{Lowered, PendingReply};
use raftcache_core::redis::plan::{Context, Plan, RenderOperation};
use raftcache_core::redis::pops::{delivers_elements, is_pop};
use raftcache_core::redis::pubsub::ChannelMessage;
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::redis::server::ServerCommand;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::{
    CallerRequestId, Consistency, Database, Error, ErrorKind, OperationKind, Outcome, Reason,
    Reply, RespValue, ShardAnswer, ShardOp, TransactionStep,
};
use raftcache_service::blocking::{WaitOptions, WaitStep};
use raftcache_service::{Multi, MultiKind, Operation, Response, admit_waiter};

use crate::access::Authorization;
use crate::cross_shard::has_several_slots;
use crate::front_end::{Checked, FrontEnd, RequestContext};
use crate::safeguards::FrontSafeguards as _;
use crate::validate::{invalid, over_limit};
use crate::{acl_commands, publishing, script_commands};

/// Deepest nesting of a reply. A map takes three levels of protobuf or JSON. Protobuf decoders stop at 100 levels, and
/// `serde_json` at 128.
pub const NESTING_MAX: usize = 32;

/// A Redis command, and how to run it.
#[derive(Clone, Debug)]
pub struct GenericCall {
    /// The command's name, then its arguments.
    pub args: Vec<Bytes>,
    pub request_id: Option<CallerRequestId>,
    /// Ignored by a command that writes, and by a script.
    pub consistency: Consistency,
    pub database: Database,
}

impl GenericCall {
    fn check_rights(&self, row: &'static Row, rights: &Rights) -> Result<(), Denial> {
        if self.database != Database::ZERO {
            rights.check_as("select", None)?;
        }
        rights.check(row, &self.args)
    }
}

/// A command that was resolved and planned.
struct Planned<'a> {
    plan: Plan,
    context: Context<'a>,
    request_id: Option<CallerRequestId>,
    /// The command has the flag `write`.
    writes: bool,
}

/// Whether the command surely changes no value, so that its reply may be refused after it ran.
pub fn only_reads(args: &[Bytes]) -> bool {
    matches!(command_table::resolve(args), Some(Ok(row)) if row.has_flag("readonly"))
}

/// Runs a command, and charges its reply to `budget`. A `request` that is an error is counted and returned. Leaves in
/// `unsent` the pops that must be confirmed once the reply is written.
///
/// # Errors
/// `InvalidArgument` for a command that `Call` does not serve; otherwise a failure of the service, as for
/// [`FrontEnd::run`]. The outcome is `Unknown` if only some of the command's keys were changed.
pub async fn run(
    front: &FrontEnd,
    request: Result<GenericCall, Error>,
    call: RequestContext<'_>,
    budget: &ReplyBudget,
    unsent: &mut Option<Delivery>,
) -> Result<RespValue, Error> {
    let refuse = async |error| {
        let counted = Box::pin(front.run(OperationKind::Call, Err(error), call, budget)).await;
        Err(counted.err().unwrap_or_else(ShardAnswer::mismatch))
    };
    let request = match request {
        Ok(request) => request,
        Err(error) => return refuse(error).await,
    };
    let (args, sender) = (&request.args, call.unchecked_sender().unwrap_or_default());
    let row = command_table::resolve(args).unwrap_or_else(|| Err(command_table::unknown(args)));
    let check =
        |rights: &Rights| row.as_ref().map_or(Ok(()), |row| request.check_rights(row, rights));
    let user = match sender.authorize(front.service.auth(), check).await {
        Ok(user) => user,
        Err(error) => return refuse(error).await,
    };
    if let Ok(row @ Row { run: Run::Server(ServerCommand::Acl), .. }) = row {
        let caller = (user.as_deref(), sender.requester());
        return Box::pin(acl_commands::run(&*front.service, row, args, caller, call.deadline))
            .await;
    }
    let (limits, name) = (front.limits_in_force(), row.as_ref().map_or("", |row| row.name));
    let counted = |reply: RespValue| {
        if let RespValue::Error(text) = &reply {
            front.oversized.on_error_reply(name, text);
        }
        reply
    };
    if let Ok(Row { run: Run::Server(ServerCommand::Publish(kind)), .. }) = row {
        let message = match ChannelMessage::parse(*kind, args, &limits) {
            Ok(message) => message,
            Err(reply) => return Ok(counted(reply)),
        };
        let id = request.request_id.map(|caller| caller.id);
        let publish = publishing::publish_once(&*front.service, message, id, user.as_deref(), call);
        let mut result = Box::pin(publish).await;
        front.retry_hint.on_end(result.as_mut().err(), now(), call.deadline);
        return result;
    }
    let call = RequestContext { command: row.as_ref().ok().map(|row| row.name), ..call };
    let planned = match planned(&limits, row.clone(), &request) {
        Ok(planned) => planned,
        Err(error) => return refuse(error).await,
    };
    if let Ok(row) = row
        && let Some(command) = BlockingCommand::parse(row, args, &planned.context)
    {
        return Box::pin(block(front, (command, row), &request, call, budget, unsent)).await;
    }
    execute(front, planned, user.as_deref(), call, budget, unsent).await.map(counted)
}

/// Runs a blocking command within the call's deadline. Only its pops count as requests. A caller that leaves drops this
/// future, and with it the wait.
async fn block(
    front: &FrontEnd,
    (command, row): (BlockingCommand, &'static Row),
    request: &GenericCall,
    call: RequestContext<'_>,
    budget: &ReplyBudget,
    unsent: &mut Option<Delivery>,
) -> Result<RespValue, Error> {
    let _long_call = front.admit_long_call(call.activity)?;
    let options = WaitOptions { deadline: Some(call.deadline), request_id: request.request_id };
    let mut waiter = admit_waiter(&*front.service, command, options)?;
    let sender = call.unchecked_sender().unwrap_or_default();
    loop {
        let step = waiter.next().await?;
        // Taken before the check of rights: a starting node refuses a request that is older than its users.
        let arrived = now();
        let check = |rights: &Rights| request.check_rights(row, rights);
        let user = sender.authorize(front.service.auth(), check).await?;
        let checked = match step {
            WaitStep::Blocked => continue,
            WaitStep::TimedOut => return Ok(RespValue::NullArray),
            WaitStep::Run(operation, request_id) => (*operation, request_id),
        };
        let authorization = Authorization::Checked(user.as_deref());
        let call = RequestContext { arrived, authorization, ..call };
        let result = deliver(front, checked, call, budget, unsent).await;
        if let Some(reply) = waiter.finish(result)? {
            return Ok(reply);
        }
    }
}

/// Runs an operation. A caller that leaves drops this future, which takes its pop back.
pub(crate) async fn deliver(
    front: &FrontEnd,
    checked: Checked,
    call: RequestContext<'_>,
    budget: &ReplyBudget,
    unsent: &mut Option<Delivery>,
) -> Result<Response, Error> {
    let is_pinned = matches!(&checked, (Operation::Shard(ShardOp::Write(write)), Some(_)) if is_pop(&write.command));
    let (delivery, recipient) =
        (is_pinned || delivers_elements(&checked.0)).then(Delivery::new).unzip();
    let call = RequestContext { recipient: recipient.as_ref(), ..call };
    let result = Box::pin(front.run(checked.0.kind(), Ok(checked), call, budget)).await;
    let Some(delivery) = delivery else { return result };
    delivery.begin_leases().await;
    if delivery.has_lapsed() {
        return Err(Reason::Lost { detail: "the lease of the pop has lapsed".to_owned() }.into());
    }
    if delivery.awaits_write() && !is_disabled(Safeguard::ConfirmAfterWrite) {
        *unsent = Some(delivery);
    } else {
        delivery.confirm();
    }
    result
}

/// Runs a command that `user` may run.
async fn execute(
    front: &FrontEnd,
    Planned { plan, context, request_id, writes }: Planned<'_>,
    user: Option<&User>,
    call: RequestContext<'_>,
    budget: &ReplyBudget,
    unsent: &mut Option<Delivery>,
) -> Result<RespValue, Error> {
    let mut call = RequestContext { authorization: Authorization::Checked(user), ..call };
    let plan = match plan {
        Plan::Script(script) => {
            let started = now();
            let resolve =
                script_commands::resolve(&*front.service, script, user, &context, || call.deadline);
            let resolved = Box::pin(resolve).await?;
            // Time spent on the store of scripts is no queueing delay.
            call.arrived += now() - started;
            resolved
        }
        plan => plan,
    };
    if has_several_slots(plan.steps()) {
        call.span = front.command_span();
    }
    let mut steps = Vec::new();
    let (operation, render) = match plan.lower(&mut steps) {
        Lowered::Joined(PendingReply::Ready(reply)) => return Ok(reply),
        Lowered::Joined(reply) => operation_of(steps, reply, context.consistency),
        Lowered::Operation(operation, render) => (operation, render),
        Lowered::Procedure(_) | Lowered::Script(_) => {
            return Err(Reason::Internal { detail: "the plan is no operation".to_owned() }.into());
        }
    };
    let has_id = matches!(
        operation,
        Operation::Shard(ShardOp::Write(_)) | Operation::Multi(_) | Operation::Flush { .. }
    );
    let result =
        deliver(front, (operation, request_id.filter(|_| has_id)), call, budget, unsent).await;
    if let Some(error) = service_failure(&result, writes) {
        return Err(error);
    }
    let mut reply = publishing::finish_script(front.service.broker(), render(result)).await;
    // The answer of another operation: for example, the caller has used its request id twice.
    if matches!(&reply, RespValue::Error(text) if text.kind() == ErrorKind::Internal)
        && reply == error_reply(&ShardAnswer::mismatch())
    {
        return Err(ShardAnswer::mismatch());
    }
    limit_nesting(&mut reply, NESTING_MAX);
    Ok(reply)
}

/// Plans a command. Redis's error for a malformed one is a plan too.
fn planned<'a>(
    limits: &'a Limits,
    row: Result<&'static Row, RespValue>,
    request: &GenericCall,
) -> Result<Planned<'a>, Error> {
    let (args, count) = (&request.args, request.args.len());
    let count_max = limits.arguments_max();
    if !(1..=count_max).contains(&count) {
        let problem = format!("has {count} elements; 1 to {count_max} are allowed");
        return Err(match count {
            0 => invalid("args", problem),
            _ => over_limit("args", &problem, limits.request_setting()),
        });
    }
    let writes = row.as_ref().is_ok_and(|row| row.writes);
    let context = Context {
        limits,
        now_ms: SystemClock.wall_ms(),
        // As over the Redis protocol, a `GETEX` that only reads is never stale.
        consistency: if writes { Consistency::Linearizable } else { request.consistency },
        database: request.database,
    };
    let plan = match row {
        Ok(row) if matches!(row.run, Run::Server(_)) => {
            let problem = format!("'{}' is no data command; use the Redis protocol", row.name);
            return Err(invalid("args", problem));
        }
        Ok(row) => match row.plan(args, &context) {
            Ok(Plan::Procedure(_)) => {
                let problem = format!("'{}' is not served by Call; use SCAN", row.name);
                return Err(invalid("args", problem));
            }
            plan => plan.unwrap_or_else(Plan::Reply),
        },
        Err(reply) => Plan::Reply(reply),
    };
    Ok(Planned { plan, context, request_id: request.request_id, writes })
}

/// A command's steps as one operation. They are not split into several, because a request id covers only one.
fn operation_of(
    mut steps: Vec<TransactionStep>,
    reply: PendingReply,
    consistency: Consistency,
) -> (Operation, RenderOperation) {
    if let PendingReply::One(render) = reply {
        let operation = match steps.remove(0) {
            TransactionStep::Write(command) => command.into(),
            TransactionStep::Read(query) => Operation::read(query, consistency),
        };
        let render =
            move |result: Result<Response, Error>| render(result.and_then(Response::into_shard));
        return (operation, Box::new(render));
    }
    let render = move |result: Result<Response, Error>| match result {
        Ok(Response::Multi(all)) if all.len() == reply.steps() => {
            reply.render(&mut all.into_iter())
        }
        Ok(_) => error_reply(&ShardAnswer::mismatch()),
        Err(error) => error_reply(&error),
    };
    let command_ranges = Vec::from_iter(Some(0..steps.len()));
    let multi = Multi { steps, kind: MultiKind::Pipeline { command_ranges }, consistency };
    (Operation::Multi(multi), Box::new(render))
}

/// Whether Redis refuses the command in the same way, because of the stored value.
fn is_command_error(error: &Error) -> bool {
    use Reason::{NotFinite, NotFloat, NotInteger, Overflow, WrongKind};
    matches!(error.reason, WrongKind | NotInteger | Overflow | NotFloat | NotFinite)
}

/// The error that the caller gets instead of a reply, if any.
fn service_failure(result: &Result<Response, Error>, writes: bool) -> Option<Error> {
    let results = match result {
        Ok(Response::Multi(results)) => results,
        Ok(_) => return None,
        Err(error) => return (!is_command_error(error)).then(|| error.clone()),
    };
    let errors = results.iter().filter_map(|result| result.as_ref().err());
    let worst = errors
        .min_by_key(|error| (error.outcome() == Outcome::Rejected, is_command_error(error)))?;
    let changed = results.iter().filter(|result| writes && has_changed(result)).count();
    if changed > 0 && worst.outcome() == Outcome::Rejected {
        // INV-5: a part of the command has taken effect, so it is not rejected.
        let detail = format!("{changed} of {} keys were changed; {worst}", results.len());
        return Some(Error {
            reason: Reason::Lost { detail },
            retry_after: worst.retry_after,
            exceeded: None,
        });
    }
    (!is_command_error(worst)).then(|| worst.clone())
}

fn has_changed(result: &Result<ShardAnswer, Error>) -> bool {
    let Ok(ShardAnswer::Written(reply)) = result else { return false };
    !matches!(reply, Reply::NotFound | Reply::ConditionFailed { .. })
}

/// Replaces aggregates below `levels` others by an error. The script has taken effect, so the call must not fail.
fn limit_nesting(reply: &mut RespValue, levels: usize) {
    match reply {
        RespValue::Array(_) | RespValue::Set(_) | RespValue::Push(_) | RespValue::Map(_)
            if levels == 0 =>
        {
            *reply = RespValue::error(format!("ERR reply is nested deeper than {NESTING_MAX}"));
        }
        RespValue::Array(items) | RespValue::Set(items) | RespValue::Push(items) => {
            items.iter_mut().for_each(|item| limit_nesting(item, levels - 1));
        }
        RespValue::ByProtocol(forms) => limit_nesting(&mut forms.resp3, levels),
        RespValue::Map(pairs) => {
            for (key, value) in pairs {
                limit_nesting(key, levels - 1);
                limit_nesting(value, levels - 1);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(writes: bool, results: &[Result<Reply, Reason>]) -> Option<&'static str> {
        let results = results.iter().cloned();
        let results = results.map(|result| result.map(ShardAnswer::Written).map_err(Error::from));
        let response = Ok(Response::Multi(results.collect()));
        service_failure(&response, writes).map(|error| error.reason.name())
    }

    #[test]
    fn only_errors_of_the_stored_value_are_replies() {
        let is_reply =
            |reason: &Reason| service_failure(&Err(reason.clone().into()), true).is_none();
        let replies: Vec<&str> =
            Reason::examples().iter().filter(|reason| is_reply(reason)).map(Reason::name).collect();
        assert_eq!(replies, ["not_integer", "overflow", "not_float", "not_finite", "wrong_kind"]);
    }

    /// INV-5.
    #[test]
    fn a_command_is_rejected_only_if_no_key_was_changed() {
        let (done, absent) = (|| Ok(Reply::Done), || Ok(Reply::NotFound));
        let (rejected, wrong) = (|| Err(Reason::Stopping), || Err(Reason::WrongKind));
        let unknown = || Err(Reason::DeadlineAfterPropose);
        assert_eq!(failure(true, &[done(), absent()]), None);
        assert_eq!(failure(true, &[absent(), wrong()]), None);
        assert_eq!(failure(true, &[absent(), wrong(), rejected()]), Some("stopping"));
        assert_eq!(failure(true, &[rejected(), unknown()]), Some("deadline_after_propose"));
        assert_eq!(failure(true, &[rejected(), done()]), Some("lost"));
        assert_eq!(failure(true, &[done(), wrong()]), Some("lost"));
        assert_eq!(failure(false, &[done(), rejected()]), Some("stopping"), "TOUCH");
    }
}
