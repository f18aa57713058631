//! Certificates of X.509 version 1, as `openssl x509 -req` makes them without extensions. rustls does not parse them.
//!
//! Such a certificate has no usages and no alternative names to check. No path is built: its issuer must be trusted
//! directly. Signatures are checked by the algorithms of rustls, so SHA-1 and short RSA keys stay refused.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::SignatureVerificationAlgorithm;
use rustls::{CertificateError, DigitallySignedStruct};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

pub(super) struct V1Certificate<'a>(X509Certificate<'a>);

impl<'a> V1Certificate<'a> {
    /// `None` for another version.
    pub fn parse(der: &'a [u8]) -> Option<Self> {
        let (rest, parsed) = parse_x509_certificate(der).ok()?;
        let is_v1 = parsed.version() == X509Version::V1 && parsed.extensions().is_empty();
        (is_v1 && rest.is_empty()).then_some(V1Certificate(parsed))
    }

    /// The DER of its `SubjectPublicKeyInfo`.
    pub fn public_key(&self) -> &[u8] {
        self.0.public_key().raw
    }

    /// False also for a CA with name constraints, which are not evaluated here.
    pub fn is_issued_by(&self, ca: &[u8], algorithms: &WebPkiSupportedAlgorithms) -> bool {
        let Ok((_, ca)) = parse_x509_certificate(ca) else { return false };
        let is_v1_root =
            ca.version() == X509Version::V1 && ca.subject().as_raw() == ca.issuer().as_raw();
        let signed = self.0.tbs_certificate.as_ref();
        // The algorithm follows the serial number (RFC 5280, 4.1).
        let named = sequence_item(signed, 1);
        (ca.is_ca() || is_v1_root)
            && matches!(ca.name_constraints(), Ok(None))
            && ca.subject().as_raw() == self.0.issuer().as_raw()
            && algorithms.all.iter().any(|algorithm| {
                named == Some(algorithm.signature_alg_id().as_ref())
                    && has_signed(&ca, *algorithm, signed, &self.0.signature_value.data)
            })
    }

    /// rustls checks a signature against a bare key only for TLS 1.3.
    pub fn verify_tls12_signature(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let of_scheme = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut candidates = of_scheme.flat_map(|(_, candidates)| *candidates);
        match candidates.any(|one| has_signed(&self.0, *one, message, signed.signature())) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }
}

fn has_signed(
    signer: &X509Certificate<'_>,
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = signer.public_key();
    sequence_item(key.raw, 0) == Some(algorithm.public_key_alg_id().as_ref())
        && algorithm.verify_signature(&key.subject_public_key.data, message, signature).is_ok()
}

/// The contents of an item of a DER sequence, without its tag and length.
fn sequence_item(der: &[u8], index: usize) -> Option<&[u8]> {
    let mut items = Any::from_der(der).ok()?.1.data;
    for _ in 0..index {
        items = Any::from_der(items).ok()?.0;
    }
    Some(Any::from_der(items).ok()?.1.data)
}
