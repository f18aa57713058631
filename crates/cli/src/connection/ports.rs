//! Detects an address that names the wrong one of a node's ports, so that the error can name the right one.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::transport::frame::MAGIC;
use raftcache_client::Security;
use raftcache_client::pb;
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_client::shared::channel::Channel;
use raftcache_client::shared::stream::{Stream, TlsFailure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::transport::Endpoint;

use crate::exit::Error;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The HTTP port answers this probe, the Redis port refuses it as a GET with too many arguments, and the peer port
/// sends its handshake.
const HTTP_REQUEST: &[u8] = b"GET /live HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n";
/// The HTTP/2 connection preface and an empty SETTINGS frame (RFC 9113, 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// Type of a SETTINGS frame. It follows three bytes of length.
const HTTP2_SETTINGS: u8 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PortKind {
    Grpc,
    Http,
    Resp,
    Peer,
}

impl PortKind {
    fn name(self) -> &'static str {
        match self {
            PortKind::Grpc => "gRPC",
            PortKind::Http => "HTTP",
            PortKind::Resp => "Redis clients",
            PortKind::Peer => "other nodes",
        }
    }

    /// The port's setting and its default numbers.
    fn defaults(self) -> &'static str {
        match self {
            PortKind::Grpc => "listen.grpc, 8080 by default; 8080, 8082, 8084 in raftcache dev",
            PortKind::Http => "listen.http, 8081 by default; 8081, 8083, 8085 in raftcache dev",
            PortKind::Resp => "listen.resp, 7001 by default; 7001, 7002, 7003 in raftcache dev",
            PortKind::Peer => "listen.peer, 9001 by default; 9001, 9002, 9003 in raftcache dev",
        }
    }
}

/// Probes the addresses to explain why no node replies.
pub(crate) async fn explain(
    addrs: &[String],
    security: &Security,
    wanted: PortKind,
) -> Option<Error> {
    let found = join_all(addrs.iter().map(|addr| port_at(addr, security))).await;
    if let Some(error) = wrong_port(addrs, &found, wanted) {
        return Some(error);
    }
    let refused: Option<Vec<&io::Error>> = found.iter().map(|port| port.as_ref().err()).collect();
    let why = (*refused?.last()?).to_string();
    let addrs = addrs.join(", ");
    let hint = "raftcache dev starts a cluster; --addr and RAFTCACHE_ADDR select another";
    Some(Error::Unavailable(format!("no node answers at {addrs}: {why} ({hint})")))
}

/// Fails if an address belongs to another kind of port than `wanted`.
pub(crate) async fn check(
    addrs: &[String],
    security: &Security,
    wanted: PortKind,
) -> Result<(), Error> {
    let found = join_all(addrs.iter().map(|addr| port_at(addr, security))).await;
    wrong_port(addrs, &found, wanted).map_or(Ok(()), Err)
}

fn wrong_port(
    addrs: &[String],
    found: &[io::Result<Option<PortKind>>],
    wanted: PortKind,
) -> Option<Error> {
    let mut found = addrs.iter().zip(found);
    let (addr, port) = found.find_map(|(addr, port)| match port {
        Ok(Some(port)) if *port != wanted => Some((addr, port)),
        _ => None,
    })?;
    let (is, wants, defaults) = (port.name(), wanted.name(), wanted.defaults());
    Some(Error::Usage(format!("{addr} is a port for {is}; use the one for {wants} ({defaults})")))
}

/// The kind of port at an address; `None` if the server is not a raftcache node.
async fn port_at(addr: &str, security: &Security) -> io::Result<Option<PortKind>> {
    match &first_bytes(addr, security, HTTP_REQUEST).await?[..] {
        // The gRPC port answers so, and the HTTP port if it requires TLS.
        b"HTTP/1.1 400" => {}
        answer if answer.starts_with(b"HTTP") => return Ok(Some(PortKind::Http)),
        [b'-' | b'+', ..] => return Ok(Some(PortKind::Resp)),
        answer if *answer == MAGIC => return Ok(Some(PortKind::Peer)),
        _ => {}
    }
    match first_bytes(addr, security, HTTP2_PREFACE).await?[..] {
        [_, _, _, HTTP2_SETTINGS] => Ok(is_grpc(addr, security).await.then_some(PortKind::Grpc)),
        _ => Ok(None),
    }
}

/// Sends `probe` and returns up to four bytes of the reply; of HTTP, the version and the status code.
async fn first_bytes(addr: &str, security: &Security, probe: &[u8]) -> io::Result<Vec<u8>> {
    let mut socket = match Stream::connect(addr, security, PROBE_TIMEOUT).await {
        // The command's own connection reports it.
        Err(error) if TlsFailure::find(&error).is_some() => return Ok(Vec::new()),
        socket => socket?,
    };
    let mut answer = Vec::new();
    let exchange = async {
        socket.write_all(probe).await?;
        socket.flush().await?;
        (&mut socket).take(4).read_to_end(&mut answer).await?;
        socket.take(if answer == b"HTTP" { 8 } else { 0 }).read_to_end(&mut answer).await
    };
    // A closed or silent connection counts as an empty reply.
    let _ = tokio::time::timeout(PROBE_TIMEOUT, exchange).await;
    Ok(answer)
}

/// Calls `Health`, because other servers speak HTTP/2 too.
async fn is_grpc(addr: &str, security: &Security) -> bool {
    let Ok(endpoint) = Endpoint::from_shared(format!("http://{addr}")) else { return false };
    let channel = Channel::lazy(&endpoint.timeout(PROBE_TIMEOUT), security, PROBE_TIMEOUT);
    CacheServiceClient::new(channel).health(pb::HealthRequest {}).await.is_ok()
}
