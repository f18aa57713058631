//! Sends `ImportKeys` so that each request is applied once, through any node that answers (INV-6).

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{bail, ensure};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use raftcache_admin_model::{SOURCE_POLICY_METADATA, StatusPage};
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_client::pb::error_detail::Outcome;
use raftcache_client::shared::error_detail::detail_of;
use raftcache_client::shared::sessions::Sessions;
use raftcache_core::types::commands::SourcePolicy;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use super::{RETRY_PAUSE, RETRY_TIME_MAX};
use crate::cluster_clock;
use crate::connection::target::{self, Admin, Target, connect_admin, denial};
use crate::exit::Error;

/// After the first node, the others have this long to answer. An advertised address may be unreachable from here.
const OTHER_NODES_WAIT: Duration = Duration::from_millis(500);
pub(super) const NO_WALL_TIME: &str = "no_wall_time";

/// A node that takes `ImportKeys`.
#[derive(Clone, Debug)]
pub(super) struct ImportNode {
    pub addr: String,
    admin: Admin,
    pub value_bytes_max: usize,
}

impl ImportNode {
    /// At least one node.
    pub async fn find_all(target: &Target, page: &StatusPage) -> anyhow::Result<Vec<Self>> {
        let advertised = page.table.nodes.iter().map(|node| &node.grpc_addr);
        let addrs = BTreeSet::from_iter(target.addrs.iter().chain(advertised));
        let probe = |addr| Box::pin(Self::probe(addr, target, &page.table.cluster_id));
        let mut probes: FuturesUnordered<_> =
            addrs.into_iter().map(String::as_str).map(probe).collect();
        let mut failure = anyhow::Error::from(Error::Unavailable("no node answers".to_owned()));
        while let Some(result) = probes.next().await {
            match result {
                Ok(first) => {
                    let others: Vec<_> =
                        probes.take_until(tokio::time::sleep(OTHER_NODES_WAIT)).collect().await;
                    return Ok([first].into_iter().chain(others.into_iter().flatten()).collect());
                }
                Err(error) if matches!(failure.downcast_ref(), Some(Error::Unavailable(_))) => {
                    failure = error
                }
                // A node that is down must not hide a missing right.
                Err(_) => {}
            }
        }
        Err(failure)
    }

    async fn probe(addr: &str, target: &Target, cluster_id: &str) -> anyhow::Result<Self> {
        let asked_at = now();
        let page = target::page(addr, target).await?;
        let is_member = page.table.cluster_id == cluster_id;
        ensure!(is_member, Error::Unavailable(format!("{addr} belongs to another cluster")));
        cluster_clock::observe(&page, asked_at);
        let mut admin = connect_admin(addr, target, target.timeout).await?;
        let answer = admin.import_keys(pb::ImportKeysRequest::default()).await;
        let answer = answer.map_err(|status| {
            denial(addr, &status).unwrap_or_else(|| target::refused(&status, "imported"))
        })?;
        let value_bytes_max = answer.get_ref().value_bytes_max as usize;
        Ok(ImportNode { addr: addr.to_owned(), admin, value_bytes_max })
    }
}

/// Has one request in flight.
#[derive(Debug)]
pub(super) struct ImportSession {
    /// Requests go to the first.
    nodes: Vec<ImportNode>,
    timeout: Duration,
    sessions: Sessions,
}

impl ImportSession {
    pub fn new(nodes: Vec<ImportNode>, timeout: Duration) -> Self {
        ImportSession { nodes, timeout, sessions: Sessions::default() }
    }

    /// One result for each entry. A retry has all entries, because a shard remembers its reply by their positions. A
    /// failure has the outcome `Unknown` if an earlier attempt may have written the entry (INV-5).
    pub async fn send(
        &mut self,
        mut message: pb::ImportKeysRequest,
        policy: SourcePolicy,
    ) -> anyhow::Result<Vec<pb::ImportKeyResult>> {
        let mut ticket = self.sessions.take().expect("no other request is in flight");
        let (began, count) = (now(), message.entries.len());
        let mut known = vec![EntryAttempts::default(); count];
        loop {
            message.request_id = Some(ticket.attempt());
            let mut request = Request::new(message.clone());
            request.set_timeout(self.timeout);
            request
                .metadata_mut()
                .insert(SOURCE_POLICY_METADATA, MetadataValue::from_static(policy.name()));
            let ImportNode { addr, admin, .. } = &mut self.nodes[0];
            let results = match admin.import_keys(request).await {
                Ok(answer) => answer.into_inner().results,
                Err(status) => match denial(addr, &status) {
                    Some(denial) => bail!(denial),
                    None => vec![failed_call(&status); count],
                },
            };
            ensure!(
                results.len() == count,
                "{addr} answers {count} keys with {} results",
                results.len()
            );
            let mut problem = None;
            for (entry, result) in known.iter_mut().zip(results) {
                problem = entry.record(result).or(problem);
            }
            let Some(problem) = problem else {
                return Ok(known.into_iter().filter_map(|entry| entry.result).collect());
            };
            ensure!(
                now() - began < RETRY_TIME_MAX,
                Error::Unavailable(format!("{addr}: {problem}"))
            );
            self.nodes.rotate_left(1);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

#[derive(Clone, Default)]
struct EntryAttempts {
    may_be_written: bool,
    /// Once it is final.
    result: Option<pb::ImportKeyResult>,
}

impl EntryAttempts {
    /// Returns the problem if the entry needs another attempt.
    fn record(&mut self, mut result: pb::ImportKeyResult) -> Option<String> {
        if self.result.is_some() {
            return None;
        }
        if let Some(pb::Failure { message, detail, .. }) = &mut result.failure {
            let detail = detail.get_or_insert_default();
            self.may_be_written |= detail.outcome() != Outcome::Rejected;
            // Only apply refuses for lack of a wall time, after it has looked for the request id.
            if detail.reason != NO_WALL_TIME {
                if detail.retryable || detail.reason == "deadline_before_propose" {
                    return Some(std::mem::take(message));
                }
                if self.may_be_written {
                    detail.set_outcome(Outcome::Unknown);
                }
            }
        }
        self.result = Some(result);
        None
    }
}

fn failed_call(status: &Status) -> pb::ImportKeyResult {
    let mut message = status.message().to_owned();
    let detail = detail_of(status).unwrap_or_else(|| match status.code() {
        Code::OutOfRange => {
            message += " (clients.message_max)";
            pb::ErrorDetail {
                outcome: Outcome::Rejected.into(),
                reason: "too_large".to_owned(),
                ..Default::default()
            }
        }
        _ => pb::ErrorDetail { retryable: true, ..Default::default() },
    });
    let failure = pb::Failure { code: status.code().into(), message, detail: Some(detail) };
    pb::ImportKeyResult { failure: Some(failure), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_after_a_lost_attempt_is_unknown_and_final() {
        let (lost, refusal) = (Status::unavailable("reset"), Status::out_of_range("too long"));
        for (lost_attempts, outcome) in [(0, Outcome::Rejected), (2, Outcome::Unknown)] {
            let mut entry = EntryAttempts::default();
            for _ in 0..lost_attempts {
                assert_eq!(entry.record(failed_call(&lost)).as_deref(), Some("reset"));
            }
            assert_eq!(
                [&refusal, &lost].map(|status| entry.record(failed_call(status))),
                [None, None]
            );
            assert_eq!(entry.result.unwrap().failure.unwrap().detail.unwrap().outcome(), outcome);
        }
    }
}
