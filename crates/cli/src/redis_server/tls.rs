//! TLS to a Redis server. Unlike a node, it often has a self-signed certificate, or one that names no host.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use raftcache_client::shared::pem;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, OtherError, RootCertStore,
    SignatureScheme,
};

use super::x509_v1::V1Certificate;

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
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(RedisVerifier {
                chains,
                algorithms: provider.signature_verification_algorithms,
                trusted,
                checks_hostname,
            }));
        match (&self.cert, &self.key) {
            (None, None) => Ok(config.with_no_client_auth()),
            (None, Some(_)) => bail!("a key needs its certificate"),
            (Some(cert), key) => {
                let key = read(key.as_ref().unwrap_or(cert), pem::private_key)?;
                let identity = client_identity(read(cert, pem::certificates)?, key, &provider)
                    .context("cannot use the client certificate with its key")?;
                Ok(config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
            }
        }
    }
}

fn client_identity(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> anyhow::Result<CertifiedKey> {
    let identity = CertifiedKey::new(chain, provider.key_provider.load_private_key(key)?);
    match V1Certificate::parse(identity.end_entity_cert()?) {
        Some(own) => ensure!(
            identity.key.public_key().as_deref() == Some(own.public_key()),
            "the key belongs to another certificate"
        ),
        None => identity.keys_match()?,
    }
    Ok(identity)
}

fn read<T>(path: &Path, parse: fn(&[u8]) -> Result<T, pem::Error>) -> anyhow::Result<T> {
    let (mut text, name) = (Vec::new(), || path.display().to_string());
    File::open(path)
        .and_then(|file| file.take(PEM_BYTES_MAX).read_to_end(&mut text))
        .with_context(name)?;
    parse(&text).with_context(name)
}

/// Why a server's certificate of X.509 version 1 is refused.
#[derive(Debug, thiserror::Error)]
enum V1Problem {
    #[error(
        "no trusted CA without name constraints has signed it directly, with SHA-256 or better; name such a CA"
    )]
    Issuer,
    #[error("it cannot list host names; add ?ssl_check_hostname=false to the URL")]
    Name,
}

impl From<V1Problem> for rustls::Error {
    fn from(problem: V1Problem) -> Self {
        CertificateError::Other(OtherError(Arc::new(problem))).into()
    }
}

/// `None` for an error of the network.
pub(super) fn tls_problem(error: &io::Error, flag: &str) -> Option<String> {
    let error: &rustls::Error = error.get_ref()?.downcast_ref()?;
    if let rustls::Error::InvalidCertificate(CertificateError::Other(other)) = error
        && let Some(problem) = other.0.downcast_ref::<V1Problem>()
    {
        return Some(format!(
            "its certificate is of X.509 version 1, and {problem}, or pass the certificate itself as {flag}-cacert"
        ));
    }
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

fn check_validity(own: &[u8], now: UnixTime) -> Result<ServerCertVerified, rustls::Error> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(own).map_err(|_| CertificateError::BadEncoding)?;
    match now.as_secs().cast_signed() {
        now if now < parsed.validity().not_before.timestamp() => {
            Err(CertificateError::NotValidYet.into())
        }
        now if now > parsed.validity().not_after.timestamp() => {
            Err(CertificateError::Expired.into())
        }
        _ => Ok(ServerCertVerified::assertion()),
    }
}

#[derive(Debug)]
struct RedisVerifier {
    chains: Arc<WebPkiServerVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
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
            return check_validity(own, now);
        }
        if let Some(certificate) = V1Certificate::parse(own) {
            if !self.trusted.iter().any(|ca| certificate.is_issued_by(ca, &self.algorithms)) {
                return Err(V1Problem::Issuer.into());
            }
            let verified = check_validity(own, now)?;
            return if self.checks_hostname { Err(V1Problem::Name.into()) } else { Ok(verified) };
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
        match V1Certificate::parse(own) {
            Some(own) => own.verify_tls12_signature(message, signed, &self.algorithms),
            None => self.chains.verify_tls12_signature(message, own, signed),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        match V1Certificate::parse(own) {
            Some(own) => {
                let key = own.public_key().into();
                verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
            }
            None => self.chains.verify_tls13_signature(message, own, signed),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, GeneralSubtree, IsCa, Issuer, KeyPair,
        NameConstraints, SigningKey as _,
    };
    use rustls::version::{TLS12, TLS13};
    use rustls::{ServerConfig, SupportedProtocolVersion};
    use tokio_rustls::{TlsAcceptor, TlsConnector};
    use x509_parser::asn1_rs::{Any, FromDer as _};

    use super::*;

    fn der(tag: u8, contents: &[u8]) -> Vec<u8> {
        let head = match u16::try_from(contents.len()).unwrap().to_be_bytes() {
            [0, low @ ..128] => vec![tag, low],
            [0, low] => vec![tag, 0x81, low],
            [high, low] => vec![tag, 0x82, high, low],
        };
        [&head, contents].concat()
    }

    /// rcgen writes only version 3, so this drops the version and the extensions, and signs the rest again.
    fn version_1(key: &KeyPair, ca_key: &KeyPair, last_year: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        let v3 = params.signed_by(key, &Issuer::new(CertificateParams::default(), ca_key)).unwrap();
        let mut rest = Any::from_der(Any::from_der(v3.der()).unwrap().1.data).unwrap().1.data;
        let mut items = Vec::new();
        while let Ok((after, _)) = Any::from_der(rest) {
            items.push(&rest[..rest.len() - after.len()]);
            rest = after;
        }
        let signed = der(0x30, &items[1..7].concat());
        let signature = der(3, &[vec![0], ca_key.sign(&signed).unwrap()].concat());
        der(0x30, &[&signed[..], items[2], &signature[..]].concat()).into()
    }

    /// `ok`, or the message for the user.
    async fn handshake(
        ca_pem: &str,
        checks_hostname: bool,
        served: CertificateDer<'static>,
        key: &KeyPair,
        version: &'static SupportedProtocolVersion,
    ) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, ca_pem).unwrap();
        let files = TlsFiles { cacert: Some(file.path().to_owned()), cert: None, key: None };
        let client = files.load(checks_hostname).unwrap();
        let provider = Arc::clone(client.crypto_provider());
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let identity =
            CertifiedKey::new(vec![served], provider.key_provider.load_private_key(key).unwrap());
        let server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        let (near, far) = tokio::io::duplex(1 << 16);
        let connect =
            TlsConnector::from(Arc::new(client)).connect("redis".try_into().unwrap(), near);
        let accept = TlsAcceptor::from(Arc::new(server)).accept(far);
        match tokio::join!(Box::pin(connect), Box::pin(accept)).0 {
            Ok(_) => "ok".to_owned(),
            Err(error) => tls_problem(&error, "--from").unwrap(),
        }
    }

    #[tokio::test]
    async fn version_1_needs_a_trusted_issuer_valid_dates_and_its_own_key() {
        let [ca_key, key, other] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let mut params = CertificateParams::default();
        let no_ca = params.self_signed(&ca_key).unwrap().pem();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = params.self_signed(&ca_key).unwrap().pem();
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("example".to_owned())],
            excluded_subtrees: Vec::new(),
        });
        let constrained = params.self_signed(&ca_key).unwrap().pem();
        for (trusted, checks_hostname, signer, last_year, server_key, expected) in [
            (&ca, false, &ca_key, 2200, &key, "ok"),
            (&ca, true, &ca_key, 2200, &key, "add ?ssl_check_hostname=false"),
            (&ca, false, &other, 2200, &key, "version 1, and no trusted CA"),
            (&ca, false, &ca_key, 2001, &key, "Expired"),
            (&ca, false, &ca_key, 2200, &other, "BadSignature"),
            (&no_ca, false, &ca_key, 2200, &key, "no trusted CA"),
            (&constrained, false, &ca_key, 2200, &key, "no trusted CA"),
        ] {
            for version in [&TLS12, &TLS13] {
                let served = version_1(&key, signer, last_year);
                let said = handshake(trusted, checks_hostname, served, server_key, version).await;
                assert!(said.contains(expected), "{version:?}, {expected}: {said}");
            }
        }
    }
}
