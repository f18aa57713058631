//! A reply that waits for the results of its command's steps.

use raftcache_core::codec::resp::value::RespValue;
use raftcache_core::types::{Error, Reason, ShardAnswer};

use super::fault::fault;
use super::plan::{RenderAll, RenderOne};

pub(super) enum Pending {
    /// Needs no results.
    Done(RespValue),
    /// Rendered from one result.
    One(RenderOne),
    /// Rendered from this many results.
    All(RenderAll, usize),
}

impl Pending {
    pub(super) fn steps(&self) -> usize {
        match self {
            Pending::Done(_) => 0,
            Pending::One(_) => 1,
            Pending::All(_, steps) => *steps,
        }
    }

    /// Consumes exactly one result for each step, and renders the reply.
    pub(super) fn show(
        self,
        results: &mut impl Iterator<Item = Result<ShardAnswer, Error>>,
    ) -> RespValue {
        match self {
            Pending::Done(value) => value,
            Pending::One(render) => render(results.next().unwrap_or_else(|| Err(lacking()))),
            Pending::All(render, steps) => {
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
pub(super) fn lacking() -> Error {
    Reason::Internal { detail: "a result is missing".to_owned() }.into()
}

/// The reply for an error, or for an answer of the wrong type.
pub(super) fn odd<A>(result: Result<A, Error>) -> RespValue {
    match result {
        Ok(_) => fault(&lacking()),
        Err(error) => fault(&error),
    }
}
