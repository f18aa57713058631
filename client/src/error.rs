//! The error of an operation, and the failure of one attempt.

use std::time::Duration;

use tonic::{Code, Status};

use super::answers::duration;
use crate::shared::error_detail::detail_of;
use crate::shared::stream::TlsFailure;
use crate::{Outcome, pb};

/// A failed operation.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{reason}: {message} ({})", self.words())]
pub struct Error {
    /// Whether the operation may have been applied, now or later (INV-5). A failed read never was.
    pub outcome: Outcome,
    /// Short stable name: one of `docs/reference/errors.md`, or `deadline`, `unreachable`, `lost`, `tls`,
    /// `bad_answer`, `command_error`, `serialize`, `deserialize` or `too_many_in_flight` of the client itself.
    pub reason: String,
    /// A description for people.
    pub message: String,
    /// Field of the request that is at fault, if one is. For a script that a limit has stopped, the limit's setting.
    pub field: String,
    /// Index of the operation that has undone an atomic batch, from 0.
    pub operation: Option<usize>,
    /// How long to wait before a retry, if a node gave a hint.
    pub retry_after: Option<Duration>,
    /// Attempts that were made.
    pub attempts: u32,
}

impl Error {
    fn words(&self) -> &'static str {
        match self.outcome {
            Outcome::Rejected => "not applied",
            Outcome::Unknown => "may have been applied",
        }
    }

    /// A failure of the client itself before anything was sent.
    pub(super) fn rejected(reason: &str, message: impl Into<String>) -> Self {
        Error {
            outcome: Outcome::Rejected,
            reason: reason.to_owned(),
            message: message.into(),
            field: String::new(),
            operation: None,
            retry_after: None,
            attempts: 0,
        }
    }
}

/// The failure of one attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The outcome of this attempt alone.
    pub outcome: Outcome,
    /// The short stable name of the failure. [`Error::reason`] lists the names.
    pub reason: String,
    /// A description of the failure for people.
    pub message: String,
    /// The request's field that is at fault, if one is. For a script that a limit has stopped, the limit's setting.
    pub field: String,
    /// Index of the operation that has undone an atomic batch, from 0.
    pub operation: Option<usize>,
    /// How long to wait before a retry, if the node gave a hint.
    pub retry_after: Option<Duration>,
    /// Whether the request can succeed unchanged later, or at another node.
    pub retryable: bool,
    /// The leader's node id and address, if the answering node knew them.
    pub leader: Option<(u64, String)>,
    /// No answer came: the connection, or the node, is at fault.
    pub silent: bool,
    /// The request was never sent, so the failure says nothing about the node.
    pub unasked: bool,
}

/// Reason of a failure to reach a node at all.
pub(super) const UNREACHABLE: &str = "unreachable";

/// Reason of a refused certificate, or of TLS on one side only.
pub(super) const TLS: &str = "tls";

/// Longest pause that a node may ask for; also keeps any number from overflowing the clock.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(24 * 3_600);

impl Failure {
    /// Nothing came back. `sent` says whether the node may have got it.
    pub fn silent(sent: bool, message: impl Into<String>) -> Self {
        let (outcome, reason) =
            if sent { (Outcome::Unknown, "lost") } else { (Outcome::Rejected, UNREACHABLE) };
        Failure {
            outcome,
            reason: reason.to_owned(),
            message: message.into(),
            field: String::new(),
            operation: None,
            retry_after: None,
            retryable: true,
            leader: None,
            silent: true,
            unasked: false,
        }
    }

    /// TLS failed with one node. Another may have a valid certificate.
    pub fn tls(sent: bool, message: String) -> Self {
        Failure { reason: TLS.to_owned(), ..Failure::silent(sent, message) }
    }

    /// Whether certificates or credentials are at fault.
    pub fn is_of_security(&self) -> bool {
        [TLS, "unauthenticated", "wrong_password", "permission_denied", "protected_mode"]
            .contains(&self.reason.as_str())
    }

    /// The stream closed before the operation was sent. The next attempt opens a new one, possibly to the same node.
    pub fn ended() -> Self {
        let lost = Failure::silent(false, "the stream has ended");
        Failure { silent: false, unasked: true, ..lost }
    }

    /// The deadline passed before the operation was handed to the connection.
    pub fn too_late(message: impl Into<String>) -> Self {
        let lost = Failure::silent(false, message);
        Failure { silent: false, unasked: true, ..lost }
    }

    /// A malformed reply. It came from a node, so the operation may have been applied.
    pub fn bad_answer(message: impl Into<String>) -> Self {
        let lost = Failure::silent(true, message);
        Failure { reason: "bad_answer".to_owned(), retryable: false, silent: false, ..lost }
    }

    /// The client's in-flight limit is reached; nothing was sent.
    pub fn too_many(message: impl Into<String>) -> Self {
        let lost = Failure::silent(false, message);
        let reason = "too_many_in_flight".to_owned();
        Failure { reason, silent: false, unasked: true, ..lost }
    }

    /// Whether a retry may succeed. A time-out before the proposal ends only the attempt, not the operation.
    pub fn again(&self) -> bool {
        self.retryable || self.reason == "deadline_before_propose"
    }

    /// The node reaches no majority of the shard. Behind a partition another one may.
    pub fn is_cut_off(&self) -> bool {
        self.reason == "no_quorum"
    }

    /// Whether the node may have lost leadership: it is silent, has no quorum, or timed out, as a partitioned leader
    /// does before it notices.
    pub fn raises_doubt(&self) -> bool {
        let waited =
            ["no_leader", "read_failed", "deadline_before_propose", "deadline_after_propose"];
        self.silent || self.is_cut_off() || waited.contains(&self.reason.as_str())
    }

    /// A failure that a node reported.
    pub fn told(message: String, detail: pb::ErrorDetail) -> Self {
        use pb::error_detail::Outcome as Wire;
        // What is not surely rejected is unknown.
        let outcome = match detail.outcome() {
            Wire::Rejected => Outcome::Rejected,
            Wire::Unknown | Wire::Unspecified => Outcome::Unknown,
        };
        Failure {
            outcome,
            reason: detail.reason,
            message,
            field: detail.field,
            operation: detail.operation.map(|at| at as usize),
            retry_after: detail.retry_after.map(duration).map(|pause| pause.min(RETRY_AFTER_MAX)),
            retryable: detail.retryable,
            leader: detail.leader.map(|hint| (hint.node_id, hint.grpc_address)),
            silent: false,
            unasked: false,
        }
    }

    /// The failure of a `Pipeline` operation.
    pub fn of_failure(failure: pb::Failure) -> Self {
        match failure.detail {
            Some(detail) => Failure::told(failure.message, detail),
            None => Failure::bad_answer(failure.message),
        }
    }

    /// The failure of a call. A status without our detail came from something between us and the
    /// node, or from this side of the connection.
    pub fn of_status(status: &Status) -> Self {
        if let Some(detail) = detail_of(status) {
            return Failure::told(status.message().to_owned(), detail);
        }
        let sent = !causes(status).any(|error| error.is::<tonic::ConnectError>());
        if let Some(failure) = TlsFailure::of_status(status) {
            return Failure::tls(sent, failure.to_string());
        }
        match status.code() {
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded => {
                Failure::silent(sent, describe(status))
            }
            Code::Internal => Failure::silent(true, describe(status)),
            Code::Unimplemented => {
                let refused = Failure::bad_answer(describe(status));
                Failure { outcome: Outcome::Rejected, ..refused }
            }
            _ => Failure::bad_answer(describe(status)),
        }
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |&error| error.source())
}

/// The message of a status with what caused it: tonic's own says only "transport error".
fn describe(status: &Status) -> String {
    let mut text = status.message().to_owned();
    for more in causes(status).map(ToString::to_string) {
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Security;
    use crate::shared::channel::Channel;

    #[test]
    fn what_no_node_called_rejected_is_unknown() {
        let told = |outcome: i32| {
            let detail = pb::ErrorDetail { outcome, ..pb::ErrorDetail::default() };
            Failure::told(String::new(), detail).outcome
        };
        assert_eq!(told(pb::error_detail::Outcome::Rejected.into()), Outcome::Rejected);
        for outcome in [0, 2, 7] {
            assert_eq!(told(outcome), Outcome::Unknown, "{outcome}");
        }
        for code in [Code::Unavailable, Code::Internal, Code::DeadlineExceeded, Code::Aborted] {
            let failure = Failure::of_status(&Status::new(code, "a proxy's word"));
            assert_eq!(failure.outcome, Outcome::Unknown, "{code:?}");
        }
        let unknown_call = Failure::of_status(&Status::unimplemented("no such call"));
        assert_eq!((unknown_call.outcome, unknown_call.retryable), (Outcome::Rejected, false));
    }

    #[tokio::test]
    async fn a_connection_that_was_never_made_sent_nothing() {
        let endpoint = tonic::transport::Endpoint::from_static("http://127.0.0.1:1");
        let channel = Channel::lazy(&endpoint, &Security::default(), Duration::from_secs(60));
        let mut client = pb::cache_service_client::CacheServiceClient::new(channel);
        let status = client.get(pb::GetRequest::default()).await.unwrap_err();
        let failure = Failure::of_status(&status);
        assert_eq!((failure.outcome, failure.silent), (Outcome::Rejected, true), "{status:?}");
        assert!(failure.message.contains("refused"), "{}", failure.message);
    }
}
