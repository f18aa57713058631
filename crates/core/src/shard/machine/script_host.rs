//! Runs one script, or one transaction with scripts, on the overlay, and collects its writes.

mod key_listing;
mod script_limits;

use std::collections::BTreeMap;

use bytes::Bytes;

use super::overlay::Overlay;
use super::script_batch::ScriptShell;
use super::step_runner::{AtLimit, run_steps};
use super::work::ApplyWork;
use crate::acl::Rights;
use crate::redis::error_reply::error_reply;
use crate::redis::lowering::Lowered;
use crate::redis::plan::{Context, Plan, Procedure};
use crate::redis::pubsub::{ChannelKind, ChannelMessage, attach_messages};
use crate::redis::row::{Row, Run};
use crate::redis::script_reads::ScriptReads;
use crate::redis::server::ServerCommand;
use crate::redis::{command_table, parse};
use crate::shard::digest::fold;
use crate::text::units::time::millis;
use crate::types::commands::{ScriptSettings, StopCause};
use crate::types::request::{Multi, Operation, Response};
use crate::types::script::{Abort, Halted, Interpreter, Invocation, ScriptHost, ScriptSource};
use crate::types::{
    CallOrigin, Command, Consistency, Database, Error, PackedResp, Reason, Refusal, Reply,
    RequestLimits, RespValue, Script, ShardAnswer, Transaction, TransactionStep, Version,
};

/// The clock is read after so many commands, besides the interpreter's polls.
const CALLS_PER_POLL: u32 = 8;
/// It is also read after a read with more work than this, bytes.
const WORK_BYTES_PER_POLL: usize = 64 * 1024;

/// The state of one request while it runs.
pub(super) struct ScriptRun<'a, S> {
    overlay: &'a mut Overlay,
    shell: &'a S,
    settings: ScriptSettings,
    budget: RequestLimits,
    database: Database,
    /// The name and rights of the current script's user, if it has restrictions.
    user: Option<(Bytes, Rights)>,
    /// The shell's clock, and the overlay's loaded bytes, at the start.
    began_us: u64,
    began_loaded_bytes: u64,
    calls: u32,
    /// Why the host ended the script.
    halt: Option<Refusal>,
    pub(super) writes: Vec<Command>,
    /// Encoded bytes of `writes` before compression.
    pub(super) bytes: usize,
    /// Bytes of large values that `writes` touch.
    pub(super) work: usize,
    /// A script returned an error.
    pub(super) failed: bool,
    /// Published by the current script. Its reply carries them.
    messages: Vec<ChannelMessage>,
    /// Bytes of the messages of all scripts of the request.
    message_bytes: usize,
    reads: ScriptReads,
    /// A reply carries messages or the keys that were read.
    pub(super) has_attached: bool,
}

fn stopped(cause: StopCause, limit: usize) -> Refusal {
    Refusal::ScriptStopped { cause, limit: limit as u64 }
}

impl<'a, S: ScriptShell> ScriptRun<'a, S> {
    pub(super) fn new(
        overlay: &'a mut Overlay,
        shell: &'a S,
        settings: ScriptSettings,
        began_us: u64,
    ) -> Self {
        ScriptRun {
            began_loaded_bytes: overlay.loaded_bytes,
            budget: overlay.machine.budget_limits(),
            settings: script_limits::within_shard(settings, &overlay.machine),
            overlay,
            shell,
            database: Database::ZERO,
            user: None,
            began_us,
            calls: 0,
            halt: None,
            writes: Vec::new(),
            bytes: 0,
            work: 0,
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
    pub(super) fn command(
        &mut self,
        command: &Command,
        interpreter: &mut dyn Interpreter,
    ) -> Result<Reply, Refusal> {
        match command {
            Command::Transaction(transaction) => self.transaction(transaction, interpreter),
            Command::Script(script) => {
                self.load_declared(&script.keys)?;
                self.script(script, &script.source, interpreter, self.budget.reply_bytes)
            }
            _ => Err(stopped(StopCause::Fault, 0)),
        }
    }

    /// Loads the keys that routed the request. If one is not served here, the sender must find its owner.
    fn load_declared<'k>(
        &mut self,
        keys: impl IntoIterator<Item = &'k Bytes>,
    ) -> Result<(), Refusal> {
        let loaded = keys.into_iter().try_for_each(|key| self.overlay.load(self.shell, key));
        loaded.map_err(|_| self.shell.with_machine(|shard| shard.not_owner()))
    }

    fn transaction(
        &mut self,
        transaction: &Transaction,
        interpreter: &mut dyn Interpreter,
    ) -> Result<Reply, Refusal> {
        self.load_declared(transaction.keys())?;
        for (watch, at) in transaction.watches.iter().zip(0..) {
            if watch.since.is_some() && Overlay::changed_in_shard(self.shell, watch) {
                let entry = self.overlay.machine.entry(&watch.key);
                return Ok(Reply::Aborted {
                    watch: at,
                    current: entry.map(|entry| Version(entry.version)),
                });
            }
        }
        let _pins =
            self.overlay.pin_values(self.shell, |pins| pins.add_watches(&transaction.watches))?;
        if let Some(reply) = self.overlay.machine.check_transaction(transaction) {
            return Ok(reply);
        }
        // Only the first step with a digest needs to have the text.
        let mut sources = BTreeMap::new();
        let run = run_steps(&transaction.steps, AtLimit::Refuse, |step, reply_bytes| match step {
            TransactionStep::Write(Command::Script(script)) => {
                let bytes_max = self.budget.reply_bytes.saturating_sub(*reply_bytes);
                let source =
                    sources.entry(script.source.sha).or_insert_with(|| script.source.clone());
                let reply = self.script(script, source, interpreter, bytes_max)?;
                *reply_bytes += reply.payload_bytes();
                Ok(reply)
            }
            step => self.step(step.clone(), reply_bytes),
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
        self.reads.begin_script(script.reports_reads);
        let user = script
            .user
            .as_ref()
            .map(|user| Rights::parse(&user.rules).map(|rights| (user.name.clone(), rights)));
        self.user = user.transpose().map_err(|error| {
            self.shell.report_fault(&format!("the rules of the script's user: {error}"));
            stopped(StopCause::Fault, 0)
        })?;
        let (keys, args) = script.args.split_at(script.key_count);
        let memory_bytes_max = self.settings.limits.script_memory_max;
        let read_only = script.read_only;
        let invocation =
            Invocation { source, keys, args, read_only, memory_bytes_max, reply_bytes_max };
        let result = interpreter.run(invocation, self);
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
                self.shell.report_fault(&detail);
                Err(stopped(StopCause::Fault, 0))
            }
        }
    }

    /// Runs a checked step on the overlay, and keeps it for the log if it is a write that was not refused.
    fn step(
        &mut self,
        mut step: TransactionStep,
        reply_bytes: &mut usize,
    ) -> Result<Reply, Refusal> {
        step.keys().try_for_each(|key| self.load(key))?;
        let _pins = self.overlay.pin_values(self.shell, |pins| pins.add_step(&step))?;
        if let Some(call) = step.call_mut() {
            let seed = fold(&[self.began_us, self.overlay.machine.extra_version()]) as u32;
            call.origin = CallOrigin::Script { seed };
        }
        let TransactionStep::Write(command) = &mut step else {
            // Only the leader runs a read, within the script's time.
            self.overlay.machine.budget.request_work = 0;
            let reply = self.overlay.machine.script_step(&step, 0, reply_bytes)?;
            if self.overlay.machine.budget.request_work > WORK_BYTES_PER_POLL {
                self.check_time()?;
            }
            return Ok(reply);
        };
        let plain_bytes = command.encoded_bytes();
        self.settings.cache.compress(command);
        let mut work = ApplyWork::default();
        self.overlay.machine.add_work(command, &mut work);
        self.work += work.bytes;
        if self.work > self.budget.work_bytes {
            return Err(stopped(StopCause::Work, self.budget.work_bytes));
        }
        command.keys().for_each(|key| self.overlay.before_write(key));
        let version = self.overlay.machine.extra_version();
        let machine = &mut self.overlay.machine;
        let before = (machine.content_digest, machine.removals.digest());
        machine.budget.request_work = self.work;
        let reply = machine.script_step(&step, version, reply_bytes)?;
        self.work = machine.budget.request_work;
        let has_effect = match reply {
            Reply::Refused(_) | Reply::ConditionFailed { .. } | Reply::NotSwapped { .. } => false,
            // A call that failed here must not get a second chance at apply.
            _ if step.call().is_some() => {
                before != (machine.content_digest, machine.removals.digest())
            }
            _ => true,
        };
        if let (TransactionStep::Write(command), true) = (step, has_effect) {
            self.bytes += plain_bytes;
            self.writes.push(command);
        }
        match (self.writes.len(), self.settings.limits.script_writes_max) {
            (count, count_max) if count > count_max => Err(stopped(StopCause::Writes, count_max)),
            _ if self.bytes > self.budget.request_bytes => {
                Err(stopped(StopCause::WriteBytes, self.budget.request_bytes))
            }
            _ => Ok(reply),
        }
    }

    /// The keys that a script has used count as its memory.
    fn load(&mut self, key: &Bytes) -> Result<(), Refusal> {
        self.overlay.load(self.shell, key)?;
        let bytes_max = self.settings.limits.script_memory_max;
        match self.overlay.loaded_bytes - self.began_loaded_bytes > bytes_max as u64 {
            true => Err(stopped(StopCause::Memory, bytes_max)),
            false => Ok(()),
        }
    }

    /// Prepares a script's step as the service prepares a client's, and runs it.
    fn planned_step(
        &mut self,
        mut step: TransactionStep,
        value_bytes: &mut usize,
    ) -> Result<Result<ShardAnswer, Error>, Refusal> {
        if let Err(error) = self.prepare(&mut step) {
            return Ok(Err(error));
        }
        let reply = self.step(step, &mut 0)?;
        *value_bytes += reply.payload_bytes();
        if *value_bytes > self.settings.limits.script_memory_max {
            return Err(stopped(StopCause::Memory, self.settings.limits.script_memory_max));
        }
        Ok(ShardAnswer::from(reply).into_result())
    }

    fn prepare(&self, step: &mut TransactionStep) -> Result<(), Error> {
        let ScriptSettings { limits, cache } = &self.settings;
        self.overlay.machine.level.allows(step.level())?;
        match step {
            TransactionStep::Write(command) => {
                command.stamp(limits, cache);
                command.check(limits)
            }
            TransactionStep::Read(query) => query.check(limits),
        }
    }

    /// `MSETNX` and `MSETEX`.
    fn atomic(
        &mut self,
        Multi { steps, watches, .. }: Multi,
    ) -> Result<Result<Response, Error>, Refusal> {
        let transaction = Transaction::new(watches, steps);
        transaction.keys().try_for_each(|key| self.load(key))?;
        let _pins =
            self.overlay.pin_values(self.shell, |pins| pins.add_watches(&transaction.watches))?;
        if let Some(reply) = self.overlay.machine.check_transaction(&transaction) {
            let reply = self.overlay.machine.unless_too_large(reply)?;
            return Ok(ShardAnswer::Written(reply).into_result().map(Response::Shard));
        }
        Ok(Ok(Response::Multi(self.planned_steps(transaction.steps)?)))
    }

    fn planned_steps(
        &mut self,
        steps: Vec<TransactionStep>,
    ) -> Result<Vec<Result<ShardAnswer, Error>>, Refusal> {
        let mut value_bytes = 0;
        steps.into_iter().map(|step| self.planned_step(step, &mut value_bytes)).collect()
    }

    /// `redis.call`.
    fn dispatch(&mut self, args: &[Bytes], read_only: bool) -> Result<RespValue, Refusal> {
        let row = match resolve(args, read_only) {
            Ok(row) => row,
            Err(text) => return Ok(RespValue::error(text)),
        };
        if let Some((name, rights)) = &self.user
            && let Err(denial) = rights.check(row, args)
        {
            let name = String::from_utf8_lossy(name);
            self.shell.on_denied(&name, &denial);
            return Ok(RespValue::error(format!(
                "ERR ACL failure in script: {}",
                denial.error(&name)
            )));
        }
        self.check_argument_sizes(args)?;
        match row.run {
            Run::Server(ServerCommand::Publish(kind)) => return self.publish(kind, args),
            Run::Server(command) => return Ok(self.server_command(command, row, args)),
            _ if !row.writes => self.reads.add(row.keys_of(args)),
            _ => {}
        }
        let (limits, now_ms) = (&self.settings.limits, self.wall_ms().unwrap_or(0));
        let context = Context {
            limits,
            now_ms,
            consistency: Consistency::Linearizable,
            database: self.database,
        };
        let mut steps = Vec::new();
        let lowered = match row.plan(args, &context).unwrap_or_else(Plan::Reply) {
            // Most commands have one step, which needs no allocation.
            Plan::Step { step, render } => return self.planned_step(step, &mut 0).map(render),
            plan => plan.lower(&mut steps),
        };
        match lowered {
            Lowered::Joined(reply) => Ok(reply.render(&mut self.planned_steps(steps)?.into_iter())),
            Lowered::Operation(Operation::Multi(multi), render) => self.atomic(multi).map(render),
            Lowered::Operation(Operation::Scan(request), render) => self.scan(row, request, render),
            Lowered::Operation(Operation::Size { .. }, render) => self.size(row, render),
            Lowered::Procedure(Procedure::Keys { pattern, .. }) => self.keys(row, pattern),
            Lowered::Procedure(Procedure::RandomKey { .. }) => self.random_key(row),
            Lowered::Operation(..) | Lowered::Script(_) => Ok(not_of_one_shard(row)),
        }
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
        let receivers = i64::try_from(self.shell.receivers(&message)).unwrap_or(i64::MAX);
        self.messages.push(message);
        Ok(RespValue::Integer(receivers))
    }

    fn server_command(&mut self, command: ServerCommand, row: &Row, args: &[Bytes]) -> RespValue {
        match (command, args) {
            (ServerCommand::Ping, [_]) => RespValue::Simple("PONG"),
            (ServerCommand::Ping | ServerCommand::Echo, [_, text]) => RespValue::Bulk(text.clone()),
            (ServerCommand::Ping, _) => row.wrong_arity(),
            (ServerCommand::Select, [_, number]) => match parse::database(number) {
                Ok(database) => {
                    self.database = database;
                    RespValue::OK
                }
                Err(error) => error,
            },
            (ServerCommand::Time, _) => match self.wall_ms() {
                Some(now_ms) => RespValue::time(now_ms),
                None => error_reply(&Reason::NoWallTime.into()),
            },
            _ => not_of_one_shard(row),
        }
    }

    /// The wall time of the entry's stamp.
    fn wall_ms(&self) -> Option<u64> {
        let machine = &self.overlay.machine;
        machine.log_time_ms.checked_add_signed(machine.wall_offset_ms?)
    }

    fn check_time(&self) -> Result<(), Refusal> {
        let ran_ms = self.shell.now_us().saturating_sub(self.began_us) / 1_000;
        let limit = millis(self.settings.limits.script_time_max);
        match ran_ms >= limit {
            true => Err(Refusal::ScriptStopped { cause: StopCause::Time, limit }),
            false if self.shell.is_killed(ran_ms) => Err(stopped(StopCause::Killed, 0)),
            false => Ok(()),
        }
    }

    fn halting<T>(&mut self, result: Result<T, Refusal>) -> Result<T, Halted> {
        result.map_err(|refusal| {
            self.halt = Some(refusal);
            Halted
        })
    }
}

impl<S: ScriptShell> ScriptHost for ScriptRun<'_, S> {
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
    if !row.has_arity(args.len()) {
        Err("ERR Wrong number of args calling Redis command from script")
    } else if row.has_flag("noscript") {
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
