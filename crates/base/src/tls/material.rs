//! One version of the PEM files: read, checked, and turned into rustls configurations.

use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftcache_client::shared::pem;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CipherSuite, ClientConfig, RootCertStore, ServerConfig};

use super::failure::{explain_tls, not_a_node};
use super::x509::CertificateInfo;
use super::{NODE_NAME, PeerTls, PortTls, TlsSettings};

/// Several times a system's bundle of CAs.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// A file that the node cannot use, with the setting that names it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{key} ({}): {problem}", path.display())]
pub struct Error {
    pub key: &'static str,
    pub path: PathBuf,
    pub problem: String,
}

/// A file that a setting names. Not `Debug`: it may hold a key.
#[derive(Clone, PartialEq, Eq)]
pub struct SettingFile {
    key: &'static str,
    path: PathBuf,
    pub bytes: Vec<u8>,
}

impl SettingFile {
    pub fn read(key: &'static str, path: &Path) -> Result<Self, Error> {
        let mut file = SettingFile { key, path: path.to_owned(), bytes: Vec::new() };
        File::open(path)
            .and_then(|open| open.take(FILE_BYTES_MAX + 1).read_to_end(&mut file.bytes))
            .map_err(|error| file.error(format!("cannot be read: {error}")))?;
        if file.bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(file.error(format!("is larger than {FILE_BYTES_MAX} bytes")));
        }
        Ok(file)
    }

    fn error(&self, problem: impl Display) -> Error {
        Error { key: self.key, path: self.path.clone(), problem: problem.to_string() }
    }

    fn certificates(&self) -> Result<(Vec<CertificateDer<'static>>, Vec<CertificateInfo>), Error> {
        let all = pem::certificates(&self.bytes).map_err(|error| self.error(error))?;
        let infos: Result<_, _> = all.iter().map(|der| CertificateInfo::parse(der)).collect();
        Ok((all, infos.map_err(|error| self.error(error))?))
    }
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct PemFiles {
    cert: SettingFile,
    key: Option<SettingFile>,
    ca: Option<SettingFile>,
}

impl PemFiles {
    pub(super) fn read(settings: &TlsSettings) -> Result<Self, Error> {
        let optional = |key, path: &Path| {
            (!path.as_os_str().is_empty()).then(|| SettingFile::read(key, path)).transpose()
        };
        Ok(PemFiles {
            cert: SettingFile::read("tls.cert", &settings.cert)?,
            key: optional("tls.key", &settings.key)?,
            ca: optional("tls.ca", &settings.ca)?,
        })
    }

    /// The key with its chain. The key's own certificate comes first, wherever the file has it.
    fn chain(
        &self,
        provider: &CryptoProvider,
    ) -> Result<(CertifiedKey, Vec<CertificateInfo>), Error> {
        let (mut chain, mut infos) = self.cert.certificates()?;
        let file = self.key.as_ref().unwrap_or(&self.cert);
        let key = pem::private_key(&file.bytes).map_err(|error| match error {
            pem::Error::NoKey if self.key.is_none() => {
                file.error("holds no private key, and tls.key is not set; or its key is encrypted")
            }
            error => file.error(error),
        })?;
        let key = provider.key_provider.load_private_key(key).map_err(|_| {
            file.error("the key is not RSA of 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519")
        })?;
        let fits = |der: &CertificateDer<'static>| {
            CertifiedKey::new(vec![der.clone()], Arc::clone(&key)).keys_match()
        };
        let Some(own) = chain.iter().position(|der| fits(der).is_ok()) else {
            return Err(match fits(&chain[0]) {
                Err(rustls::Error::InvalidCertificate(why)) => {
                    self.cert.error(format!("is no valid certificate of X.509 version 3: {why}"))
                }
                _ => file.error(format!(
                    "the key does not fit the certificate in {}",
                    self.cert.path.display()
                )),
            });
        };
        chain[..=own].reverse();
        infos[..=own].reverse();
        Ok((CertifiedKey::new(chain, key), infos))
    }
}

/// Verifiers that trust the CAs of `tls.ca`.
struct Verifiers {
    optional: Arc<dyn ClientCertVerifier>,
    required: Arc<dyn ClientCertVerifier>,
    server: Arc<WebPkiServerVerifier>,
    authorities: Vec<CertificateInfo>,
}

impl Verifiers {
    fn new(file: &SettingFile, provider: &Arc<CryptoProvider>) -> Result<Self, Error> {
        let ((all, authorities), mut roots) = (file.certificates()?, RootCertStore::empty());
        all.into_iter().try_for_each(|der| roots.add(der)).map_err(|error| file.error(error))?;
        let roots = Arc::new(roots);
        let client =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(provider));
        let server = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(provider));
        let failed = |error| file.error(error);
        Ok(Verifiers {
            optional: client.clone().allow_unauthenticated().build().map_err(failed)?,
            required: client.build().map_err(failed)?,
            server: server.build().map_err(failed)?,
            authorities,
        })
    }

    /// Checks the node's own chain as its peers will, so that a mistake shows on the node that has it.
    fn check_node(
        &self,
        chain: &[CertificateDer<'_>],
        own: &CertificateInfo,
    ) -> Result<(), String> {
        if !own.is_node {
            return Err(format!("{}; add the name, or set tls.peer = off", not_a_node()));
        }
        let (leaf, rest, now) = (&chain[0], &chain[1..], UnixTime::now());
        self.required
            .verify_client_cert(leaf, rest, now)
            .and_then(|_| self.server.verify_server_cert(leaf, rest, &node_name(), &[], now))
            .map(drop)
            .map_err(|error| explain_tls(&error))
    }

    /// The CA that signed `chain`, or else the one that lasts longest. An old CA in the bundle needs no renewal.
    fn authority_of(&self, chain: &[CertificateInfo]) -> Option<CertificateInfo> {
        let signed = |ca: &CertificateInfo| chain.iter().any(|info| info.issuer == ca.subject);
        self.authorities.iter().max_by_key(|ca| (signed(ca), ca.not_after_s)).cloned()
    }
}

pub(super) fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("a DNS name")
}

/// Sessions are never resumed: every connection is verified against the current CAs and time.
pub(super) struct Material {
    pub(super) files: PemFiles,
    pub(super) leaf: CertificateDer<'static>,
    pub(super) resp: Arc<ServerConfig>,
    pub(super) grpc: Arc<ServerConfig>,
    pub(super) http: Arc<ServerConfig>,
    /// To accept and to dial; `None` without TLS between nodes.
    pub(super) peer: Option<(Arc<ServerConfig>, Arc<ClientConfig>)>,
    /// For `cert` and `ca`, the certificate whose expiry matters.
    pub(super) expiring: Vec<(&'static str, CertificateInfo)>,
}

impl Material {
    pub(super) fn new(files: PemFiles, settings: &TlsSettings, now_s: i64) -> Result<Self, Error> {
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but needs no cmake")]
        let mut provider = rustls::crypto::ring::default_provider();
        // The cheapest suite first. The order counts where this node dials.
        provider
            .cipher_suites
            .sort_by_key(|it| it.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        let provider = Arc::new(provider);
        let (key, chain) = files.chain(&provider)?;
        chain[0].check_time(now_s).map_err(|why| files.cert.error(why))?;
        let verifiers = files.ca.as_ref().map(|ca| Verifiers::new(ca, &provider)).transpose()?;
        let needs_ca = || verifiers.as_ref().ok_or_else(|| files.cert.error("tls.ca is not set"));
        let of_peers = (settings.peer_mode() != PeerTls::Off).then(needs_ca).transpose()?;
        if let Some(Err(why)) = of_peers.map(|it| it.check_node(&key.cert, &chain[0])) {
            return Err(files.cert.error(format!("peers would refuse this node: {why}")));
        }
        let leaf = key.cert[0].clone();
        let key = Arc::new(SingleCertAndKey::from(key));
        let server = |mode, alpn: &[&str]| {
            let verifier = match (mode, &verifiers) {
                (PortTls::Mutual, _) => Arc::clone(&needs_ca()?.required),
                (_, Some(verifiers)) => Arc::clone(&verifiers.optional),
                (_, None) => WebPkiClientVerifier::no_client_auth(),
            };
            let mut config = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_safe_default_protocol_versions()
                .expect("ring has TLS 1.2 and 1.3")
                .with_client_cert_verifier(verifier)
                .with_cert_resolver(key.clone());
            config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok::<_, Error>(Arc::new(config))
        };
        let peer = of_peers.map(|verifiers| {
            let mut config = ClientConfig::builder_with_provider(Arc::clone(&provider))
                .with_safe_default_protocol_versions()
                .expect("ring has TLS 1.2 and 1.3")
                .with_webpki_verifier(Arc::clone(&verifiers.server))
                .with_client_cert_resolver(key.clone());
            config.resumption = Resumption::disabled();
            Ok::<_, Error>((server(PortTls::Mutual, &[])?, Arc::new(config)))
        });
        let ca = verifiers.as_ref().and_then(|it| it.authority_of(&chain)).map(|ca| ("ca", ca));
        let first = chain.into_iter().min_by_key(|info| info.not_after_s).map(|it| ("cert", it));
        Ok(Material {
            resp: server(settings.resp, &[])?,
            // A client of HTTP/1 is told where the HTTP port is.
            grpc: server(settings.grpc, &["h2", "http/1.1", "http/1.0"])?,
            http: server(settings.http, &["http/1.1", "http/1.0"])?,
            peer: peer.transpose()?,
            expiring: first.into_iter().chain(ca).collect(),
            files,
            leaf,
        })
    }
}
