//! L2: the certificates of a node, and TLS handshakes.

mod certificates;
mod failure;
mod handshake_thread;
mod material;
mod maybe_tls;
mod tls_settings;
mod x509;

pub use certificates::{Certificates, ClientProtocol};
pub use failure::{explain, is_plaintext_reply};
pub use handshake_thread::HandshakeThread;
pub use material::{Error, SettingFile};
pub use maybe_tls::{MaybeTls, TLS_PREFIX, close_gracefully, starts_tls};
pub use tls_settings::{PeerTls, PortTls, TlsSettings};
pub use x509::CertificateInfo;

/// The DNS name that marks a certificate as a node's. Peers verify it instead of the address.
pub const NODE_NAME: &str = "node.raftcache.internal";
