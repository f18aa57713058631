//! Calls to a node over HTTP, in plaintext and without a user.

use std::time::Duration;

use bytes::Bytes;
use http::Method;
use raftcache_cli::connection::http_client::HttpClient;
use raftcache_client::Security;

/// `GET path`: the code and the body.
pub async fn http_get(
    http_addr: &str,
    path: &str,
    timeout: Duration,
) -> anyhow::Result<(u16, Bytes)> {
    http_call(http_addr, Method::GET, path, Bytes::new(), timeout).await
}

/// See [`HttpClient::call`].
pub async fn http_call(
    http_addr: &str,
    method: Method,
    path: &str,
    body: Bytes,
    timeout: Duration,
) -> anyhow::Result<(u16, Bytes)> {
    HttpClient { security: &Security::default(), timeout }.call(http_addr, method, path, body).await
}
