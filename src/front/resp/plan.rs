//! What a data command of Redis becomes: operations, and how their answers are shown.

use raftcache_core::codec::resp::value::RespValue;
use raftcache_core::types::{Consistency, Error, ShardAnswer, TransactionStep};

use super::procedure::Procedure;
use crate::front::FrontLimits;
use crate::service::{Operation, Response};

/// Shows the answer of one step. A closure that captures nothing costs no allocation.
pub type RenderOne = Box<dyn FnOnce(Result<ShardAnswer, Error>) -> RespValue + Send>;

/// Shows the answers of several: takes from the iterator exactly as many as there were steps, in
/// their order, so that the answers of many commands can be shown one after the other.
pub type RenderAll =
    Box<dyn FnOnce(&mut dyn Iterator<Item = Result<ShardAnswer, Error>>) -> RespValue + Send>;

/// Shows the answer of an operation of its own.
pub type RenderOperation = Box<dyn FnOnce(Result<Response, Error>) -> RespValue + Send>;

/// What a command becomes. Everything in it is within `Context::limits`, so no command spoils the
/// request it is joined into.
pub enum Plan {
    /// One step. It may be joined with those of other commands into one `Multi` (a pipeline, `EXEC`),
    /// or run alone.
    Step {
        /// What to do.
        step: TransactionStep,
        /// Shows its answer.
        render: RenderOne,
    },
    /// Several steps, at least one, that may be joined as well. There may be more of them (or more bytes)
    /// than one request takes: outside of `EXEC` they are split, in their order.
    Steps {
        /// What to do.
        steps: Vec<TransactionStep>,
        /// Shows their answers.
        render: RenderAll,
    },
    /// An operation of its own (scan, size, flush, `MSETNX`); not joined with others.
    Operation {
        /// What to do.
        operation: Operation,
        /// Shows its answer.
        render: RenderOperation,
    },
    /// Several operations one after the other; not joined with others.
    Procedure(Procedure),
    /// Answered here, without the service.
    Reply(RespValue),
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
            Plan::Reply(value) => f.debug_tuple("Reply").field(value).finish(),
        }
    }
}

/// What the translation of a command depends on beside its words.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// What the front end accepts.
    pub limits: &'a FrontLimits,
    /// The wall clock, milliseconds since the Unix epoch: decides only whether a deadline is one Redis
    /// would refuse or has come already; what is relative stays relative to log time.
    pub now_ms: u64,
    /// How fresh reads are.
    pub consistency: Consistency,
}

impl Plan {
    /// One step and how its answer is shown.
    pub fn one(
        step: TransactionStep,
        render: impl FnOnce(Result<ShardAnswer, Error>) -> RespValue + Send + 'static,
    ) -> Plan {
        Plan::Step { step, render: Box::new(render) }
    }

    /// Several steps and how their answers are shown.
    pub fn many(
        steps: Vec<TransactionStep>,
        render: impl FnOnce(&mut dyn Iterator<Item = Result<ShardAnswer, Error>>) -> RespValue
        + Send
        + 'static,
    ) -> Plan {
        Plan::Steps { steps, render: Box::new(render) }
    }

    /// An operation of its own and how its answer is shown.
    pub fn operation(
        operation: Operation,
        render: impl FnOnce(Result<Response, Error>) -> RespValue + Send + 'static,
    ) -> Plan {
        Plan::Operation { operation, render: Box::new(render) }
    }
}
