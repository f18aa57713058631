//! Builds errors, and reads their rows of the `reasons!` table.

use std::time::Duration;

use super::resource::Resource;
use super::{Error, Outcome, RETRY_AFTER, Reason};
use crate::types::commands::StopCause;
use crate::types::{GroupId, LimitSetting};

impl Reason {
    /// Whether the operation may have been applied.
    pub fn outcome(&self) -> Outcome {
        self.info().outcome
    }

    /// Whether a retry, here or at the hinted node, can succeed without the caller changing anything. An `Unknown`
    /// outcome is retryable only under the same request id.
    pub fn retryable(&self) -> bool {
        self.info().retryable
    }

    /// Short stable name for metrics, logs and the machine-readable detail.
    pub fn name(&self) -> &'static str {
        self.info().name
    }
}

impl From<Reason> for Error {
    fn from(reason: Reason) -> Self {
        Error { reason, retry_after: None, exceeded: None }
    }
}

impl Error {
    /// A limit of this node was reached; `what` names it.
    pub fn exhausted(what: Resource, limit: usize) -> Self {
        let limit = limit as u64;
        Error::from(Reason::ResourceExhausted { what, limit }).retry_after(RETRY_AFTER)
    }

    /// The refusal of a shard that is closed for its recovery.
    pub fn closed(group: GroupId) -> Self {
        Error::from(Reason::ShardClosed { group }).retry_after(RETRY_AFTER)
    }

    /// The error of a script that the node could not run to its end.
    pub fn script_fault(detail: String) -> Self {
        Reason::ScriptStopped { cause: StopCause::Fault, detail }.into()
    }

    /// Records the setting that refused the request.
    pub fn exceeding(mut self, setting: impl Into<LimitSetting>) -> Self {
        self.exceeded = Some(setting.into());
        self
    }

    /// Adds a retry hint.
    pub fn retry_after(mut self, after: Duration) -> Self {
        self.retry_after = Some(after);
        self
    }

    /// Whether the operation may have been applied.
    pub fn outcome(&self) -> Outcome {
        self.reason.outcome()
    }

    /// See `Reason::retryable`.
    pub fn retryable(&self) -> bool {
        self.reason.retryable()
    }
}
