//! The certificates in use: handshakes with them, and their reload.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::failure::not_a_node;
use super::material::{Error, Material, PemFiles, node_name};
use super::{CertificateInfo, MaybeTls, PortTls, TlsSettings, close_gracefully};
use crate::metrics::Metrics;
use crate::runtime::clock::{Clock as _, SystemClock};
use crate::runtime::log_limit::LogLimit;
use crate::runtime::task;

/// The files are read and compared, because neither their times nor inotify show every swap of a symlink.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);
/// rustls alone reads 4 KiB a system call. Clients are too many to give each such a buffer.
const PEER_READ_BYTES: usize = 64 * 1024;
/// How long the other side has to read the alert of a failed handshake.
const ALERT_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientProtocol {
    Resp,
    Grpc,
    Http,
}

impl ClientProtocol {
    /// Name in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            ClientProtocol::Resp => "resp",
            ClientProtocol::Grpc => "grpc",
            ClientProtocol::Http => "http",
        }
    }
}

pub struct Certificates {
    settings: TlsSettings,
    /// parking_lot: never held across an await.
    current: RwLock<Arc<Material>>,
}

impl Certificates {
    /// Reads and checks the files; `None` without `tls.cert`. Blocks on the device.
    pub fn load(settings: &TlsSettings) -> Result<Option<Arc<Self>>, Error> {
        if !settings.has_cert() {
            return Ok(None);
        }
        let material = Material::new(PemFiles::read(settings)?, settings, now_s())?;
        let current = RwLock::new(Arc::new(material));
        Ok(Some(Arc::new(Certificates { settings: settings.clone(), current })))
    }

    pub fn settings(&self) -> &TlsSettings {
        &self.settings
    }

    /// The effective mode of a client port.
    pub fn mode(&self, protocol: ClientProtocol) -> PortTls {
        self.settings.port_mode(match protocol {
            ClientProtocol::Resp => self.settings.resp,
            ClientProtocol::Grpc => self.settings.grpc,
            ClientProtocol::Http => self.settings.http,
        })
    }

    /// For `cert` and `ca`, the certificate whose expiry matters.
    pub fn expiring(&self) -> Vec<(&'static str, CertificateInfo)> {
        self.current().expiring.clone()
    }

    /// Whether the node's certificate names `host`, as a client checks it.
    pub fn is_valid_for(&self, host: &str) -> bool {
        match (ParsedCertificate::try_from(&self.current().leaf), host.try_into()) {
            (Ok(leaf), Ok(name)) => verify_server_name(&leaf, &name).is_ok(),
            _ => false,
        }
    }

    fn current(&self) -> Arc<Material> {
        Arc::clone(&self.current.read())
    }

    fn of_peers(&self) -> io::Result<(Arc<ServerConfig>, Arc<ClientConfig>)> {
        self.current().peer.clone().ok_or_else(|| io::Error::other("tls.peer is off"))
    }

    pub async fn accept_client(
        &self,
        protocol: ClientProtocol,
        socket: TcpStream,
    ) -> io::Result<MaybeTls> {
        let current = self.current();
        let config = match protocol {
            ClientProtocol::Resp => &current.resp,
            ClientProtocol::Grpc => &current.grpc,
            ClientProtocol::Http => &current.http,
        };
        // Every read bypasses a buffer of one byte.
        accept(Arc::clone(config), BufReader::with_capacity(1, socket)).await
    }

    /// Succeeds only if the other side has a node certificate.
    pub async fn accept_peer(&self, socket: TcpStream) -> io::Result<MaybeTls> {
        let socket = BufReader::with_capacity(PEER_READ_BYTES, socket);
        require_node(accept(self.of_peers()?.0, socket).await?)
    }

    /// Succeeds only if the other side has a node certificate.
    pub async fn connect_peer(&self, socket: TcpStream) -> io::Result<MaybeTls> {
        let socket = BufReader::with_capacity(PEER_READ_BYTES, socket);
        let connector = TlsConnector::from(self.of_peers()?.1);
        let stream = Box::pin(connector.connect(node_name(), socket)).await?;
        require_node(MaybeTls::Tls(Box::new(stream.into())))
    }

    /// Reloads the files when they change, and reports their expiry. Runs until it is dropped.
    pub fn watch(self: Arc<Self>, metrics: Arc<Metrics>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (warned, mut previous, mut problem) = (LogLimit::new(WARNING_INTERVAL), None, None);
            loop {
                for (file, info) in &self.current().expiring {
                    metrics.tls_expiry.with_label_values(&[file]).set(info.not_after_s);
                    metrics.tls_lifetime.with_label_values(&[file]).set(info.lifetime_s());
                    if let Some(warning) = info.expiry_warning(now_s())
                        && warned.allows(warning.clone())
                    {
                        tracing::warn!("tls.{file}: {warning}");
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                let (this, before) = (Arc::clone(&self), previous.take());
                let poll = task::spawn_blocking(move || {
                    let read = PemFiles::read(&this.settings);
                    // Two equal reads: files that are being written may be valid and incomplete.
                    let is_settled = before.as_ref() == Some(&read);
                    (is_settled.then(|| this.reload(read.clone()?)), read)
                });
                // The panic hook has logged a panic.
                let Ok((reloaded, read)) = poll.await else { continue };
                previous = Some(read);
                let Some(reloaded) = reloaded else { continue };
                if let Err(error) = &reloaded
                    && (warned.allows(error.to_string()) || problem.as_ref() != Some(error))
                {
                    tracing::warn!(%error, "the new TLS files are unusable; the node keeps the old ones");
                }
                problem = reloaded.err();
                metrics.tls_reload_failing.set(problem.is_some().into());
            }
        })
    }

    fn reload(&self, files: PemFiles) -> Result<(), Error> {
        if files != self.current().files {
            let material = Arc::new(Material::new(files, &self.settings, now_s())?);
            *self.current.write() = material;
            tracing::info!("TLS files reloaded");
        }
        Ok(())
    }
}

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificates").field("settings", &self.settings).finish_non_exhaustive()
    }
}

async fn accept(config: Arc<ServerConfig>, socket: BufReader<TcpStream>) -> io::Result<MaybeTls> {
    let (error, socket) =
        match Box::pin(TlsAcceptor::from(config).accept(socket).into_fallible()).await {
            Ok(stream) => return Ok(MaybeTls::Tls(Box::new(stream.into()))),
            Err(failed) => failed,
        };
    drop(tokio::time::timeout(ALERT_TIMEOUT, close_gracefully(socket.into_inner().into())).await);
    Err(error)
}

fn require_node(stream: MaybeTls) -> io::Result<MaybeTls> {
    match stream.peer_certificate()? {
        Some(info) if info.is_node => Ok(stream),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, not_a_node())),
    }
}

fn now_s() -> i64 {
    SystemClock.wall_us() / 1_000_000
}
