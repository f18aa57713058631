//! TLS to a Redis server. Unlike a node, it often has a self-signed certificate, or one that names no host.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use raftcache_client::shared::pem;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

/// A bundle of all public CAs has about 250 KiB.
const PEM_BYTES_MAX: u64 = 4 << 20;

pub(super) struct TlsFiles {
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

impl TlsFiles {
    pub fn load(self, checks_hostname: bool) -> anyhow::Result<ClientConfig> {
        let (mut roots, mut trusted) = (RootCertStore::empty(), Vec::new());
        roots.add_parsable_certificates(match &self.cacert {
            Some(path) => {
                trusted = read(path, pem::certificates)?;
                trusted.clone()
            }
            None if checks_hostname => rustls_native_certs::load_native_certs().certs,
            // Anybody has a certificate of a public CA for some host.
            None => bail!("ssl_check_hostname=false needs the file of the server's CA"),
        });
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange, but builds without cmake"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let chains =
            WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
        let chains = chains.build().context("there is no usable CA certificate")?;
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(RedisVerifier {
                chains,
                trusted,
                checks_hostname,
            }));
        match (&self.cert, &self.key) {
            (None, None) => Ok(config.with_no_client_auth()),
            (None, Some(_)) => bail!("a key needs its certificate"),
            (Some(cert), key) => {
                let key = read(key.as_ref().unwrap_or(cert), pem::private_key)?;
                let config = config.with_client_auth_cert(read(cert, pem::certificates)?, key);
                config.context("cannot use the client certificate with its key")
            }
        }
    }
}

fn read<T>(path: &Path, parse: fn(&[u8]) -> Result<T, pem::Error>) -> anyhow::Result<T> {
    let (mut text, name) = (Vec::new(), || path.display().to_string());
    File::open(path)
        .and_then(|file| file.take(PEM_BYTES_MAX).read_to_end(&mut text))
        .with_context(name)?;
    parse(&text).with_context(name)
}

/// `None` for an error of the network.
pub(super) fn tls_problem(error: &io::Error, flag: &str) -> Option<String> {
    let error: &rustls::Error = error.get_ref()?.downcast_ref()?;
    let advice = match error {
        _ if is_for_another_name(error) => {
            "use a name of the certificate, or add ?ssl_check_hostname=false to the URL".to_owned()
        }
        rustls::Error::InvalidCertificate(_) => format!("check the certificate and {flag}-cacert"),
        rustls::Error::InvalidMessage(_) => "the port may not use TLS".to_owned(),
        _ => format!("the server may need {flag}-cert"),
    };
    Some(format!("{error}; {advice}"))
}

fn is_for_another_name(error: &rustls::Error) -> bool {
    use CertificateError::{NotValidForName, NotValidForNameContext};
    matches!(
        error,
        rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })
    )
}

#[derive(Debug)]
struct RedisVerifier {
    chains: Arc<WebPkiServerVerifier>,
    /// The certificates of the CA file. A server that proves to own one needs no chain and no name.
    trusted: Vec<CertificateDer<'static>>,
    checks_hostname: bool,
}

impl ServerCertVerifier for RedisVerifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.trusted.iter().any(|trusted| trusted[..] == own[..]) {
            let (_, parsed) = x509_parser::parse_x509_certificate(own)
                .map_err(|_| CertificateError::BadEncoding)?;
            return match now.as_secs().cast_signed() {
                now if now < parsed.validity().not_before.timestamp() => {
                    Err(CertificateError::NotValidYet.into())
                }
                now if now > parsed.validity().not_after.timestamp() => {
                    Err(CertificateError::Expired.into())
                }
                _ => Ok(ServerCertVerified::assertion()),
            };
        }
        match self.chains.verify_server_cert(own, issuers, name, ocsp, now) {
            // rustls checks the name after the chain.
            Err(error) if !self.checks_hostname && is_for_another_name(&error) => {
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls12_signature(message, own, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls13_signature(message, own, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
