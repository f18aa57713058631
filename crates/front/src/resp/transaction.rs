//! `WATCH` and `EXEC` (<https://redis.io/docs/latest/develop/interact/transactions/>).
//!
//! `WATCH` reads a key's version. `EXEC` sends the queued commands as one atomic request, which is applied only if
//! every watched key still has its version. Versions only grow, so a key that was changed and changed back counts
//! as changed, as in Redis. An absent key is watched by the version of the shard's state, which is compared with
//! the versions of later removals. A cluster client's keys must belong to one shard.
//!
//! The leader answers `WATCH` without a barrier, and a doomed `EXEC` without a log entry.
//!
//! Most server commands run only after the commit: see [`phases`].

pub(super) mod phases;

use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::auth::User;
use raftcache_base::pubsub::Broker;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::redis::command_table;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::plan::lowering::{Lowered, PendingReply, unexpected_reply};
use raftcache_core::redis::plan::{Context, Plan};
use raftcache_core::redis::pubsub::{ChannelMessage, detach_messages};
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::redis::scripts::{as_step, publish_step, runs_script, time_step};
use raftcache_core::redis::server::ServerCommand;
use raftcache_core::types::RespValue;
use raftcache_core::types::{
    Answer, Consistency, Database, Error, ErrorText, Inspect, LimitSetting, Outcome, Query, Reason,
    Reply, ShardAnswer, TransactionStep, Watch,
};
use raftcache_service::{Multi, Operation, Response};

use self::phases::ExecPhase;
use super::action::{Action, PubSubAction};
use super::dispatch::{self, NO_SPARE_MEMORY};
use super::monitors;
use super::server::enable_tracking;
use super::session::{MultiState, Session};
use super::shared::Resp;
use crate::front_end::FrontEnd;
use crate::publishing::{count_reply, follow_first_attempt};
use crate::script_commands;

/// Returns the keys not yet watched, and the operation that reads their versions. They count as failed until `watched`
/// has the versions.
///
/// # Errors
/// The reply, if they are too many.
pub(super) fn watch(
    session: &mut Session,
    keys: Vec<Bytes>,
) -> Result<(Vec<Bytes>, Operation), RespValue> {
    let keys_max = session.limits.transaction_operations_max;
    let Some(new) = session.watches.begin(keys, keys_max) else {
        let setting = session.limits.operations_setting();
        return Err(RespValue::over_limit(
            format!("ERR at most {keys_max} keys can be watched ({setting})"),
            setting,
        ));
    };
    let inspect = |key: &Bytes| TransactionStep::Read(Query::Inspect(Inspect { key: key.clone() }));
    let steps = new.iter().map(inspect).collect();
    let multi = Multi { steps, consistency: Consistency::Unconfirmed, ..Multi::default() };
    Ok((new, Operation::Multi(multi)))
}

/// Remembers the versions that these keys have.
pub(super) fn watched(
    session: &mut Session,
    keys: Vec<Bytes>,
    read: Result<Response, Error>,
) -> RespValue {
    let results = match read {
        Ok(Response::Multi(results)) => results,
        other => return unexpected_reply(other),
    };
    let mut watches = Vec::with_capacity(keys.len());
    for (key, result) in keys.into_iter().zip(results) {
        match result {
            Ok(ShardAnswer::Read { answer: Answer::Meta(Some(meta)), .. }) => {
                watches.push(Watch::of(key, Some(meta.version)));
            }
            Ok(ShardAnswer::Read { answer: Answer::Meta(None), freshness }) => {
                watches.push(Watch::absent_since(key, freshness.version));
            }
            other => return unexpected_reply(other),
        }
    }
    watches.into_iter().for_each(|watch| session.watches.add(watch));
    session.publish_queued();
    RespValue::OK
}

/// A command that runs after the commit.
pub(super) struct LateCommand {
    /// Its place in the transaction.
    pub(super) place: usize,
    pub(super) row: &'static Row,
    pub(super) args: Vec<Bytes>,
    /// The selected database at that place.
    pub(super) database: Database,
}

/// A transaction that is ready to execute.
#[derive(Default)]
pub(super) struct Exec {
    /// One atomic request; `None` if no key is asked for or watched.
    pub(super) operation: Option<Operation>,
    /// The commands, in their order, by their names.
    commands: Vec<(&'static str, PendingReply)>,
    /// The messages of the `PUBLISH` commands that are no steps. This node sends them after the commit.
    pub(super) messages: Vec<ChannelMessage>,
    /// The places of those commands.
    publishers: Vec<usize>,
    /// The node's reply to `TIME`, for a shard that does not know the wall time.
    node_time: Option<RespValue>,
    pub(super) late: Vec<LateCommand>,
}

impl Exec {
    /// A transaction of only the watches, if a queued command takes effect before the commit.
    pub(super) fn early_check(session: &Session) -> Option<Box<Self>> {
        let queue = session.queue.as_ref().filter(|it| !it.dirty && !session.watches.is_empty())?;
        let mut phases = queue.rows().enumerate().map(|(place, row)| queue.order.phase(place, row));
        phases.find(|phase| *phase == ExecPhase::BeforeCommit)?;
        let watches = session.watches.clone().into_watches()?;
        let operation = atomic_request(Vec::new(), watches, Consistency::Linearizable);
        Some(Box::new(Exec { operation, ..Exec::default() }))
    }

    /// Takes what was queued and watched.
    ///
    /// # Errors
    /// The reply, if there is nothing to execute or something of it was refused before.
    pub(super) async fn of(
        resp: &Resp,
        session: &mut Session,
        deadline: Instant,
    ) -> Result<Self, RespValue> {
        let (queue, watches) =
            take_queue(resp, session).inspect_err(|_| session.publish_queued())?;
        let (mut steps, mut commands) = (Vec::new(), Vec::with_capacity(queue.requests.len()));
        let (mut messages, mut publishers) = (Vec::new(), Vec::new());
        let mut node_time = None;
        let mut late = Vec::new();
        let reads_shard_clock = reads_shard_clock(session, &queue.requests);
        let publishes_in_log = publishes_in_log(resp, session, &queue.requests);
        let database = session.database;
        let writes = queue.has_writes();
        let reads = dispatch::context(resp, session, writes).consistency;
        for ((row, args), kept) in queue.requests.into_iter().zip(queue.plans.by_place()) {
            let place = commands.len();
            if queue.order.phase(place, row) == ExecPhase::AfterCommit {
                dispatch::record_call(resp, session, row, &args);
                late.push(LateCommand { place, row, args, database: session.database });
                commands.push(("", PendingReply::Ready(RespValue::Null)));
                continue;
            }
            // A queued `SELECT` runs only now.
            let kept = kept.filter(|_| session.database == database);
            let action = match dispatch::call_queued(resp, session, (row, &args), kept) {
                Action::Plan(plan, consistency) => {
                    // The transaction must not run without one of its commands.
                    let plan = joinable(resp, session, (row, &args), plan, deadline).await;
                    Action::Plan(plan.inspect_err(|_| session.publish_queued())?, consistency)
                }
                Action::PubSub(PubSubAction::Publish(_)) if publishes_in_log => {
                    step_action(resp, session, (row, &args), publish_step)
                }
                Action::PubSub(PubSubAction::Publish(message)) => {
                    messages.push(*message);
                    publishers.push(place);
                    // `finish` puts the number of receivers here.
                    Action::Reply(RespValue::Null)
                }
                Action::PubSub(PubSubAction::Track(options)) => {
                    Action::Reply(Box::pin(enable_tracking(resp, session, *options)).await)
                }
                Action::Reply(time @ RespValue::Array(_)) if reads_shard_clock && is_time(row) => {
                    node_time = Some(time);
                    step_action(resp, session, (row, &args), time_step)
                }
                action => action,
            };
            commands.push((row.name, pending(session, action, &mut steps)));
        }
        if resp.clients.monitors.has_any() {
            let exec = command_table::find(b"exec").expect("EXEC has a row");
            monitors::show(resp, session, exec, &["EXEC".into()]);
        }
        session.publish_queued();
        let operation = atomic_request(steps, watches, reads);
        Ok(Exec { operation, commands, messages, publishers, node_time, late })
    }

    /// Renders the reply of `EXEC`, and counts the commands that failed. Publishes the messages of a transaction that
    /// is known to have committed. `answered` is `None` if no request was needed.
    pub(super) async fn finish(
        self,
        front: &FrontEnd,
        answered: Option<Result<Response, Error>>,
        session: &mut Session,
    ) -> RespValue {
        let service = &*front.service;
        let results = match answered {
            None => Vec::new(),
            Some(Ok(Response::Multi(results))) => results,
            Some(Ok(Response::Shard(ShardAnswer::Written(Reply::Aborted { .. })))) => {
                return RespValue::NullArray;
            }
            Some(Err(error @ Error { reason: Reason::TooLarge { .. }, .. }))
                if error.exceeded_limit(&session.limits) == Some(LimitSetting::Value) =>
            {
                let (max, setting) = (session.limits.string_max(), session.limits.string_setting());
                return RespValue::over_limit(
                    format!("ERR value: would exceed {max} bytes ({setting})"),
                    setting,
                );
            }
            Some(other) => return self.fail(service.broker(), other),
        };
        let mut results = results.into_iter();
        let mut queued = self.publishers.into_iter().zip(self.messages).peekable();
        let (mut values, mut messages, mut places) =
            (Vec::with_capacity(self.commands.len()), Vec::new(), Vec::new());
        // After a switch, tracking has seen only some of the commands.
        let has_switched = self.commands.iter().any(|(name, _)| *name == "client|tracking");
        for (name, command) in self.commands {
            if let Some((place, message)) = queued.next_if(|(place, _)| *place == values.len()) {
                places.push((place, messages.len()));
                messages.push(message);
            }
            let value = match (command.render(&mut results), &self.node_time) {
                (RespValue::Error(_), Some(time)) if name == "time" => time.clone(),
                (value, _) => value,
            };
            if let Some(tracking) = session.tracking.as_ref().filter(|_| runs_script(name)) {
                tracking.on_script_reply(&value, service.auth());
            }
            follow_first_attempt(service.broker(), &value).await;
            let value = detach_messages(value, &mut messages);
            if let Some(tracking) = session.tracking.as_mut().filter(|_| !has_switched) {
                tracking.on_reply(name, &value);
            }
            if let RespValue::Error(text) = &value {
                session.errors.count(text);
                session.usage.of(name).failed += 1;
                front.oversized.on_error_reply(name, text);
            }
            values.push(value);
        }
        if let Some(broker) = service.broker().filter(|_| !messages.is_empty()) {
            let counts = broker.publish(&messages).await;
            for (place, message) in places {
                values[place] = count_reply(counts[message]);
            }
        }
        RespValue::Array(values)
    }

    /// The reply of an `EXEC` without results. If it may have committed, its subscribers miss its messages.
    fn fail(&self, broker: Option<&Arc<Broker>>, answered: Result<Response, Error>) -> RespValue {
        let is_unknown = answered.as_ref().is_err_and(|it| it.outcome() != Outcome::Rejected);
        if let Some(broker) = broker.filter(|_| is_unknown && !self.messages.is_empty()) {
            broker.report_loss();
        }
        unexpected_reply(answered)
    }
}

/// Ends the connection's transaction, and returns it if it may run.
fn take_queue(resp: &Resp, session: &mut Session) -> Result<(MultiState, Vec<Watch>), RespValue> {
    let Some(queue) = session.queue.take() else {
        return Err(RespValue::error("ERR EXEC without MULTI"));
    };
    let watches = std::mem::take(&mut session.watches).into_watches();
    let Some(watches) = watches.filter(|_| !queue.dirty) else {
        let text = "EXECABORT Transaction discarded because of previous errors.";
        return Err(RespValue::error(if queue.is_abandoned { NO_SPARE_MEMORY } else { text }));
    };
    // The user's rights may have changed since the commands were queued.
    let auth = resp.front.service.auth();
    let denied =
        queue.requests.iter().find_map(|(row, args)| session.login.check(auth, row, args, true));
    denied.map_or(Ok((queue, watches)), Err)
}

/// The request of an `EXEC`; `None` if no key is asked for or watched.
fn atomic_request(
    steps: Vec<TransactionStep>,
    mut watches: Vec<Watch>,
    consistency: Consistency,
) -> Option<Operation> {
    if steps.is_empty() && watches.is_empty() {
        return None;
    }
    watches.iter_mut().for_each(|watch| watch.is_observed = true);
    let mut operation =
        Operation::Multi(Multi { consistency, ..Multi::transaction(watches, steps) });
    // As an item of a sequence, it looks to the service like a run of plain commands.
    operation.mark_kept();
    Some(operation)
}

fn is_time(row: &Row) -> bool {
    matches!(row.run, Run::Server(ServerCommand::Time))
}

/// Whether a transaction has a `TIME` that reads the clock of its keys' shard, so that times follow the order of commits.
/// It then runs as a script does, and must fit a script's limit of writes.
fn reads_shard_clock(session: &Session, queued: &[(&'static Row, Vec<Bytes>)]) -> bool {
    queued.iter().any(|(row, _)| is_time(row)) && fits_script(session, queued)
}

fn fits_script(session: &Session, queued: &[(&'static Row, Vec<Bytes>)]) -> bool {
    let keys: usize = queued.iter().map(|(row, args)| row.keys_of(args).count()).sum();
    (1..=session.limits.script_writes_max).contains(&keys)
}

/// Whether a transaction has a `PUBLISH` whose message must leave in the order of commits. It then runs as a script does.
fn publishes_in_log(resp: &Resp, session: &Session, queued: &[(&'static Row, Vec<Bytes>)]) -> bool {
    let rows = || queued.iter().map(|(row, _)| *row);
    rows().any(|row| matches!(row.run, Run::Server(ServerCommand::Publish(_))))
        && resp.front.table().level.has_numbered_messages()
        && (rows().any(|row| runs_script(row.name))
            || rows().any(|row| row.writes) && fits_script(session, queued))
}

/// A server command as a step of its transaction.
fn step_action(
    resp: &Resp,
    session: &mut Session,
    (row, args): (&Row, &[Bytes]),
    step: fn(&Row, &[Bytes], &Context<'_>) -> Result<Plan, RespValue>,
) -> Action {
    let limits = session.limits;
    let context = dispatch::context_under(&limits, resp, session, true);
    Action::Plan(step(row, args, &context).unwrap_or_else(Plan::Reply), Consistency::Linearizable)
}

/// The reply of `EXEC`. A change of libraries stays if the rest fails, so the outcome is then unknown (INV-5).
pub(super) fn with_outcome(session: &mut Session, reply: RespValue) -> RespValue {
    match (std::mem::take(&mut session.has_changed_libraries), reply) {
        (true, RespValue::Error(text)) => {
            let unknown = format!("UNKNOWN libraries were changed; {text}");
            RespValue::Error(ErrorText::new(unknown, text.kind()))
        }
        (true, RespValue::NullArray) => {
            RespValue::error("UNKNOWN libraries were changed; then a watched key changed")
        }
        (_, reply) => reply,
    }
}

/// Turns a plan that would run alone into a step.
///
/// # Errors
/// The store of scripts does not answer, or the step exceeds a limit.
async fn joinable(
    resp: &Resp,
    session: &mut Session,
    (row, args): (&'static Row, &[Bytes]),
    plan: Plan,
    deadline: Instant,
) -> Result<Plan, RespValue> {
    let (service, limits) = (&*resp.front.service, session.limits);
    match plan {
        Plan::Script(mut script) => {
            if let Some(tracking) = &mut session.tracking {
                tracking.on_script(&mut script);
            }
            let context = dispatch::context_under(&limits, resp, session, true);
            let (user, changes_libraries) = (session.login.user(), script.changes_libraries());
            let deadline = || resp.store_deadline(deadline);
            let plan = script_commands::resolve(service, script, user, &context, deadline).await;
            session.has_changed_libraries |= changes_libraries
                && matches!(&plan, Ok(Plan::Reply(reply)) if !matches!(reply, RespValue::Error(_)));
            plan.map_err(|error| error_reply(&error))
        }
        Plan::Operation { .. } | Plan::Procedure(_)
            if dispatch::may_become_step(resp, session, row) =>
        {
            let context = dispatch::context_under(&limits, resp, session, true);
            as_step(row, args, &context, session.login.user().and_then(User::for_scripts))
        }
        plan => Ok(plan),
    }
}

/// Appends the steps of a queued command to `steps`.
fn pending(
    session: &mut Session,
    action: Action,
    steps: &mut Vec<TransactionStep>,
) -> PendingReply {
    // Such a command runs after the commit, or is not queued.
    let refused = || {
        PendingReply::Ready(RespValue::error(
            "ERR the command cannot be part of a transaction here",
        ))
    };
    match action {
        Action::Reply(value) => PendingReply::Ready(value),
        Action::Switch(switch) => PendingReply::Ready(switch(session)),
        Action::Plan(plan, _) => match plan.lower(steps) {
            Lowered::Joined(reply) => reply,
            Lowered::Operation(..) | Lowered::Procedure(_) | Lowered::Script(_) => refused(),
        },
        _ => refused(),
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::Database;
    use raftcache_core::types::database::client_key;
    use raftcache_service::{Multi, Operation};

    use crate::FrontLimits;
    use crate::resp::tests::{ask, front, session};

    /// The request of the `EXEC` after a `WATCH` and these commands.
    async fn exec_request(lines: &[&str]) -> Multi {
        let (resp, service) = front(FrontLimits::default());
        let mut session = session(&resp);
        ask(&resp, &mut session, &["WATCH k", "MULTI"]).await;
        for &line in lines {
            assert_eq!(ask(&resp, &mut session, &[line]).await, "+QUEUED\r\n");
        }
        ask(&resp, &mut session, &["EXEC"]).await;
        let request = service.seen.lock().pop().unwrap();
        let Operation::Multi(multi) = request.operation else { panic!("no transaction") };
        multi
    }

    #[tokio::test]
    async fn watches_are_marked() {
        assert!(exec_request(&[]).await.watches()[0].is_observed);
    }

    #[tokio::test]
    async fn kept_plans_follow_their_commands_and_a_queued_select() {
        let lines = ["PING", "GET a", "SELECT 1", "GET b", "SELECT 0", "GET c"].repeat(60);
        let steps = exec_request(&lines).await.steps;
        let keys = steps.iter().map(|step| step.key().unwrap());
        let found = keys.map(|key| (client_key(key)[0], Database::of(key) == Database::ZERO));
        assert_eq!(Vec::from_iter(found), [(b'a', true), (b'b', false), (b'c', true)].repeat(60));
    }
}
