//! Section `tls`.

use std::path::PathBuf;

use raftcache_core::section;
use serde::{Deserialize, Serialize};

section! {
    /// The node's PEM files, and the ports that use them.
    pub struct TlsSettings {
        /// The node's certificate and its chain, in PEM.
        cert: PathBuf = PathBuf::new();
        /// Its private key. If empty, the key is in `tls.cert`.
        key: PathBuf = PathBuf::new();
        /// The CAs that sign node and client certificates.
        ca: PathBuf = PathBuf::new();
        /// TLS on both Redis ports. `auto` means `on` if `tls.cert` is set. Allowed: `auto`, `off`, `accept`, `on`,
        /// `mutual`.
        resp: PortTls = PortTls::Auto;
        /// As `tls.resp`, for the gRPC port. Allowed: `auto`, `off`, `accept`, `on`, `mutual`.
        grpc: PortTls = PortTls::Auto;
        /// As `tls.resp`, for the HTTP port, including probes and metrics. Allowed: `auto`, `off`, `accept`, `on`,
        /// `mutual`.
        http: PortTls = PortTls::Auto;
        /// Mutual TLS between nodes. `auto` means `require` if `tls.cert` and `tls.ca` are set. Allowed: `auto`, `off`,
        /// `accept`, `prefer`, `require`.
        peer: PeerTls = PeerTls::Auto;
    }
}

/// TLS on a client port.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PortTls {
    /// `On` if the node has a certificate.
    Auto,
    Off,
    /// TLS and plaintext, while clients move to TLS.
    Accept,
    /// TLS only. A client certificate is verified if the client shows one.
    On,
    /// TLS with a client certificate only.
    Mutual,
}

/// TLS between nodes. It is always mutual.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PeerTls {
    /// `Require` if the node has a certificate and a CA.
    Auto,
    Off,
    /// Accepts TLS and plaintext, and dials in plaintext.
    Accept,
    /// Accepts both, and dials in plaintext only if the peer has no TLS.
    Prefer,
    Require,
}

impl TlsSettings {
    pub fn has_cert(&self) -> bool {
        !self.cert.as_os_str().is_empty()
    }

    pub fn has_ca(&self) -> bool {
        !self.ca.as_os_str().is_empty()
    }

    /// The effective mode of a port that is set to `mode`; never `Auto`.
    pub fn port_mode(&self, mode: PortTls) -> PortTls {
        match mode {
            PortTls::Auto if self.has_cert() => PortTls::On,
            PortTls::Auto => PortTls::Off,
            mode => mode,
        }
    }

    /// The effective mode between nodes; never `Auto`.
    pub fn peer_mode(&self) -> PeerTls {
        match self.peer {
            PeerTls::Auto if self.has_cert() && self.has_ca() => PeerTls::Require,
            PeerTls::Auto => PeerTls::Off,
            mode => mode,
        }
    }
}
