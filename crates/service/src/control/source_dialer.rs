//! The interface through which a follower cluster reaches its source.

use std::fmt::Debug;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use raftcache_base::runtime::secret::Secret;
use raftcache_client::Security;
use serde::{Deserialize, Serialize};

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
    pub(crate) fn encode(&self) -> Vec<u8> {
        match *self == SourceAccess::default() {
            true => Vec::new(),
            false => serde_json::to_vec(self).expect("strings are JSON"),
        }
    }

    pub(crate) fn decode(stored: &[u8]) -> Option<Self> {
        if stored.is_empty() {
            Some(SourceAccess::default())
        } else {
            serde_json::from_slice(stored).ok()
        }
    }

    /// May read the system's root certificates from disk.
    pub(crate) fn security(self) -> Result<Security, String> {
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
