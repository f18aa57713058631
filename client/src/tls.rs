//! The client's side of TLS, and messages for its failures.

use std::io;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{AlertDescription as Alert, CertificateError, ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::error::Error;
use super::security::{SecurityBuilder, Source, invalid};
use crate::shared::pem;
use crate::shared::stream::TlsFailure;

#[derive(Clone)]
pub(crate) struct Tls {
    without_alpn: TlsConnector,
    http2: TlsConnector,
    server_name: Option<ServerName<'static>>,
}

impl Tls {
    pub fn new(settings: &SecurityBuilder) -> Result<Tls, Error> {
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange, but builds without cmake"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring supports TLS 1.2 and 1.3")
            .with_root_certificates(settings.ca.as_ref().map_or_else(system_roots, roots)?);
        let config = match (&settings.cert, &settings.key) {
            (None, None) => config.with_no_client_auth(),
            (None, Some(_)) => return Err(invalid("cert", "a key needs its certificate")),
            (Some(cert), key) => {
                let text = cert.read("cert")?;
                let chain =
                    pem::certificates(&text).map_err(|error| cert.invalid("cert", error))?;
                let text = key.as_ref().map_or(Ok(text), |key| key.read("key"))?;
                let key = key.as_ref().unwrap_or(cert);
                let der = pem::private_key(&text).map_err(|error| key.invalid("key", error))?;
                config.with_client_auth_cert(chain, der).map_err(|error| match error {
                    rustls::Error::InconsistentKeys(_) => {
                        key.invalid("key", "the key does not fit the certificate")
                    }
                    rustls::Error::InvalidCertificate(error) => {
                        cert.invalid("cert", format!("not an X.509 version 3 certificate: {error}"))
                    }
                    error => key.invalid("key", error),
                })?
            }
        };
        let mut http2 = config.clone();
        http2.alpn_protocols = vec![b"h2".to_vec()];
        let server_name = settings.server_name.as_deref().map(server_name).transpose();
        Ok(Tls {
            without_alpn: Arc::new(config).into(),
            http2: Arc::new(http2).into(),
            server_name: server_name.map_err(|error| invalid("tls_server_name", error))?,
        })
    }

    pub async fn handshake(
        &self,
        host: &str,
        socket: TcpStream,
        http2: bool,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = self.server_name.clone().map_or_else(|| server_name(host), Ok)?;
        let connector = if http2 { &self.http2 } else { &self.without_alpn };
        connector.connect(name, socket).await.map_err(|error| match failure_of(&error) {
            Some(failure) => failure.into(),
            None => io::Error::new(
                error.kind(),
                format!("the TLS handshake broke off; the port may not use TLS: {error}"),
            ),
        })
    }
}

fn server_name(host: &str) -> Result<ServerName<'static>, TlsFailure> {
    // An IPv6 address stands in brackets.
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|_| TlsFailure(format!("{host:?} is neither a DNS name nor an IP address")))
}

fn roots(ca: &Source) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in
        pem::certificates(&ca.read("cacert")?).map_err(|error| ca.invalid("cacert", error))?
    {
        roots.add(certificate).map_err(|error| ca.invalid("cacert", error))?;
    }
    Ok(roots)
}

fn system_roots() -> Result<RootCertStore, Error> {
    let (mut roots, found) = (RootCertStore::empty(), rustls_native_certs::load_native_certs());
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        let cause = found.errors.first().map(|error| format!(": {error}")).unwrap_or_default();
        return Err(invalid(
            "cacert",
            format!("is not set, and the system has no root certificates{cause}"),
        ));
    }
    Ok(roots)
}

/// `None` for an error of the network.
pub(crate) fn failure_of(error: &io::Error) -> Option<TlsFailure> {
    let error: &rustls::Error = error.get_ref()?.downcast_ref()?;
    let problem = match error {
        rustls::Error::InvalidCertificate(error) => match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                "the node's certificate has expired"
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                "the node's certificate is not valid yet; check the clocks"
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                "the node's certificate is for another name; use that name in the address or as the TLS server name"
            }
            // The second: a trusted CA has the issuer's name, but another key.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "the node's certificate is from an unknown CA; give the cluster's CA certificate"
            }
            _ => "the node's certificate is invalid",
        },
        rustls::Error::AlertReceived(alert) => match alert {
            Alert::CertificateRequired => "the node requires a client certificate",
            Alert::CertificateExpired => {
                "the client's certificate has expired, or is not valid yet"
            }
            Alert::UnknownCA | Alert::DecryptError => {
                "the client's certificate is from a CA that the node does not trust"
            }
            Alert::BadCertificate | Alert::CertificateUnknown | Alert::UnsupportedCertificate => {
                "the node refuses the client's certificate"
            }
            Alert::NoApplicationProtocol => "the port does not serve gRPC",
            _ => "the node refuses the handshake; the port may not use TLS",
        },
        rustls::Error::InvalidMessage(_) => "the port does not use TLS; connect in plaintext",
        _ => "the TLS handshake failed",
    };
    Some(TlsFailure(format!("{problem} ({error})")))
}
