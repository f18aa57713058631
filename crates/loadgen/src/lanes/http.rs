//! HTTP/1.1: `PUT` and `GET /cache/{key}` with raw bytes, one operation at a time on a connection.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use raftcache_client::Security;
use raftcache_client::shared::stream::Stream;
use raftcache_client::shared::task;

use crate::CONNECT_TIMEOUT;
use crate::drive::{Call, Outcome};
use crate::workload::Op;

/// A caller with a connection of its own.
#[derive(Debug)]
pub struct Http {
    /// None while there is no connection.
    sender: Option<SendRequest<Full<Bytes>>>,
    host: String,
    security: Security,
    authorization: Option<HeaderValue>,
}

/// Before another attempt to connect.
const PAUSE: Duration = Duration::from_millis(100);
/// Largest page that is read.
const PAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A page that a node shows, over a connection of its own.
pub async fn page(addr: &str, security: &Security, path: &str) -> anyhow::Result<Bytes> {
    let mut sender = Http::connect(addr, security).await?;
    let mut request = Request::get(path).header(header::HOST, addr).body(Full::default())?;
    request
        .headers_mut()
        .extend(security.authorization().map(|value| (header::AUTHORIZATION, value)));
    let response = sender.send_request(request).await?;
    let code = response.status();
    anyhow::ensure!(code.is_success(), "{addr} answered {code}");
    let body = Limited::new(response.into_body(), PAGE_BYTES_MAX).collect().await;
    Ok(body.map_err(|error| anyhow::anyhow!("{addr}: {error}"))?.to_bytes())
}

impl Http {
    pub async fn open(addr: &str, security: &Security) -> anyhow::Result<Http> {
        Ok(Http {
            sender: Some(Http::connect(addr, security).await?),
            host: addr.to_owned(),
            security: security.clone(),
            authorization: security.authorization(),
        })
    }

    async fn connect(addr: &str, security: &Security) -> anyhow::Result<SendRequest<Full<Bytes>>> {
        let socket = Stream::connect(addr, security, CONNECT_TIMEOUT).await;
        let socket = socket.with_context(|| format!("cannot reach {addr}"))?;
        let (sender, connection) = handshake(TokioIo::new(socket)).await?;
        // Its errors reach us through the sender.
        task::spawn("bench http connection", async move { drop(connection.await) });
        Ok(sender)
    }

    /// The status, and the body of a failure.
    async fn exchange(&mut self, op: Op) -> anyhow::Result<(StatusCode, Bytes)> {
        let key = std::str::from_utf8(&op.key)?;
        let method = if op.value.is_some() { Method::PUT } else { Method::GET };
        let mut request = Request::builder()
            .method(method)
            .uri(format!("/cache/{key}"))
            .header(header::HOST, &self.host)
            .header(header::CONTENT_TYPE, "application/octet-stream")
            .body(Full::new(op.value.unwrap_or_default()))?;
        request
            .headers_mut()
            .extend(self.authorization.clone().map(|value| (header::AUTHORIZATION, value)));
        let mut sender = match self.sender.take() {
            Some(sender) => sender,
            None => Http::connect(&self.host, &self.security).await?,
        };
        sender.ready().await?;
        let response = sender.send_request(request).await?;
        let code = response.status();
        let body = response.into_body().collect().await?;
        // Keep the connection only after a success.
        self.sender = Some(sender);
        Ok((code, if code.is_success() { Bytes::new() } else { body.to_bytes() }))
    }
}

impl Call for Http {
    async fn call(&mut self, op: Op) -> Outcome {
        let read = op.value.is_none();
        match self.exchange(op).await {
            Ok((code, _)) if code.is_success() => Outcome::Done,
            Ok((StatusCode::NOT_FOUND, _)) if read => Outcome::Missed,
            Ok((code, problem)) => Outcome::Failed(format!(
                "answered {code}: {}",
                String::from_utf8_lossy(&problem).trim()
            )),
            Err(error) => {
                tokio::time::sleep(PAUSE).await;
                Outcome::Failed(format!("{error:#}"))
            }
        }
    }
}
