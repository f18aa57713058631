//! Lowers a plan to steps and a reply that waits for their results: for pipelines, `EXEC`, `Call` and scripts.

use super::{Plan, Procedure, RenderAll, RenderOne, RenderOperation};
use crate::redis::error_reply::error_reply;
use crate::redis::scripts::ScriptPlan;
use crate::types::request::Operation;
use crate::types::{Error, Reason, RespValue, ShardAnswer, TransactionStep};

/// A plan without its steps. All but `Joined` are as in [`Plan`], and run alone.
pub enum Lowered {
    Joined(PendingReply),
    Operation(Operation, RenderOperation),
    Procedure(Procedure),
    Script(ScriptPlan),
}

impl Plan {
    /// The steps that may be joined with those of other commands.
    pub fn steps(&self) -> &[TransactionStep] {
        match self {
            Plan::Step { step, .. } => std::slice::from_ref(step),
            Plan::Steps { steps, .. } => steps,
            Plan::Operation { .. } | Plan::Procedure(_) | Plan::Script(_) | Plan::Reply(_) => &[],
        }
    }

    /// Appends the plan's steps to `joined`.
    pub fn lower(self, joined: &mut Vec<TransactionStep>) -> Lowered {
        match self {
            Plan::Reply(value) => Lowered::Joined(PendingReply::Ready(value)),
            Plan::Step { step, render } => {
                joined.push(step);
                Lowered::Joined(PendingReply::One(render))
            }
            Plan::Steps { steps, render } => {
                let count = steps.len();
                match joined.capacity() {
                    0 => *joined = steps,
                    _ => joined.extend(steps),
                }
                Lowered::Joined(PendingReply::All(render, count))
            }
            Plan::Operation { operation, render } => Lowered::Operation(operation, render),
            Plan::Procedure(procedure) => Lowered::Procedure(procedure),
            Plan::Script(script) => Lowered::Script(script),
        }
    }
}

/// A reply that waits for the results of its command's steps.
pub enum PendingReply {
    /// Needs no results.
    Ready(RespValue),
    /// Rendered from one result.
    One(RenderOne),
    /// Rendered from this many results.
    All(RenderAll, usize),
}

impl PendingReply {
    #[inline]
    pub fn steps(&self) -> usize {
        match self {
            PendingReply::Ready(_) => 0,
            PendingReply::One(_) => 1,
            PendingReply::All(_, steps) => *steps,
        }
    }

    /// Consumes exactly one result for each step, and renders the reply.
    #[inline]
    pub fn render(
        self,
        results: &mut impl Iterator<Item = Result<ShardAnswer, Error>>,
    ) -> RespValue {
        match self {
            PendingReply::Ready(value) => value,
            PendingReply::One(render) => {
                render(results.next().unwrap_or_else(|| Err(missing_result())))
            }
            PendingReply::All(render, steps) => {
                let mut own = results.by_ref().take(steps);
                let value = render(&mut own);
                // Skip the results that the renderer left, which belong to this command.
                own.for_each(drop);
                value
            }
        }
    }
}

/// The internal error for fewer results than steps.
pub fn missing_result() -> Error {
    Reason::Internal { detail: "a result is missing".to_owned() }.into()
}

/// The reply for an error, or for an answer of the wrong type.
pub fn unexpected_reply<A>(result: Result<A, Error>) -> RespValue {
    match result {
        Ok(_) => error_reply(&missing_result()),
        Err(error) => error_reply(&error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Get, Query, Reply};

    #[test]
    fn joined_plans_keep_their_order_and_take_only_their_own_results() {
        let get = |key: &'static str| TransactionStep::Read(Query::Get(Get { key: key.into() }));
        let plans = [
            Plan::many(vec![get("a"), get("b")], |_| RespValue::Null),
            Plan::Reply(RespValue::OK),
            Plan::one(get("c"), |result| RespValue::Integer(result.is_ok().into())),
        ];
        let mut steps = Vec::new();
        let lowered = plans.map(|plan| plan.lower(&mut steps));
        assert_eq!(steps, ["a", "b", "c"].map(get));
        let mut results =
            [Err(missing_result()), Err(missing_result()), Ok(Reply::Done.into())].into_iter();
        let replies = lowered.map(|lowered| match lowered {
            Lowered::Joined(reply) => reply.render(&mut results),
            _ => panic!("no plan runs alone"),
        });
        assert_eq!(replies, [RespValue::Null, RespValue::OK, RespValue::Integer(1)]);
    }
}
