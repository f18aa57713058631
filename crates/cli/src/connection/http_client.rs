//! The HTTP client of the command line.
//!
//! It is hyper-util's client over [`Stream`], and so uses no proxy and follows no redirect. reqwest cannot take such a
//! socket, nor check a certificate against another name than the URL's, as `--tls-server-name` requires.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use futures_util::FutureExt as _;
use http::{Method, Request, Uri, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use raftcache_client::Security;
use raftcache_client::shared::stream::Stream;
use raftcache_core::types::limits::FRAME_BYTES_MAX;

use crate::exit::Error;

/// Asks nodes over HTTP, with one connection for each call.
#[derive(Clone, Copy, Debug)]
pub struct HttpClient<'a> {
    pub security: &'a Security,
    pub timeout: Duration,
}

impl HttpClient<'_> {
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
        self.call_as(self.security.authorization(), http_addr, method, path, body).await
    }

    /// The body of a call under `/admin`, which is empty after a `DELETE`. `needs` says which rights the call needs.
    pub(crate) async fn admin_call(
        self,
        addr: &str,
        method: Method,
        path: &str,
        needs: &str,
    ) -> anyhow::Result<Bytes> {
        let (code, body) = self.call(addr, method, path, Bytes::new()).await?;
        match code {
            200 | 204 => Ok(body),
            401 | 403 => bail!(Error::Usage(format!("{addr} answered {code}: {needs}"))),
            _ => bail!("{addr} answered {code}: {:.200}", String::from_utf8_lossy(&body)),
        }
    }

    /// `call` with another `Authorization` header than that of `security`.
    pub(crate) async fn call_as(
        self,
        authorization: Option<http::HeaderValue>,
        http_addr: &str,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> anyhow::Result<(u16, Bytes)> {
        let (addr, security, timeout) = (http_addr.to_owned(), self.security.clone(), self.timeout);
        let connector = tower::service_fn(move |_: Uri| {
            let (addr, security) = (addr.clone(), security.clone());
            async move { Stream::connect(&addr, &security, timeout).await.map(TokioIo::new) }
                .boxed()
        });
        let mut request = Request::builder()
            .method(method)
            .uri(format!("http://{http_addr}{path}"))
            .header(header::CONNECTION, "close")
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .with_context(|| format!("cannot ask {http_addr}"))?;
        request.headers_mut().extend(authorization.map(|value| (header::AUTHORIZATION, value)));
        let response = Client::builder(TokioExecutor::new()).build(connector).request(request);
        let call = async {
            let (head, body) = response.await?.into_parts();
            let body = Limited::new(body, FRAME_BYTES_MAX).collect().await;
            let body = body.map_err(|error| anyhow!("body: {error}"))?;
            anyhow::Ok((head.status.as_u16(), body.to_bytes()))
        };
        tokio::time::timeout(timeout, call)
            .await
            .with_context(|| format!("{http_addr} did not answer in {timeout:?}"))?
            .map_err(|error| anyhow!("cannot ask {http_addr}: {}", error.root_cause()))
    }
}
