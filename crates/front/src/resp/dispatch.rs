//! Dispatches one command: replies at once, plans it, queues it after `MULTI`, or refuses it.

use bytes::Bytes;
use raftcache_core::codec::resp::parse::{OverLimit, Parsed, ParserLimits};
use raftcache_core::redis::blocking_command::BlockingCommand;
use raftcache_core::redis::command_table;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::is_too_long_for_redis;
use raftcache_core::redis::plan::{Context, Plan};
use raftcache_core::redis::row::{KeyPositions, Row, Run};
use raftcache_core::redis::server::ServerCommand;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::Level;
use raftcache_core::types::LimitSetting;
use raftcache_core::types::RespValue;
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::{Consistency, Error, NamedLimit, TransactionStep};
use raftcache_service::Response;

use super::action::Action;
use super::session::{Session, detach_all};
use super::shared::{Resp, RespPortKind};
use super::transaction::phases::{ExecPhase, QueueOrder};
use super::{master_scan, monitors, redirect, server};

/// The reply to a large command or transaction that has waited for memory in vain.
pub(super) const NO_SPARE_MEMORY: &str =
    "OOM other large requests hold the node's spare memory (memory.process_max)";

/// Looks up and checks one command, and returns the action that it needs. Call `Session::end_burst` before the next
/// wait.
pub(super) fn dispatch(resp: &Resp, session: &mut Session, request: &Parsed) -> Action {
    session.burst.commands += 1;
    session.command = "";
    let args = match request {
        Parsed::Arguments(args) => &args[..],
        Parsed::Refused(refusal) => {
            resp.metrics.refused.with_label_values(&["resp_command"]).inc();
            let error = over_limit(resp.front.limits.resp.command, &session.limits, refusal);
            return refuse(session, error);
        }
    };
    let command = match command_table::resolve(args) {
        Some(Ok(command)) => command,
        Some(Err(error)) => return refuse_malformed(session, args, error),
        None => {
            // A cross-protocol request from a web page: close the connection, as Redis does.
            let http = |name: &Bytes| {
                name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:")
            };
            session.close_after_reply |= args.first().is_some_and(http);
            session.last_command = "";
            return refuse(session, command_table::unknown(args));
        }
    };
    session.last_command = command.name;
    let denied =
        session.login.check(resp.front.service.auth(), command, args, session.queue.is_some());
    let denied = denied.or_else(|| session.check_subscribed_mode(command));
    if let Some(error) = denied.or_else(|| redirect::check(resp, session, command, args)) {
        if session.login.is_revoked() {
            session.drop_client();
        }
        session.usage.of(command.name).rejected += 1;
        if redirect::is_exec(command) {
            session.discard();
        }
        return refuse(session, error);
    }
    session.command = command.name;
    session.in_sequence = command.in_sequence;
    if session.queue.is_some() && !is_immediate(command) {
        return queue(resp, session, command, args);
    }
    if command.blocks
        && let Some(blocking) = BlockingCommand::parse(command, args, &context(resp, session, true))
    {
        record_call(resp, session, command, args);
        return Action::Block(blocking, command, args.to_vec());
    }
    match command.name {
        "lock.release" => session.burst.has_release = true,
        "lock.acquire" if session.burst.has_release => {
            return run_alone(call(resp, session, command, args));
        }
        _ => {}
    }
    call(resp, session, command, args)
}

/// Keeps a write out of its pipeline's request. Over shards that would run at the coordinator, which sees no waiters, so the
/// holder of a lock could take it again before them.
#[cold]
fn run_alone(action: Action) -> Action {
    match action {
        Action::Plan(Plan::Step { step: TransactionStep::Write(write), render }, consistency) => {
            let render = move |result: Result<Response, Error>| {
                render(result.and_then(Response::into_shard))
            };
            Action::Plan(Plan::operation(write.into(), render), consistency)
        }
        other => other,
    }
}

#[inline]
pub(super) fn record_call(resp: &Resp, session: &mut Session, command: &Row, args: &[Bytes]) {
    session.usage.of(command.name).calls += 1;
    // `EXEC` is shown after its commands, so it waits unless it has none to run.
    if resp.clients.monitors.has_any()
        && !(redirect::is_exec(command) && session.queue.as_ref().is_some_and(|queue| !queue.dirty))
    {
        monitors::show(resp, session, command, args);
    }
}

/// Calls a checked command, outside `MULTI` or from `EXEC`.
pub(super) fn call(
    resp: &Resp,
    session: &mut Session,
    command: &'static Row,
    args: &[Bytes],
) -> Action {
    record_call(resp, session, command, args);
    if let Run::Server(server_command) = command.run {
        // The command may show the counts.
        session.end_burst();
        return server::run(resp, session, (command, server_command), args.to_vec());
    }
    if let Some(tracking) = &mut session.tracking {
        tracking.on_command(command, args, resp.front.limits.commands.key_max);
    }
    let context = context(resp, session, command.writes);
    // A plan is large, so it is checked where it lies.
    let mut planned = command.plan(args, &context);
    let consistency = context.consistency;
    if let Ok(plan) = &mut planned {
        if let Err(error) = check_level(resp, plan) {
            return Action::Reply(error_reply(&error));
        }
        if resp.kind == RespPortKind::Cluster
            && let Err(error) = master_scan::restrict(resp, session, plan)
        {
            return Action::Reply(error);
        }
    }
    match planned {
        Ok(plan) => Action::Plan(plan, consistency),
        Err(error) => Action::Reply(error),
    }
}

/// Refuses a command that the cluster's level lacks. The service would refuse every command that is joined with it.
#[inline]
fn check_level(resp: &Resp, plan: &Plan) -> Result<(), Error> {
    let needed = plan.level();
    if needed <= Level::FLOOR { Ok(()) } else { resp.front.service.level().allows(needed) }
}

/// Calls a command from `EXEC`, with the plan of steps that `queue` has kept for it, if any.
pub(super) fn call_queued(
    resp: &Resp,
    session: &mut Session,
    (command, args): (&'static Row, &[Bytes]),
    kept: Option<Plan>,
) -> Action {
    let Some(plan) = kept.filter(|plan| check_level(resp, plan).is_ok()) else {
        return call(resp, session, command, args);
    };
    record_call(resp, session, command, args);
    if let Some(tracking) = &mut session.tracking {
        tracking.on_command(command, args, resp.front.limits.commands.key_max);
    }
    Action::Plan(plan, Consistency::Linearizable)
}

/// What a command of this connection is planned with. One that is flagged `write` is never stale, even when it only
/// reads (`GETEX` without a time, an empty `SETRANGE`): clients take its reply as current. Nor is a tracked read: the
/// invalidation of a stale value may have passed already.
pub(super) fn context<'a>(resp: &Resp, session: &'a mut Session, writes: bool) -> Context<'a> {
    let limits = &resp.front.limits;
    let consistency = match writes || !session.readonly || session.tracking.is_some() {
        _ if session.no_touch && !writes => Consistency::NoTouch,
        true => Consistency::Linearizable,
        false => Consistency::Bounded { staleness_ms_max: millis(limits.resp.readonly_staleness) },
    };
    // Only a time to live is checked against the clock.
    let now_ms = match writes {
        true => *session.burst.wall_ms.get_or_insert_with(|| resp.clock.wall_ms()),
        false => 0,
    };
    Context { limits: &session.limits, now_ms, consistency, database: session.database }
}

/// The `context` for planning a command, with a copy of the session's limits, so that the session is not borrowed.
pub(super) fn context_under<'a>(
    limits: &'a Limits,
    resp: &Resp,
    session: &mut Session,
    writes: bool,
) -> Context<'a> {
    let Context { now_ms, consistency, database, .. } = context(resp, session, writes);
    Context { limits, now_ms, consistency, database }
}

/// Commands that a connection between `MULTI` and `EXEC` does not queue.
fn is_immediate(command: &Row) -> bool {
    use ServerCommand::{Discard, Exec, Multi, Quit, Reset, Watch};
    matches!(command.run, Run::Server(Multi | Exec | Discard | Watch | Quit | Reset))
}

fn refuse(session: &mut Session, error: RespValue) -> Action {
    session.mark_dirty();
    Action::Reply(error)
}

/// Refuses a known command with a wrong arity or an unknown subcommand. A malformed `EXEC` still discards its
/// transaction, as in Redis.
fn refuse_malformed(session: &mut Session, args: &[Bytes], error: RespValue) -> Action {
    let container = args.first().and_then(|name| command_table::find(name));
    // None where there is no such subcommand: nothing is counted then.
    let command = container.and_then(|container| container.named(args).ok());
    let name = command.map_or("", |command| command.name);
    session.last_command = name;
    if command.is_some() {
        session.usage.of(name).rejected += 1;
    }
    match error {
        RespValue::Error(text) if name == "exec" => {
            session.queue = None;
            session.unwatch();
            let why = text.strip_prefix("ERR ").unwrap_or(&text);
            Action::error(format!("EXECABORT Transaction discarded because of: {why}"))
        }
        error => refuse(session, error),
    }
}

/// The error for a command over a limit. It names the limit.
fn over_limit(settings: ParserLimits, limits: &Limits, refusal: &OverLimit) -> RespValue {
    let in_force = settings.following(limits);
    let or_request = |given: usize, setting: LimitSetting| {
        if given == 0 { limits.request_setting() } else { setting.into() }
    };
    let (problem, limit) = match refusal {
        OverLimit::Memory => return RespValue::error(NO_SPARE_MEMORY),
        OverLimit::ArgumentCount { count } => (
            format!("command: has {count} words; at most {} are allowed", in_force.arguments_max),
            or_request(settings.arguments_max, LimitSetting::RespArguments),
        ),
        OverLimit::RequestSize => (
            format!("command: has more bytes than the {} that are allowed", in_force.request_max),
            or_request(settings.request_max, LimitSetting::RespRequest),
        ),
        OverLimit::ArgumentSize { command, at, bytes } => {
            let command = command_table::find(command).filter(|_| *at > 0);
            let has_keys = command.is_some_and(|c| c.key_positions != KeyPositions::None);
            let (field, max, limit) = match command {
                Some(command) if command.has_key_at(*at) => {
                    ("key", limits.key_max, LimitSetting::Key.into())
                }
                Some(_) if has_keys && limits.value_max <= in_force.bulk_max => {
                    ("value", limits.value_max, limits.value_setting())
                }
                _ if settings.bulk_max == 0 => ("word", in_force.bulk_max, limits.value_setting()),
                _ => ("word", in_force.bulk_max, LimitSetting::RespBulk.into()),
            };
            (format!("{field}: has {bytes} bytes; at most {max} are allowed"), limit)
        }
    };
    limit_reply(&problem, limit)
}

fn limit_reply(problem: &str, limit: NamedLimit) -> RespValue {
    RespValue::over_limit(format!("ERR {problem} ({limit})"), limit)
}

/// Whether a command that is its own operation, such as `KEYS` or `MSETNX`, can be a step of a transaction.
pub(super) fn may_become_step(resp: &Resp, session: &Session, command: &Row) -> bool {
    command.key_positions != KeyPositions::None || !redirect::is_cluster_client(resp, session)
}

/// Queues a command after `MULTI`, or refuses one that cannot be part of a transaction.
fn queue(resp: &Resp, session: &mut Session, command: &'static Row, args: &[Bytes]) -> Action {
    let bytes = args.iter().map(|argument| size_of::<Bytes>() + argument.len()).sum::<usize>();
    // The plan is kept too, so it must not share the read buffer either.
    let detached = detach_all(args);
    let plan = command.plan(&detached, &context(resp, session, command.writes));
    let runs_alone = matches!(plan, Ok(Plan::Operation { .. } | Plan::Procedure(_)))
        && QueueOrder::default().phase(0, command) == ExecPhase::Commit
        && !may_become_step(resp, session, command);
    let limits = &session.limits;
    let Some(queue) = &mut session.queue else { return Action::error("ERR EXEC without MULTI") };
    let refused = match &plan {
        _ if runs_alone => Some(RespValue::error(format!(
            "ERR '{}' cannot be part of a transaction here: it is no operation on keys of one shard",
            command.name
        ))),
        _ if !command.in_multi => {
            Some(RespValue::error("ERR Command not allowed inside a transaction"))
        }
        // Redis would run this command, so the others must not run without it.
        Err(RespValue::Error(text))
            if text.exceeded_limit().is_some() && !is_too_long_for_redis(args) =>
        {
            Some(RespValue::Error(text.clone()))
        }
        _ if queue.is_abandoned => Some(RespValue::error(NO_SPARE_MEMORY)),
        _ if queue.requests.len() >= limits.transaction_operations_max => {
            let max = limits.transaction_operations_max;
            Some(limit_reply(
                &format!("a transaction has at most {max} commands"),
                limits.operations_setting(),
            ))
        }
        _ if queue.bytes + bytes > limits.transaction_size_max => {
            let max = limits.transaction_size_max;
            Some(limit_reply(
                &format!("a transaction has at most {max} bytes"),
                limits.transaction_size_setting(),
            ))
        }
        _ => {
            let refusal = queue.order.add(queue.requests.len(), command, args);
            refusal.or_else(|| queue.functions.add(command)).map(RespValue::error)
        }
    };
    if let Some(error) = refused {
        session.command = "";
        session.usage.of(command.name).rejected += 1;
        return refuse(session, error);
    }
    queue.bytes += bytes;
    if let Ok(plan) = plan {
        queue.plans.keep(queue.requests.len(), args, plan);
    }
    queue.requests.push((command, detached));
    session.publish_queued();
    Action::Reply(RespValue::Simple("QUEUED"))
}
