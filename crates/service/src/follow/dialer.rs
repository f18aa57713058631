//! Opens a stream to a node of the source cluster.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use raftcache_base::runtime::task;
use raftcache_client::pb;
use raftcache_client::pb::admin_service_client::AdminServiceClient;
use raftcache_client::shared::channel::Channel;
use raftcache_client::shared::stream::TlsFailure;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::link_format::CHUNK_BYTES_MAX;
use crate::control::source_dialer::{LinkStream, SourceAccess, SourceDialer};

/// The HTTP/2 window of a feeder's connection: 50 MiB/s at a round trip of 80 ms.
const WINDOW_BYTES: u32 = 4 * 1024 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Another cluster's error text reaches this cluster's status and log.
const PROBLEM_CHARS_MAX: usize = 300;
/// Replaces the source's advice of `--tls`, which in `follow start` applies to the connection to the follower.
const SOURCE_NEEDS_TLS: &str = "the source requires TLS: use --source-cacert, or --source-tls for the system's CAs \
    (cacert or tls in the API)";

/// Gives each stream its own connection, so that a lost packet or a slow shard delays no other shard.
#[derive(Clone, Copy, Debug)]
pub struct GrpcDialer;

impl SourceDialer for GrpcDialer {
    fn open(
        &self,
        addr: &str,
        access: &SourceAccess,
        request: Bytes,
    ) -> BoxFuture<'static, Result<LinkStream, String>> {
        call(format!("http://{addr}"), access.clone(), request).boxed()
    }
}

async fn call(uri: String, access: SourceAccess, request: Bytes) -> Result<LinkStream, String> {
    let security = task::spawn_blocking(|| access.security()).await;
    let security = security.map_err(|error| error.to_string())??;
    let endpoint = Endpoint::from_shared(uri)
        .map_err(|error| error.to_string())?
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let mut client = AdminServiceClient::new(Channel::lazy(&endpoint, &security, CONNECT_TIMEOUT))
        .max_decoding_message_size(2 * CHUNK_BYTES_MAX);
    let chunks = client.replicate(pb::ReplicateRequest { request }).await.map_err(|status| {
        let problem = problem_of(&status);
        match status.code() {
            _ if !security.has_tls() && TlsFailure::of_status(&status).is_some() => {
                SOURCE_NEEDS_TLS.to_owned()
            }
            Code::Unknown | Code::Internal | Code::Cancelled if !security.has_tls() => {
                format!("{problem}; the port may need TLS, or may not serve gRPC")
            }
            _ => problem,
        }
    })?;
    Ok(chunks
        .into_inner()
        .map_ok(|message| message.chunk)
        .map_err(|status| problem_of(&status))
        .boxed())
}

/// The innermost cause: tonic's own message is only "transport error".
fn problem_of(status: &Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    let text = match (TlsFailure::of_status(status), causes.last()) {
        (Some(failure), _) => failure.to_string(),
        (None, Some(cause)) => cause.to_string(),
        (None, None) => status.message().to_owned(),
    };
    text.chars().filter(|c| !c.is_control()).take(PROBLEM_CHARS_MAX).collect()
}
