//! The Raft messages whose form on the wire differs from openraft's.

use openraft::raft::{AppendError, AppendResult, VoteRequest};

use crate::types::{LogId, TypeConfig, Vote};

/// A follower's answer to an append. The leader knows the log ids from its request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendResponse {
    Success,
    /// The follower lacks the entry before those of the append.
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    /// True if the follower took all entries.
    pub fn is_success(self) -> bool {
        self == AppendResponse::Success
    }

    /// openraft's form of the answer to the entries after `prev`, up to `last`. `None` for a conflict without `prev`,
    /// because every log agrees with an empty one.
    pub fn into_result(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            AppendResponse::Success => Ok(last),
            AppendResponse::Conflict => Err(AppendError::Conflict { log_id: prev?, hint: None }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    /// Converts the result of `Raft::append_entries`, which takes all entries or none.
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => AppendResponse::Success,
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        }
    }
}

/// A candidate's request for a vote or a pre-vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestVote {
    pub vote: Vote,
    pub last_log_id: Option<LogId>,
    /// The lease of the previous term has ended, so the voter need not wait for it.
    pub leadership_transfer: bool,
}

impl RequestVote {
    /// The request of an ordinary election.
    #[cfg(any(test, feature = "testing"))]
    pub fn new(vote: Vote, last_log_id: Option<LogId>) -> Self {
        RequestVote { vote, last_log_id, leadership_transfer: false }
    }
}

impl From<VoteRequest<TypeConfig>> for RequestVote {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        RequestVote {
            vote: request.vote,
            last_log_id: request.last_log_id,
            leadership_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}
