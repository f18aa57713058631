//! The retries that a gRPC library makes by itself, under a policy such as `proto/service_config.json` (gRFC A6).
//!
//! A library repeats a call after `UNAVAILABLE`, which is also what a broken connection gives. The first attempt may have
//! been applied then. So a write without an idempotency key or a request id never runs as a retry (INV-6). Its other failures
//! tell the library not to retry, so that the caller learns their true outcome.
//!
//! The service config has no health check. A node is not ready while one shard lacks a quorum, and the channel would
//! then serve no key.

use http::{HeaderMap, HeaderName, HeaderValue};
use raftcache_client::shared::retry_rules::ignores_request_id;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::command_table;
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::redis::server::ServerCommand;
use raftcache_core::types::{Error, Outcome, Reason};
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::error_status::{self, PUSHBACK};
use crate::front_end::Checked;
use crate::generic_call::GenericCall;
use crate::idempotency;
use crate::overload_wait::WaitRule;

/// Libraries add it to every attempt but the first.
static PREVIOUS_ATTEMPTS: HeaderName = HeaderName::from_static("grpc-previous-rpc-attempts");

/// Two refusals under heavy overload still send a call to other nodes. A library then has at most three attempts left.
const ATTEMPTS_BEFORE_WAIT: u32 = 2;

/// The pushback after each attempt at a stopping node, in milliseconds. Together they outlast `shutdown.quiet`, in which
/// a library still uses the connection. Its own pauses are random, and may all be short.
const STOPPING_PUSHBACKS_MS: [u32; 4] = [100, 300, 900, 2700];

fn previous_attempts(headers: &HeaderMap) -> u32 {
    // A count that cannot be read is that of some retry.
    let parse = |count: &HeaderValue| count.to_str().ok()?.parse::<u32>().ok();
    headers.get(&PREVIOUS_ATTEMPTS).map_or(0, |count| parse(count).unwrap_or(1))
}

pub(super) fn wait_rule(metadata: &MetadataMap) -> WaitRule {
    let is_late = previous_attempts(metadata.as_ref()) >= ATTEMPTS_BEFORE_WAIT;
    if is_late { WaitRule::AmongMany } else { WaitRule::AmongFew }
}

/// The outcome of all attempts of a write, of which the caller sees only the last (INV-5). Its refusal speaks for the others
/// only if the request is invalid, or if a shard would have remembered it as the first reply.
fn outcome_of_all(headers: &HeaderMap, error: &Error) -> Outcome {
    let is_of_request = matches!(
        error.reason,
        Reason::InvalidArgument { .. }
            | Reason::TooLarge { .. }
            | Reason::NotInteger
            | Reason::Overflow
            | Reason::NotFloat
            | Reason::NotFinite
            | Reason::WrongKind
            | Reason::OutdatedToken
            | Reason::ScriptStopped { .. }
    );
    if is_of_request || previous_attempts(headers) == 0 {
        error.outcome()
    } else {
        Outcome::Unknown
    }
}

/// The status of a call that is refused before its message is looked at, so it may be a write.
pub(super) fn early_status(headers: &HeaderMap, error: &Error, table: &RoutingTable) -> Status {
    error_status::status_with_outcome(error, outcome_of_all(headers, error), table)
}

fn has_effect(row: &Row) -> bool {
    row.writes
        || row.runs_writing_script()
        || matches!(row.run, Run::Server(ServerCommand::Publish(_)))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CallKind {
    /// A read, or an invalid request.
    Harmless,
    KeyedWrite,
    KeylessWrite,
}

/// One attempt of a unary call.
#[derive(Debug)]
pub(super) struct CallAttempt<'a> {
    headers: &'a HeaderMap,
    kind: CallKind,
}

impl<'a> CallAttempt<'a> {
    pub(super) fn new(metadata: &'a MetadataMap) -> Self {
        CallAttempt { headers: metadata.as_ref(), kind: CallKind::Harmless }
    }

    /// Gives an operation its identity.
    ///
    /// # Errors
    /// If its key is malformed, or it is the retry of a write without one.
    pub(super) fn admit(&mut self, checked: Checked) -> Result<Checked, Error> {
        let (operation, request_id) = idempotency::identify(self.headers, checked)?;
        if idempotency::is_write(&operation) {
            self.admit_write(request_id.is_some())?;
        }
        Ok((operation, request_id))
    }

    /// [`Self::admit`] for a Redis command.
    pub(super) fn admit_call(&mut self, call: GenericCall) -> Result<GenericCall, Error> {
        if ignores_request_id(&call.args) {
            return self.admit_write(false).map(|()| call);
        }
        if !matches!(command_table::resolve(&call.args), Some(Ok(row)) if has_effect(row)) {
            return Ok(call);
        }
        let call = idempotency::identify_call(self.headers, call)?;
        self.admit_write(call.request_id.is_some()).map(|()| call)
    }

    fn admit_write(&mut self, has_id: bool) -> Result<(), Error> {
        self.kind = if has_id { CallKind::KeyedWrite } else { CallKind::KeylessWrite };
        if has_id || !self.is_retry() {
            return Ok(());
        }
        let detail = "the gRPC library has retried a write that lacks or ignores the metadata idempotency-key, so the retry was not run";
        Err(Reason::Lost { detail: detail.to_owned() }.into())
    }

    fn is_retry(&self) -> bool {
        previous_attempts(self.headers) > 0
    }

    /// The status of the failed attempt.
    pub(super) fn status(&self, error: &Error, table: &RoutingTable) -> Status {
        let outcome = match self.kind {
            CallKind::Harmless => error.outcome(),
            CallKind::KeyedWrite | CallKind::KeylessWrite => outcome_of_all(self.headers, error),
        };
        let mut status = error_status::status_with_outcome(error, outcome, table);
        // A full shard shares its code with overload.
        if self.kind == CallKind::KeylessWrite || error.reason == Reason::OutOfMemory {
            status.metadata_mut().insert(PUSHBACK, MetadataValue::from_static("-1"));
        } else if error.reason == Reason::Stopping
            && let Some(&ms) = STOPPING_PUSHBACKS_MS.get(previous_attempts(self.headers) as usize)
        {
            status.metadata_mut().insert(PUSHBACK, MetadataValue::from(ms));
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use raftcache_core::types::{Command, Consistency, Get, Increment, Query, Resource};
    use raftcache_service::Operation;

    use super::*;

    const KEY: (&str, &str) = ("idempotency-key", "a");
    const RETRY: (&str, &str) = ("grpc-previous-rpc-attempts", "1");

    /// The reason, the outcome and the pushback of an attempt that meets an overloaded node.
    fn overloaded(operation: &Operation, given: &[(&'static str, &'static str)]) -> [String; 3] {
        let mut metadata = MetadataMap::new();
        for (name, value) in given {
            metadata.insert(*name, MetadataValue::from_static(value));
        }
        let mut attempt = CallAttempt::new(&metadata);
        let refusal = attempt.admit((operation.clone(), None)).err();
        let error = refusal.unwrap_or_else(|| Error::exhausted(Resource::Requests, 1));
        let status = attempt.status(&error, &RoutingTable::default());
        ["raftcache-reason", "raftcache-outcome", PUSHBACK]
            .map(|name| status.metadata().get(name).unwrap().to_str().unwrap().to_owned())
    }

    /// INV-5 and INV-6.
    #[test]
    fn a_library_retries_only_reads_and_keyed_writes() {
        let key = Bytes::from_static(b"k");
        let read = Operation::read(Query::Get(Get { key: key.clone() }), Consistency::Linearizable);
        let write = Command::Increment(Increment { key, delta: 1, new_ttl_ms: None }).into();
        assert_eq!(overloaded(&read, &[RETRY]), ["resource_exhausted", "rejected", "100"]);
        assert_eq!(overloaded(&write, &[KEY]), ["resource_exhausted", "rejected", "100"]);
        assert_eq!(overloaded(&write, &[KEY, RETRY]), ["resource_exhausted", "unknown", "100"]);
        assert_eq!(overloaded(&write, &[]), ["resource_exhausted", "rejected", "-1"]);
        assert_eq!(overloaded(&write, &[RETRY]), ["lost", "unknown", "-1"]);
    }

    #[test]
    fn the_attempts_of_a_library_outlast_a_stopping_node() {
        let pushback = |previous: u32| {
            let mut metadata = MetadataMap::new();
            metadata.insert(RETRY.0, MetadataValue::from(previous));
            let stopping = Reason::Stopping.into();
            let status = CallAttempt::new(&metadata).status(&stopping, &RoutingTable::default());
            let ms = status.metadata().get(PUSHBACK).unwrap().to_str().unwrap().parse().unwrap();
            Duration::from_millis(ms)
        };
        let before_fourth: Duration = (0..3).map(pushback).sum();
        assert!(before_fourth > crate::FrontLimits::default().shutdown.quiet);
    }

    /// INV-5: the password may have changed after the first attempt was applied.
    #[test]
    fn only_a_fault_of_the_request_rejects_all_attempts() {
        let retry = HeaderMap::from_iter([(PREVIOUS_ATTEMPTS.clone(), HeaderValue::from(1))]);
        let outcome = |headers: &HeaderMap, reason: Reason| outcome_of_all(headers, &reason.into());
        assert_eq!(outcome(&HeaderMap::new(), Reason::WrongPassword), Outcome::Rejected);
        assert_eq!(outcome(&retry, Reason::WrongPassword), Outcome::Unknown);
        assert_eq!(outcome(&retry, Reason::OutOfMemory), Outcome::Unknown);
        assert_eq!(outcome(&retry, Reason::NotInteger), Outcome::Rejected);
    }

    #[test]
    fn a_command_is_retried_if_it_has_no_effect_or_honours_its_key() {
        let is_run = |line: &'static str, given: &[(&'static str, &'static str)]| {
            let mut metadata = MetadataMap::new();
            for (name, value) in given {
                metadata.insert(*name, MetadataValue::from_static(value));
            }
            let call = GenericCall {
                args: line.split(' ').map(Bytes::from).collect(),
                request_id: None,
                consistency: Consistency::Linearizable,
                database: Default::default(),
            };
            CallAttempt::new(&metadata).admit_call(call).is_ok()
        };
        for line in ["GET k", "TIME", "ACL WHOAMI", "SCRIPT EXISTS a", "FUNCTION LIST"] {
            assert!(is_run(line, &[RETRY]), "{line}");
        }
        for line in ["INCR k", "EVAL a 0", "FCALL f 0", "PUBLISH c m"] {
            assert!(is_run(line, &[KEY, RETRY]) && !is_run(line, &[RETRY]), "{line}");
        }
        for line in ["FUNCTION FLUSH", "ACL DELUSER u"] {
            assert!(is_run(line, &[KEY]) && !is_run(line, &[KEY, RETRY]), "{line}");
        }
    }
}
