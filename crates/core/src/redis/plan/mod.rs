//! The plan of a data command: its steps or operation, and how its reply is rendered.
//!
//! A typed row builds its plan with `steps.rs`. `lowering.rs` turns the plan into steps and a reply that waits for
//! their results. `render.rs` turns those results into RESP.

pub mod lowering;
pub(super) mod render;
pub mod steps;

use crate::types::Level;
use crate::types::RespValue;
use crate::types::commands::level_of;
use crate::types::{Consistency, Error, KeyScope, ShardAnswer, SlotSet, TransactionStep};

use super::error_reply::error_reply;
use super::scripts::ScriptPlan;
use crate::types::Database;
use crate::types::commands::fields::Limits;
use crate::types::request::{Operation, Response, ScanRequest};
use bytes::Bytes;

/// Renders the result of one step. A closure that captures nothing costs no allocation.
pub type RenderOne = Box<dyn FnOnce(Result<ShardAnswer, Error>) -> RespValue + Send>;

/// Renders the results of several steps. It consumes exactly one result for each step, in order, so that many
/// commands can share one iterator.
pub type RenderAll =
    Box<dyn FnOnce(&mut dyn Iterator<Item = Result<ShardAnswer, Error>>) -> RespValue + Send>;

/// Renders the result of a standalone operation.
pub type RenderOperation = Box<dyn FnOnce(Result<Response, Error>) -> RespValue + Send>;

/// How to execute a command. A plan is within `Context::limits`, so it cannot invalidate a request that it is
/// joined into.
pub enum Plan {
    /// One step. It may be joined with those of other commands into one `Multi` (a pipeline, `EXEC`),
    /// or run alone.
    Step { step: TransactionStep, render: RenderOne },
    /// Several steps, at least one, that may be joined as well. There may be more of them (or more bytes)
    /// than one request takes: outside of `EXEC` they are split, in their order.
    Steps { steps: Vec<TransactionStep>, render: RenderAll },
    /// A standalone operation (scan, size, flush, `MSETNX`); not joined with others.
    Operation { operation: Operation, render: RenderOperation },
    /// Several operations one after the other; not joined with others.
    Procedure(Procedure),
    /// Needs the store of scripts first; not joined with others.
    Script(ScriptPlan),
    /// Answered here, without the service.
    Reply(RespValue),
}

/// Several operations one after the other. Other callers may come in between.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Procedure {
    /// `KEYS`: all matching keys, sorted.
    Keys {
        scope: KeyScope,
        /// Glob pattern; `None` for all.
        pattern: Option<Bytes>,
        consistency: Consistency,
    },
    /// `RANDOMKEY`: any key, or nothing if there is none.
    RandomKey { scope: KeyScope, consistency: Consistency },
}

impl std::fmt::Debug for Plan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Plan::Step { step, .. } => f.debug_tuple("Step").field(step).finish(),
            Plan::Steps { steps, .. } => f.debug_tuple("Steps").field(steps).finish(),
            Plan::Operation { operation, .. } => {
                f.debug_tuple("Operation").field(operation).finish()
            }
            Plan::Procedure(procedure) => f.debug_tuple("Procedure").field(procedure).finish(),
            Plan::Script(script) => f.debug_tuple("Script").field(script).finish(),
            Plan::Reply(value) => f.debug_tuple("Reply").field(value).finish(),
        }
    }
}

/// The inputs of a plan, besides the command's arguments.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    pub limits: &'a Limits,
    /// The wall clock in Unix milliseconds. It only decides whether Redis would refuse a time to live, so it may be 0
    /// for a command without the flag `write`. Relative times stay relative to log time.
    pub now_ms: u64,
    pub consistency: Consistency,
    pub database: Database,
}

impl Plan {
    /// The lowest cluster level that has the steps that may be joined with other commands.
    pub fn level(&self) -> Level {
        match self {
            Plan::Step { step, .. } => step.level(),
            Plan::Steps { steps, .. } => level_of(&[], steps),
            Plan::Operation { .. } | Plan::Procedure(_) | Plan::Script(_) | Plan::Reply(_) => {
                Level::ONE
            }
        }
    }

    /// Restricts a command over the whole keyspace to some slots. Any other plan stays as it is, and `slots` is not
    /// called.
    pub fn restrict_to_slots(&mut self, slots: impl FnOnce() -> SlotSet) {
        let restriction = match self {
            Plan::Operation {
                operation:
                    Operation::Scan(ScanRequest { scope, .. }) | Operation::Size { scope, .. },
                ..
            }
            | Plan::Procedure(Procedure::Keys { scope, .. } | Procedure::RandomKey { scope, .. }) => {
                &mut scope.slots
            }
            Plan::Operation { operation: Operation::Flush { slots, .. }, .. } => slots,
            _ => return,
        };
        *restriction = Some(slots());
    }

    pub fn one(
        step: TransactionStep,
        render: impl FnOnce(Result<ShardAnswer, Error>) -> RespValue + Send + 'static,
    ) -> Plan {
        Plan::Step { step, render: Box::new(render) }
    }

    /// Checks the limits of a step, and plans it. For a step whose limits were not checked while it was parsed.
    pub(super) fn checked(
        step: TransactionStep,
        render: impl FnOnce(Result<ShardAnswer, Error>) -> RespValue + Send + 'static,
        context: &Context<'_>,
    ) -> Result<Plan, RespValue> {
        let checked = match &step {
            TransactionStep::Write(command) => command.check(context.limits),
            TransactionStep::Read(query) => query.check(context.limits),
        };
        checked.map(|()| Plan::one(step, render)).map_err(|error| error_reply(&error))
    }

    pub fn many(
        steps: Vec<TransactionStep>,
        render: impl FnOnce(&mut dyn Iterator<Item = Result<ShardAnswer, Error>>) -> RespValue
        + Send
        + 'static,
    ) -> Plan {
        Plan::Steps { steps, render: Box::new(render) }
    }

    pub fn operation(
        operation: Operation,
        render: impl FnOnce(Result<Response, Error>) -> RespValue + Send + 'static,
    ) -> Plan {
        Plan::Operation { operation, render: Box::new(render) }
    }
}
