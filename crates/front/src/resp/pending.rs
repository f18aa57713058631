//! A reply that waits for the results of its command's steps.

use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::plan::{RenderAll, RenderOne};
use raftcache_core::types::RespValue;
use raftcache_core::types::{Error, Reason, ShardAnswer};

pub(super) enum PendingReply {
    /// Needs no results.
    Ready(RespValue),
    /// Rendered from one result.
    One(RenderOne),
    /// Rendered from this many results.
    All(RenderAll, usize),
}

impl PendingReply {
    pub(super) fn steps(&self) -> usize {
        match self {
            PendingReply::Ready(_) => 0,
            PendingReply::One(_) => 1,
            PendingReply::All(_, steps) => *steps,
        }
    }

    /// Consumes exactly one result for each step, and renders the reply.
    pub(super) fn render(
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
pub(super) fn missing_result() -> Error {
    Reason::Internal { detail: "a result is missing".to_owned() }.into()
}

/// The reply for an error, or for an answer of the wrong type.
pub(super) fn unexpected_reply<A>(result: Result<A, Error>) -> RespValue {
    match result {
        Ok(_) => error_reply(&missing_result()),
        Err(error) => error_reply(&error),
    }
}
