//! The TLS handshake of a client port.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prometheus::IntCounter;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::log_limit::LogLimit;
use raftcache_base::tls::{Certificates, ClientProtocol, MaybeTls, PortTls, explain, starts_tls};
use tokio::net::TcpStream;
use tokio::time::timeout_at;

use super::client_identity::ClientIdentity;
use super::wrong_transport::refuse_plaintext;

/// Each cause of failed handshakes is logged once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct ClientHandshake {
    certificates: Arc<Certificates>,
    protocol: ClientProtocol,
    failed: IntCounter,
    warned: LogLimit<String>,
}

impl ClientHandshake {
    pub(super) fn new(
        certificates: Arc<Certificates>,
        protocol: ClientProtocol,
        metrics: &Metrics,
    ) -> Self {
        let failed = metrics.handshakes_failed.with_label_values(&[protocol.name()]);
        ClientHandshake { certificates, protocol, failed, warned: LogLimit::new(WARNING_INTERVAL) }
    }

    /// Returns the stream to serve, and records the name in the client's certificate. A refusal is logged here.
    pub(super) async fn run(
        &self,
        socket: TcpStream,
        client: &ClientIdentity,
        deadline: Instant,
    ) -> io::Result<MaybeTls> {
        let is_mixed = self.certificates.mode(self.protocol) == PortTls::Accept;
        let is_tls = match timeout_at(deadline, starts_tls(&socket)).await {
            // A TLS client speaks at once. A Redis client may stay silent for long.
            Ok(Ok(false)) | Err(_) if is_mixed => return Ok(socket.into()),
            first => first??,
        };
        if !is_tls {
            self.report("it does not use TLS".to_owned(), client.address.get());
            timeout_at(deadline, refuse_plaintext(socket, self.protocol)).await??;
            return Err(io::ErrorKind::InvalidData.into());
        }
        let stream = tokio::select! {
            // The deadline first: an overloaded thread signs nothing for a handshake that cannot finish.
            biased;
            () = tokio::time::sleep_until(deadline) => Err(io::ErrorKind::TimedOut.into()),
            stream = self.certificates.accept_client(self.protocol, socket) => stream,
        };
        let identified = stream.and_then(|stream| {
            if let Some(name) = stream.peer_certificate()?.and_then(|info| info.common_name) {
                client.certificate_name.get_or_init(|| name);
            }
            Ok(stream)
        });
        identified.inspect_err(|error| match error.kind() {
            // No warning: a client that dials several nodes, as the CLI does, drops the slower connections.
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe => self.failed.inc(),
            _ => self.report(explain(error), client.address.get()),
        })
    }

    fn report(&self, reason: String, client: Option<&SocketAddr>) {
        self.failed.inc();
        if self.warned.allows(reason.clone()) {
            let (protocol, client) = (self.protocol.name(), client.map(tracing::field::display));
            tracing::warn!(protocol, client, reason, "TLS handshake with a client failed");
        }
    }
}
