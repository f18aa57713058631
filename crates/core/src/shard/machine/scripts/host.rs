//! Runs one script, or one transaction with scripts, on the keys of one shard or of several.

mod function_calls;
mod hosted_commands;
mod key_listing;
mod script_limits;
mod server_calls;

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;

pub use self::server_calls::{NoServerReply, ServerCall};
use super::keys::{ScriptKeys, ShardRules};
use crate::acl::{Denial, Rights};
use crate::redis::command_table;
use crate::redis::plan::lowering::Lowered;
use crate::redis::plan::{Context, Plan, Procedure};
use crate::redis::pubsub::{ChannelKind, ChannelMessage, attach_messages};
use crate::redis::row::{Row, Run};
use crate::redis::scripts::script_reads::ScriptReads;
use crate::redis::server::ServerCommand;
use crate::shard::machine::overlay::request_steps::{stopped, unless_too_large, within_shard};
use crate::shard::machine::step_runner::{AtLimit, BESIDE_LOCK, LockCheck, run_steps};
use crate::shard::script_clock::ScriptClock;
use crate::text::units::time::millis;
use crate::types::commands::tied_steps::leading_tied;
use crate::types::commands::{ScriptSettings, SourcePolicy, StopCause};
use crate::types::libraries::FunctionSource;
use crate::types::request::{Multi, Operation, Response};
use crate::types::script::{
    Abort, BusyFunction, Halted, Interpreter, Invocation, ScriptHost, ScriptSource,
};
use crate::types::{
    Command, Consistency, Database, Error, Level, PackedResp, Postponed, Refusal, Reply,
    RequestLimits, RespValue, RoutingEpoch, Script, ShardAnswer, ShardOp, Transaction,
    TransactionStep,
};

const NO_TOKEN_IN_SHARD: &str = "ERR 'lock.acquire' cannot be called from a script that must stay within one shard; acquire the lock first";
/// The clock is read after so many commands, besides the interpreter's polls.
const CALLS_PER_POLL: u32 = 8;
/// Remote calls and discarded passes extend a script's time by at most this. It bounds the holds, and lets the script's error
/// arrive before the request's default deadline.
pub(in crate::shard::machine) const EXCUSED_US_MAX: u64 = 3_000_000;

/// What running scripts needs from outside the core.
pub trait ScriptEnvironment {
    /// The number of subscribers that would receive a message.
    fn receivers(&self, message: &ChannelMessage) -> u64 {
        let _ = message;
        0
    }

    /// Runs a server command at this node. Waits for its reply while `may_wait` returns true.
    fn server_call(
        &self,
        _call: ServerCall,
        _may_wait: &mut dyn FnMut() -> bool,
    ) -> Result<RespValue, NoServerReply> {
        Err(NoServerReply::NoServer)
    }

    /// The node's routing table, which has the code of functions.
    fn functions(&self) -> Option<Arc<dyn FunctionSource>> {
        None
    }

    /// A function has become busy, or with `None` has ended.
    fn set_busy_function(&self, _function: Option<BusyFunction>) {}

    /// A monotonic clock, microseconds.
    fn now_us(&self) -> u64;

    /// Whether `SCRIPT KILL` has ended the current script, which has run this long.
    fn is_killed(&self, ran_ms: u64) -> bool;

    /// A script has ended.
    fn on_finished(&self, outcome: ScriptOutcome, ran_us: u64);

    /// The time since the last call was spent on these requests of the batch. The range is empty after work that all
    /// of them share.
    fn on_ran(&self, _requests: Range<usize>) {}

    /// A request must run again.
    fn on_postponed(&self, _cause: &Postponed) {}

    /// A script has used keys of several slots within one shard.
    fn on_several_slots(&self) {}

    /// A script called a command that its user may not run.
    fn on_denied(&self, user: &str, denial: &Denial) {
        let _ = (user, denial);
    }

    /// The interpreter failed.
    fn report_fault(&self, detail: &str);
}

/// How a run ended, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScriptOutcome {
    Replied,
    /// It replied with an error, and its writes stay.
    Failed,
    /// It used a key that the shard does not serve, waits for quota or memory, or does not fit.
    Refused,
    Stopped(StopCause),
}

impl ScriptOutcome {
    pub(in crate::shard::machine) fn of(result: &Result<Reply, Refusal>, failed: bool) -> Self {
        match result {
            Ok(_) if failed => ScriptOutcome::Failed,
            Ok(_) => ScriptOutcome::Replied,
            Err(Refusal::ScriptStopped { cause, .. }) => ScriptOutcome::Stopped(*cause),
            Err(_) => ScriptOutcome::Refused,
        }
    }
}

/// The refusal of a script that was killed or ran out of time.
pub(in crate::shard::machine) fn interruption(reply: &Reply) -> Option<&Refusal> {
    let Reply::Refused(refusal @ Refusal::ScriptStopped { cause, .. }) = reply else { return None };
    matches!(cause, StopCause::Time | StopCause::Killed).then_some(refusal)
}

/// The state of one request while it runs.
pub(in crate::shard::machine) struct ScriptRun<'a> {
    keys: &'a mut dyn ScriptKeys,
    env: &'a dyn ScriptEnvironment,
    level: Level,
    wall_ms: Option<u64>,
    clock: ScriptClock,
    /// The time of the request's first script that called `TIME`, microseconds.
    first_time_us: Option<u64>,
    /// The time of the current script, once it has called `TIME`.
    time_us: Option<u64>,
    /// See `ShardRules::epoch`.
    epoch: RoutingEpoch,
    /// At the last poll.
    ran_ms: u64,
    settings: ScriptSettings,
    budget: RequestLimits,
    database: Database,
    /// The name and rights of the current script's user, if it has restrictions.
    user: Option<(Bytes, Rights)>,
    /// The environment's clock at the start, less `ScriptKeys::waited_us`.
    began_us: u64,
    calls: u32,
    /// The current script is no single command.
    is_lua: bool,
    /// `Script::may_span` of the current script.
    may_span: bool,
    /// Set if the current script replays the writes of a live import.
    source_policy: Option<SourcePolicy>,
    /// Why the host ended the script.
    halt: Option<Refusal>,
    /// A script returned an error.
    failed: bool,
    /// Published by the current script. Its reply carries them.
    messages: Vec<ChannelMessage>,
    /// Bytes of the messages of all scripts of the request.
    message_bytes: usize,
    reads: ScriptReads,
    /// A reply carries messages or the keys that were read.
    has_attached: bool,
}

impl<'a> ScriptRun<'a> {
    pub(in crate::shard::machine) fn new(
        keys: &'a mut dyn ScriptKeys,
        env: &'a dyn ScriptEnvironment,
        ShardRules { level, budget, wall_ms, clock, epoch }: ShardRules,
        settings: ScriptSettings,
        began_us: u64,
    ) -> Self {
        ScriptRun {
            keys,
            env,
            level,
            wall_ms,
            clock,
            first_time_us: None,
            time_us: None,
            epoch,
            ran_ms: 0,
            budget,
            settings: within_shard(settings, budget),
            database: Database::ZERO,
            user: None,
            began_us,
            calls: 0,
            is_lua: false,
            may_span: false,
            source_policy: None,
            halt: None,
            failed: false,
            messages: Vec::new(),
            message_bytes: 0,
            reads: ScriptReads::default(),
            has_attached: false,
        }
    }

    /// Runs a command that has a script.
    ///
    /// # Errors
    /// The command must have no effect.
    pub(in crate::shard::machine) fn command(
        &mut self,
        command: &Command,
        interpreter: &mut dyn Interpreter,
    ) -> Result<Reply, Refusal> {
        match command {
            Command::Transaction(transaction) => self.transaction(transaction, interpreter),
            Command::Script(script) => {
                self.script(script, &script.source, interpreter, self.budget.reply_bytes)
            }
            _ => Err(stopped(StopCause::Fault, 0)),
        }
    }

    /// The times that the shard's clock has assigned to the request, microseconds.
    pub(in crate::shard::machine) fn times_us(&self) -> Option<RangeInclusive<u64>> {
        self.first_time_us.map(|first_us| first_us..=self.clock.0)
    }

    /// Whether a script returned an error, and whether the reply carries more than the log gets.
    pub(in crate::shard::machine) fn into_flags(self) -> (bool, bool) {
        (self.failed, self.has_attached)
    }

    fn transaction(
        &mut self,
        transaction: &Transaction,
        interpreter: &mut dyn Interpreter,
    ) -> Result<Reply, Refusal> {
        if let Some(reply) = self.keys.check(transaction)? {
            return Ok(reply);
        }
        // Only the first step with a digest needs to have the text.
        let mut sources = BTreeMap::new();
        let (mut later, mut lock_check) = (&transaction.steps[..], LockCheck::default());
        let run = run_steps(&transaction.steps, AtLimit::Refuse, |step, reply_bytes| {
            let remaining = later;
            later = &remaining[1..];
            if lock_check.refuses(remaining, |tied| self.keys.has_lock(tied))? {
                return Ok(BESIDE_LOCK);
            }
            let TransactionStep::Write(Command::Script(script)) = step else {
                return self.step(step.clone(), reply_bytes);
            };
            let bytes_max = self.budget.reply_bytes.saturating_sub(*reply_bytes);
            let source = sources.entry(script.source.sha).or_insert_with(|| script.source.clone());
            let reply = self.script(script, source, interpreter, bytes_max)?;
            *reply_bytes += reply.payload_bytes();
            Ok(reply)
        });
        match run.stopped {
            Some(refusal) => Err(refusal),
            // A write does not charge the numbers in its reply.
            None if run.reply_bytes > self.budget.reply_bytes => {
                Err(stopped(StopCause::ReplySize, self.budget.reply_bytes))
            }
            None => Ok(Reply::Transaction(run.replies)),
        }
    }

    fn script(
        &mut self,
        script: &Script,
        source: &ScriptSource,
        interpreter: &mut dyn Interpreter,
        reply_bytes_max: usize,
    ) -> Result<Reply, Refusal> {
        self.database = script.database;
        self.is_lua = !script.is_command();
        self.may_span = script.may_span;
        self.source_policy = None;
        self.time_us = None;
        self.reads.begin_script(script.reports_reads);
        let user = script
            .user
            .as_ref()
            .map(|user| Rights::parse(&user.rules).map(|rights| (user.name.clone(), rights)));
        self.user = user.transpose().map_err(|error| {
            self.env.report_fault(&format!("the rules of the script's user: {error}"));
            stopped(StopCause::Fault, 0)
        })?;
        let (keys, args) = script.args.split_at(script.key_count);
        let memory_bytes_max = self.settings.limits.script_memory_max;
        let read_only = script.read_only;
        let invocation = Invocation {
            source,
            function: None,
            keys,
            args,
            read_only,
            memory_bytes_max,
            reply_bytes_max,
        };
        let result = match script.is_command() {
            true => self.call(&script.args, read_only).map_err(|Halted| Abort::Halted),
            false if script.is_function => self.function(invocation, interpreter),
            false => interpreter.run(invocation, self),
        };
        // Whatever the interpreter says: the script cannot catch this.
        if let Some(refusal) = self.halt.take() {
            return Err(refusal);
        }
        match result {
            Ok(reply) => {
                self.failed |= matches!(reply, RespValue::Error(_));
                let reply = attach_messages(reply, std::mem::take(&mut self.messages));
                let reply = self.reads.attach(reply);
                self.has_attached |= matches!(reply, RespValue::Push(_));
                let packed = PackedResp::new(&reply);
                match packed.heap_bytes() > reply_bytes_max {
                    true => Err(stopped(StopCause::ReplySize, self.budget.reply_bytes)),
                    false => Ok(Reply::Resp(packed)),
                }
            }
            Err(Abort::Memory) => Err(stopped(StopCause::Memory, memory_bytes_max)),
            Err(Abort::ReplySize) => Err(stopped(StopCause::ReplySize, self.budget.reply_bytes)),
            Err(Abort::Halted) => Err(stopped(StopCause::Fault, 0)),
            Err(Abort::Internal(detail)) => {
                self.env.report_fault(&detail);
                Err(stopped(StopCause::Fault, 0))
            }
        }
    }

    fn step(&mut self, step: TransactionStep, reply_bytes: &mut usize) -> Result<Reply, Refusal> {
        let reply = self.keys.step(step, reply_bytes)?;
        if self.keys.was_slow() {
            self.check_time()?;
        }
        Ok(reply)
    }

    /// Prepares a script's step as the service prepares a client's, and runs it.
    fn planned_step(
        &mut self,
        mut step: TransactionStep,
    ) -> Result<Result<ShardAnswer, Error>, Refusal> {
        if let Err(error) = self.prepare(&mut step) {
            return Ok(Err(error));
        }
        self.call_replies().add(self.step(step, &mut 0)?)
    }

    fn prepare(&self, step: &mut TransactionStep) -> Result<(), Error> {
        let ScriptSettings { limits, cache } = &self.settings;
        if self.level < Level::MAX {
            self.level.allows(step.level())?;
        }
        match step {
            TransactionStep::Write(command) => {
                if self.level < Level::TIED_STEPS {
                    command.unmark();
                } else if self.is_lua && self.level.has_kept_keys() {
                    match self.source_policy {
                        Some(source) => command.mark_replayed(source),
                        None => command.mark_scripted(),
                    }
                }
                command.stamp(limits, cache);
                command.check(limits)
            }
            TransactionStep::Read(query) => query.check(limits),
        }
    }

    /// `MSETNX` and `MSETEX`.
    fn atomic(&mut self, multi: Multi) -> Result<Result<Response, Error>, Refusal> {
        let transaction = multi.into_transaction();
        if let Some(reply) = self.keys.check(&transaction)? {
            let reply = unless_too_large(reply)?;
            return Ok(ShardAnswer::Written(reply).into_result().map(Response::Shard));
        }
        Ok(Ok(Response::Multi(self.planned_steps(transaction.steps)?)))
    }

    fn planned_steps(
        &mut self,
        mut steps: Vec<TransactionStep>,
    ) -> Result<Vec<Result<ShardAnswer, Error>>, Refusal> {
        let mut results = Vec::with_capacity(steps.len());
        steps.retain_mut(|step| {
            results.push(self.prepare(step).map(|()| ShardAnswer::Written(Reply::Done)));
            matches!(results.last(), Some(Ok(_)))
        });
        if leading_tied(&steps).is_some() && self.keys.has_lock(&steps)? {
            results.fill(ShardAnswer::Written(BESIDE_LOCK).into_result());
            return Ok(results);
        }
        let mut replies = self.call_replies();
        let mut places = results.iter_mut().filter(|result| result.is_ok());
        self.keys.steps(steps, &mut |reply| {
            let place = places.next().expect("each prepared step has one reply");
            *place = replies.add(reply)?;
            Ok(())
        })?;
        Ok(results)
    }

    /// `redis.call`.
    fn dispatch(&mut self, args: &[Bytes], read_only: bool) -> Result<RespValue, Refusal> {
        let row = match resolve(args, read_only) {
            Ok(row) => row,
            Err(text) => return Ok(self.unresolved_call(args, text)),
        };
        if let Some((name, rights)) = &self.user
            && let Err(denial) = rights.check(row, args)
        {
            self.keys.end_speculation()?;
            let name = String::from_utf8_lossy(name);
            self.env.on_denied(&name, &denial);
            return Ok(RespValue::error(format!(
                "ERR ACL failure in script: {}",
                denial.error(&name)
            )));
        }
        self.check_argument_sizes(args)?;
        match row.run {
            Run::Server(ServerCommand::Publish(kind)) => return self.publish(kind, args),
            Run::Server(command) => return self.server_command(command, row, args),
            _ if !row.writes => self.reads.add(row.keys_of(args)),
            _ => {}
        }
        match row.name {
            "sort" | "sort_ro" => return self.sort(row, args),
            "lock.acquire" if !self.may_span => return Ok(RespValue::error(NO_TOKEN_IN_SHARD)),
            "swapdb" => return self.swap_databases(args),
            _ => {}
        }
        let (limits, now_ms) = (&self.settings.limits, self.wall_ms.unwrap_or(0));
        let context = Context {
            limits,
            now_ms,
            consistency: Consistency::Linearizable,
            database: self.database,
        };
        let mut steps = Vec::new();
        let lowered = match row.plan(args, &context).unwrap_or_else(Plan::Reply) {
            // Most commands have one step, which needs no allocation.
            Plan::Step { step, render } => return self.planned_step(step).map(render),
            plan => plan.lower(&mut steps),
        };
        match lowered {
            Lowered::Joined(reply) => Ok(reply.render(&mut self.planned_steps(steps)?.into_iter())),
            Lowered::Operation(Operation::Multi(multi), render) => self.atomic(multi).map(render),
            Lowered::Operation(Operation::Shard(ShardOp::Read { query, .. }), render) => {
                Ok(render(self.planned_step(TransactionStep::Read(query))?.map(Response::Shard)))
            }
            Lowered::Operation(Operation::Scan(request), render) => self.scan(row, request, render),
            Lowered::Operation(Operation::Size { .. }, render) => self.size(row, render),
            Lowered::Operation(Operation::Flush { database, .. }, render) => {
                Ok(if self.keys.flush(database)? {
                    render(Ok(Reply::Done.into()))
                } else {
                    not_of_one_shard(row)
                })
            }
            Lowered::Procedure(Procedure::Keys { pattern, .. }) => self.keys(row, pattern),
            Lowered::Procedure(Procedure::RandomKey { .. }) => self.random_key(row),
            Lowered::Operation(..) | Lowered::Script(_) => Ok(not_of_one_shard(row)),
        }
    }

    /// Answers with `error`, unless a live import says what its source keeps.
    fn unresolved_call(&mut self, args: &[Bytes], error: &'static str) -> RespValue {
        let Some(source) = SourcePolicy::of_call(args) else { return RespValue::error(error) };
        self.source_policy = Some(source);
        RespValue::OK
    }

    /// The message leaves after the commit.
    fn publish(&mut self, kind: ChannelKind, args: &[Bytes]) -> Result<RespValue, Refusal> {
        let message = match ChannelMessage::parse(kind, args, &self.settings.limits) {
            Ok(message) => message,
            Err(error) => return Ok(error),
        };
        self.message_bytes += message.bytes();
        if self.message_bytes > self.budget.reply_bytes {
            return Err(stopped(StopCause::ReplySize, self.budget.reply_bytes));
        }
        // The node would ask its peers about a guessed channel.
        let receivers = if self.keys.is_exact() { self.env.receivers(&message) } else { 0 };
        let receivers = i64::try_from(receivers).unwrap_or(i64::MAX);
        self.messages.push(message);
        Ok(RespValue::Integer(receivers))
    }

    /// The time stands still within a script, as in Redis.
    fn current_time_us(&mut self, wall_ms: u64) -> u64 {
        let wall_us = wall_ms.saturating_mul(1_000);
        let time_us = *self.time_us.get_or_insert_with(|| self.clock.assign(wall_us));
        self.first_time_us.get_or_insert(time_us);
        time_us
    }

    fn check_time(&mut self) -> Result<(), Refusal> {
        let ran_ms =
            self.env.now_us().saturating_sub(self.began_us + self.keys.waited_us()) / 1_000;
        self.ran_ms = ran_ms;
        let limit = millis(self.settings.limits.script_time_max);
        match ran_ms >= limit && ran_ms - limit >= self.keys.excused_us() / 1_000 {
            true => Err(Refusal::ScriptStopped { cause: StopCause::Time, limit }),
            false if self.env.is_killed(ran_ms) => Err(stopped(StopCause::Killed, 0)),
            false => self.keys.poll_speculation(),
        }
    }

    fn halting<T>(&mut self, result: Result<T, Refusal>) -> Result<T, Halted> {
        result.map_err(|refusal| {
            self.halt = Some(refusal);
            Halted
        })
    }
}

impl ScriptHost for ScriptRun<'_> {
    fn call(&mut self, args: &[Bytes], read_only: bool) -> Result<RespValue, Halted> {
        self.calls += 1;
        if self.halt.is_some() || self.calls.is_multiple_of(CALLS_PER_POLL) {
            self.poll()?;
        }
        let result =
            self.dispatch(args, read_only).and_then(|reply| self.unless_too_long(args, reply));
        self.halting(result)
    }

    fn check_rights(&self, args: &[Bytes]) -> RespValue {
        match command_table::resolve(args) {
            Some(Ok(row)) => {
                let allows =
                    self.user.as_ref().is_none_or(|(_, rights)| rights.check(row, args).is_ok());
                RespValue::Integer(allows.into())
            }
            Some(Err(error)) => error,
            None => RespValue::error("ERR Invalid command passed to redis.acl_check_cmd()"),
        }
    }

    fn poll(&mut self) -> Result<(), Halted> {
        if self.halt.is_some() {
            return Err(Halted);
        }
        let result = self.check_time();
        self.halting(result)
    }
}

/// The row of a command that a script may call, else Redis's error.
fn resolve(args: &[Bytes], read_only: bool) -> Result<&'static Row, &'static str> {
    let row = args.first().and_then(|name| command_table::find(name)?.named(args).ok());
    let row = row.ok_or("ERR Unknown Redis command called from script")?;
    // Their flags are those of Redis 7.0. Later versions serve them, without waiting.
    let is_wait = matches!(row.run, Run::Server(ServerCommand::Wait | ServerCommand::WaitAof));
    if !row.has_arity(args.len()) {
        Err("ERR Wrong number of args calling Redis command from script")
    } else if row.has_flag("noscript") && !is_wait {
        Err("ERR This Redis command is not allowed from script")
    } else if read_only && (row.writes || matches!(row.run, Run::Server(ServerCommand::Publish(_))))
    {
        Err("ERR Write commands are not allowed from read-only scripts.")
    } else {
        Ok(row)
    }
}

fn not_of_one_shard(row: &Row) -> RespValue {
    let name = row.name;
    RespValue::error(format!(
        "ERR '{name}' cannot be called from a script here: it is no operation on keys of one shard"
    ))
}
