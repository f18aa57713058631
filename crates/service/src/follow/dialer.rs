//! Opens a stream to a node of the source cluster.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use raftcache_base::runtime::secret::Secret;
use raftcache_base::runtime::task;
use raftcache_client::Security;
use raftcache_client::pb;
use raftcache_client::pb::admin_service_client::AdminServiceClient;
use raftcache_client::shared::channel::Channel;
use raftcache_client::shared::stream::TlsFailure;
use serde::{Deserialize, Serialize};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::link_format::CHUNK_BYTES_MAX;

/// The HTTP/2 window of a feeder's connection: 50 MiB/s at a round trip of 80 ms.
const WINDOW_BYTES: u32 = 4 * 1024 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Another cluster's error text reaches this cluster's status and log.
const PROBLEM_CHARS_MAX: usize = 300;

/// The chunks of `Admin::replicate`, or why the stream broke.
pub type LinkStream = BoxStream<'static, Result<Bytes, String>>;

/// The network between two clusters. Simulations replace it.
pub trait SourceDialer: Send + Sync + Debug + 'static {
    /// Calls `Admin::replicate` at `addr`. The caller bounds all waits.
    fn open(
        &self,
        addr: &str,
        access: &SourceAccess,
        request: Bytes,
    ) -> BoxFuture<'static, Result<LinkStream, String>>;
}

/// TLS settings and credentials for the source. The controller stores them as JSON. Certificates and the key are PEM.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SourceAccess {
    pub tls: bool,
    pub cacert: Option<String>,
    /// May include the key.
    pub cert: Option<Secret>,
    pub key: Option<Secret>,
    pub tls_server_name: Option<String>,
    pub user: Option<String>,
    pub password: Option<Secret>,
}

impl SourceAccess {
    /// Empty for plaintext without a user.
    pub(super) fn encode(&self) -> Vec<u8> {
        match *self == SourceAccess::default() {
            true => Vec::new(),
            false => serde_json::to_vec(self).expect("strings are JSON"),
        }
    }

    pub(super) fn decode(stored: &[u8]) -> Option<Self> {
        if stored.is_empty() {
            Some(SourceAccess::default())
        } else {
            serde_json::from_slice(stored).ok()
        }
    }

    /// May read the system's root certificates from disk.
    fn security(self) -> Result<Security, String> {
        let mut all = if self.tls { Security::builder().tls() } else { Security::builder() };
        all = self.cacert.into_iter().fold(all, |all, pem| all.ca_pem(pem));
        all = self.cert.iter().fold(all, |all, pem| all.cert_pem(pem.expose()));
        all = self.key.iter().fold(all, |all, pem| all.key_pem(pem.expose()));
        all = self.tls_server_name.into_iter().fold(all, |all, name| all.server_name(name));
        all = self.user.into_iter().fold(all, |all, name| all.user(name));
        all = self.password.iter().fold(all, |all, password| all.password(password.expose()));
        all.build().map_err(|error| error.message)
    }
}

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
            Code::Unimplemented => "the node cannot be a source; upgrade it".to_owned(),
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
