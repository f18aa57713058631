//! Fetches the nodes' status pages and merges them into the cluster's status.

use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::future::join_all;
use http::Method;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::rt::TokioIo;
use raftcache_client::Security;
use raftcache_client::shared::stream::Stream;
use raftcache_core::types::NodeId;
use raftcache_core::types::limits::FRAME_BYTES_MAX;
use serde::{Deserialize, Serialize};

use super::page::{NodeSummary, StatusPage, TableSummary};
use crate::runtime::task::spawn;
use crate::service::NodeStatus;

/// Callers that ask the other nodes at the same time; the next is refused.
pub(super) const GATHERS_MAX: usize = 8;

/// The status of a cluster; the JSON of `raftcache status --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// Newest routing table that any node holds.
    pub table: TableSummary,
    /// One for each node of the table, by id.
    pub nodes: Vec<NodeReport>,
}

/// A node's status, or why it is missing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeReport {
    pub node: NodeId,
    pub status: Option<NodeStatus>,
    pub error: Option<String>,
}

impl ClusterStatus {
    /// Every node answered and is ready, and no alarm is active.
    pub fn healthy(&self) -> bool {
        self.table.alarms.is_empty()
            && self.nodes.iter().all(|report| {
                report.status.as_ref().is_some_and(|s| s.ready && s.move_stalled.is_none())
            })
    }
}

/// Fetches the status of every other node in one node's table, with `ask`. Failures are reported in the result.
pub async fn gather_from<F: Future<Output = anyhow::Result<StatusPage>>>(
    first: StatusPage,
    ask: impl Fn(NodeSummary) -> F,
) -> ClusterStatus {
    let peers = first.table.nodes.iter().filter(|node| node.node != first.status.node);
    let others = join_all(peers.map(|node| {
        let (id, page) = (node.node, ask(node.clone()));
        async move { (id, page.await.map_err(|error| format!("{error:#}"))) }
    }))
    .await;
    let mut table = first.table.clone();
    let mut nodes =
        vec![NodeReport { node: first.status.node, status: Some(first.status), error: None }];
    for (node, page) in others {
        nodes.push(match page {
            Ok(page) if page.status.node != node => {
                let error = format!("its address leads to node {} from here", page.status.node.0);
                NodeReport { node, status: None, error: Some(error) }
            }
            Ok(page) => {
                if page.table.epoch > table.epoch {
                    table = page.table;
                }
                NodeReport { node, status: Some(page.status), error: None }
            }
            Err(error) => NodeReport { node, status: None, error: Some(error) },
        });
    }
    nodes.sort_by_key(|report| report.node);
    ClusterStatus { table, nodes }
}

/// Asks nodes over HTTP, with one connection for each call.
#[derive(Clone, Copy, Debug)]
pub struct HttpClient<'a> {
    pub security: &'a Security,
    pub timeout: Duration,
}

impl HttpClient<'_> {
    /// One node's page.
    ///
    /// # Errors
    /// As `call`; if the node answers something else.
    pub async fn fetch(self, http_addr: &str) -> anyhow::Result<StatusPage> {
        let (code, body) = self.get(http_addr, "/status").await?;
        if code != 200 {
            let problem: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
            let text = String::from_utf8_lossy(&body);
            let detail = problem["detail"].as_str().or(text.lines().next()).unwrap_or("no body");
            bail!("{http_addr} answered {code}: {detail:.200}");
        }
        serde_json::from_slice(&body).with_context(|| format!("{http_addr} sent no status page"))
    }

    /// `GET path`.
    ///
    /// # Errors
    /// As `call`.
    pub async fn get(self, http_addr: &str, path: &str) -> anyhow::Result<(u16, Bytes)> {
        self.call(http_addr, Method::GET, path, Bytes::new()).await
    }

    /// Any call with a JSON body, or none: the code and the body, of at most `FRAME_BYTES_MAX` bytes.
    ///
    /// # Errors
    /// If the node cannot be reached, does not answer in time, or breaks off.
    pub async fn call(
        self,
        http_addr: &str,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> anyhow::Result<(u16, Bytes)> {
        let HttpClient { security, timeout } = self;
        let call = async {
            let socket = Stream::connect(http_addr, security, timeout).await?;
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
            // Its errors reach us through the sender.
            let connection = spawn("status connection", connection);
            let mut request = http::Request::builder()
                .method(method)
                .uri(path)
                .header(http::header::HOST, http_addr)
                .header(http::header::CONNECTION, "close")
                .header(http::header::CONTENT_TYPE, "application/json")
                .body(Full::new(body))?;
            let authorization = security.authorization();
            request
                .headers_mut()
                .extend(authorization.map(|value| (http::header::AUTHORIZATION, value)));
            let response = sender.send_request(request).await?;
            let code = response.status().as_u16();
            let body = Limited::new(response.into_body(), FRAME_BYTES_MAX)
                .collect()
                .await
                .map_err(|error| anyhow::anyhow!("body: {error}"))?;
            connection.abort();
            anyhow::Ok((code, body.to_bytes()))
        };
        tokio::time::timeout(timeout, call)
            .await
            .with_context(|| format!("{http_addr} did not answer in {timeout:?}"))?
            .with_context(|| format!("cannot ask {http_addr}"))
    }
}

/// [`HttpClient::fetch`] in plaintext and without a user.
pub async fn fetch(http_addr: &str, timeout: Duration) -> anyhow::Result<StatusPage> {
    HttpClient { security: &Security::default(), timeout }.fetch(http_addr).await
}

/// [`HttpClient::get`] in plaintext and without a user.
pub async fn http_get(
    http_addr: &str,
    path: &str,
    timeout: Duration,
) -> anyhow::Result<(u16, Bytes)> {
    HttpClient { security: &Security::default(), timeout }.get(http_addr, path).await
}

/// [`HttpClient::call`] in plaintext and without a user.
pub async fn http_call(
    http_addr: &str,
    method: Method,
    path: &str,
    body: Bytes,
    timeout: Duration,
) -> anyhow::Result<(u16, Bytes)> {
    HttpClient { security: &Security::default(), timeout }.call(http_addr, method, path, body).await
}
