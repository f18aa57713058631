//! A CA with its chain. It signs certificates, and verifies each one as a client that trusts only the root would.

use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use raftcache_client::shared::pem;
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, PublicKeyData, SignatureAlgorithm,
};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::Signer;
use rustls::{RootCertStore, SignatureScheme};
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509Version};

/// rustls follows six intermediates to a root.
const CHAIN_LENGTH_MAX: usize = 7;

pub(super) struct Authority {
    key: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    /// The CA of `key`, its issuer, and so on up to the root.
    chain: Vec<CertificateDer<'static>>,
    /// The certificates of `ca.crt`, in its order.
    pub bundle: Vec<CertificateDer<'static>>,
    /// The first expiry in the chain, in Unix seconds.
    pub expires_s: u64,
    provider: Arc<CryptoProvider>,
}

/// Leaves a certificate unsigned, with the name of the algorithm that will sign it.
struct Unsigned(&'static SignatureAlgorithm);

impl PublicKeyData for Unsigned {
    fn der_bytes(&self) -> &[u8] {
        &[]
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0
    }
}

impl rcgen::SigningKey for Unsigned {
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(Vec::new())
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> anyhow::Result<X509Certificate<'a>> {
    Ok(x509_parser::parse_x509_certificate(der).context("ca.crt")?.1)
}

fn describe(ca: &X509Certificate<'_>) -> String {
    format!("{:?} in ca.crt", ca.subject().to_string())
}

fn key_id<'a>(ca: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    ca.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    })
}

/// Compares names and key identifiers. The verification checks the signature.
fn is_issuer(parent: &X509Certificate<'_>, child: &X509Certificate<'_>) -> bool {
    let wanted = child.extensions().iter().find_map(|it| match it.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref().map(|id| id.0),
        _ => None,
    });
    parent.subject().as_raw() == child.issuer().as_raw()
        && wanted.zip(key_id(parent)).is_none_or(|(wanted, id)| wanted == id)
}

/// The chain from the CA with `public_key` to its root. A bundle may hold other CAs, and outdated copies of these.
fn chain_of<'a, 'der>(
    bundle: &'a [X509Certificate<'der>],
    public_key: &[u8],
    now_s: i64,
) -> anyhow::Result<Vec<&'a X509Certificate<'der>>> {
    let rank = |ca: &&X509Certificate<'_>| {
        let (from_s, to_s) =
            (ca.validity().not_before.timestamp(), ca.validity().not_after.timestamp());
        ((from_s..to_s).contains(&now_s), is_issuer(ca, ca), to_s)
    };
    let own = bundle.iter().filter(|ca| ca.public_key().raw == public_key).max_by_key(rank);
    let mut ca = own.context("ca.key does not match ca.crt")?;
    let mut chain = Vec::new();
    while chain.len() < CHAIN_LENGTH_MAX {
        check_may_sign(ca, chain.len(), now_s).map_err(|why| anyhow!("{} {why}", describe(ca)))?;
        chain.push(ca);
        if is_issuer(ca, ca) {
            return Ok(chain);
        }
        let Some(issuer) = bundle.iter().filter(|it| is_issuer(it, ca)).max_by_key(rank) else {
            bail!(
                "ca.crt lacks {:?}, the issuer of {:?}; append the chain up to its root, which OpenSSL's clients need",
                ca.issuer().to_string(),
                ca.subject().to_string()
            );
        };
        ca = issuer;
    }
    bail!("the chain in ca.crt reaches no root within {CHAIN_LENGTH_MAX} certificates")
}

/// What OpenSSL demands of every CA in a chain. rustls demands none of it of a root.
fn check_may_sign(ca: &X509Certificate<'_>, cas_below: usize, now_s: i64) -> anyhow::Result<()> {
    // Version 1 has no extension with which a root could say that it is one.
    let is_old_root = ca.version() == X509Version::V1 && is_issuer(ca, ca);
    ensure!(ca.is_ca() || is_old_root, "is not the certificate of a CA");
    let (from, to) = (ca.validity().not_before, ca.validity().not_after);
    ensure!(now_s < to.timestamp(), "expired on {}", to.to_datetime().date());
    ensure!(from.timestamp() <= now_s, "is not valid before {from}");
    let may_sign = ca.key_usage()?.is_none_or(|usage| usage.value.key_cert_sign());
    ensure!(may_sign, "lacks the key usage keyCertSign");
    if let Some(most) = ca.basic_constraints()?.and_then(|it| it.value.path_len_constraint) {
        ensure!(cas_below as u64 <= u64::from(most), "allows {most} CAs below it, not {cas_below}");
    }
    match ca.extensions().iter().find(|it| it.critical && it.parsed_extension().unsupported()) {
        Some(unknown) => bail!("has the unknown critical extension {}", unknown.oid),
        None => Ok(()),
    }
}

/// The encoded fields of a DER sequence.
fn fields(sequence: &[u8]) -> yasna::ASN1Result<Vec<Vec<u8>>> {
    yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|field| field.read_der()))
}

impl Authority {
    /// Takes the PEM texts of `ca.crt` and `ca.key`. The key may have any format that a node takes.
    pub(super) fn new(certificates: &[u8], key: &[u8], now_s: u64) -> anyhow::Result<Authority> {
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but needs no cmake")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let unsupported =
            "ca.key is not RSA of 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519";
        let key = pem::private_key(key).context("ca.key")?;
        let key = provider.key_provider.load_private_key(key).map_err(|_| anyhow!(unsupported))?;
        let algorithms = [
            (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
            (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
            (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
            (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
        ];
        let (signer, algorithm) = algorithms
            .into_iter()
            .find_map(|(scheme, algorithm)| Some((key.choose_scheme(&[scheme])?, algorithm)))
            .context(unsupported)?;
        let public_key = key.public_key().context(unsupported)?;

        let bundle = pem::certificates(certificates).context("ca.crt")?;
        let parsed = bundle.iter().map(parse).collect::<anyhow::Result<Vec<_>>>()?;
        let chain = chain_of(&parsed, public_key.as_ref(), now_s.cast_signed())?;
        let ends_s = chain.iter().map(|ca| ca.validity().not_after.timestamp().cast_unsigned());
        let expires_s = ends_s.min().expect("a chain has a root");
        let chain =
            Vec::from_iter(chain.iter().map(|ca| CertificateDer::from(ca.as_raw().to_vec())));
        drop(parsed);
        Ok(Authority { key: signer, algorithm, chain, bundle, expires_s, provider })
    }

    /// The bundle without the CAs above the one that signs, in any of their copies.
    pub(super) fn without_ancestors(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        let key_of = |der: &CertificateDer<'_>| parse(der).map(|ca| ca.public_key().raw.to_vec());
        let above = self.chain[1..].iter().map(key_of).collect::<anyhow::Result<Vec<_>>>()?;
        let mut kept = Vec::new();
        for der in &self.bundle {
            if *der == self.chain[0] || !above.contains(&key_of(der)?) {
                kept.push(der.clone());
            }
        }
        Ok(kept)
    }

    /// The CAs that a certificate's owner must show with it: all of the chain but the root.
    pub(super) fn intermediates(&self) -> &[CertificateDer<'static>] {
        &self.chain[..self.chain.len() - 1]
    }

    /// Signs a certificate for `key`, and fails if it does not verify.
    pub(super) fn issue(
        &self,
        mut params: CertificateParams,
        key: &KeyPair,
    ) -> anyhow::Result<CertificateDer<'static>> {
        let is_server = params.extended_key_usages.contains(&ExtendedKeyUsagePurpose::ServerAuth);
        // Strict verifiers, such as Python 3.13, need both key identifiers and the key usage.
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // A node is a client of its peers.
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        let certificate = self.sign(params, key)?;
        self.check_usages(is_server)?;
        self.verify(&certificate, is_server).context("its certificates would not verify")?;
        Ok(certificate)
    }

    /// rcgen cannot write every name: it keeps one value of each attribute, and one attribute in each part. Verifiers
    /// compare the bytes. So rcgen writes a draft, which gets the CA's subject as its issuer, and then the signature.
    fn sign(
        &self,
        mut params: CertificateParams,
        key: &KeyPair,
    ) -> anyhow::Result<CertificateDer<'static>> {
        let ca = parse(&self.chain[0])?;
        let mut issuer = CertificateParams::default();
        if let Some(id) = key_id(&ca) {
            issuer.key_identifier_method = KeyIdMethod::PreSpecified(id.to_vec());
            params.use_authority_key_identifier_extension = true;
        }
        let draft = params.signed_by(key, &Issuer::new(issuer, Unsigned(self.algorithm)))?;
        // RFC 5280, section 4.1: the content, the algorithm and the signature. The issuer is the content's fourth field.
        let parts = fields(draft.der())?;
        let mut content = fields(&parts[0])?;
        content[3] = ca.subject().as_raw().to_vec();
        let content = yasna::construct_der(|writer| {
            writer.write_sequence(|writer| writer.next().write_der(&content.concat()));
        });
        let signature = self.key.sign(&content)?;
        let der = yasna::construct_der(|writer| {
            writer.write_sequence(|writer| {
                writer.next().write_der(&content);
                writer.next().write_der(&parts[1]);
                writer.next().write_bitvec_bytes(&signature, signature.len() * 8);
            });
        });
        Ok(der.into())
    }

    /// A CA's extended key usages limit those of its certificates. OpenSSL holds a root to that too.
    fn check_usages(&self, is_server: bool) -> anyhow::Result<()> {
        for der in &self.chain {
            let ca = parse(der)?;
            if let Some(usages) = ca.extended_key_usage()? {
                let lacks = format!("{} lacks the extended key usage", describe(&ca));
                ensure!(usages.value.client_auth, "{lacks} clientAuth, which nodes need too");
                ensure!(usages.value.server_auth || !is_server, "{lacks} serverAuth");
            }
        }
        Ok(())
    }

    fn verify(&self, certificate: &CertificateDer<'_>, is_server: bool) -> anyhow::Result<()> {
        let mut roots = RootCertStore::empty();
        roots.add(self.chain.last().expect("a chain has a root").clone())?;
        let (intermediates, now) = (self.intermediates(), UnixTime::now());
        if is_server {
            let (parsed, algorithms) = (
                ParsedCertificate::try_from(certificate)?,
                self.provider.signature_verification_algorithms.all,
            );
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &roots,
                intermediates,
                now,
                algorithms,
            )?;
        }
        let verifier = WebPkiClientVerifier::builder_with_provider(
            Arc::new(roots),
            Arc::clone(&self.provider),
        );
        verifier.build()?.verify_client_cert(certificate, intermediates, now)?;
        Ok(())
    }

    /// Those of `hosts` that the name constraints of the chain forbid. It tries a certificate for each.
    pub(super) fn forbidden(&self, hosts: &[String], key: &KeyPair) -> anyhow::Result<Vec<String>> {
        let mut forbidden = Vec::new();
        if self.issue(CertificateParams::new(hosts)?, key).is_err() {
            // A fault that has nothing to do with the names.
            self.issue(CertificateParams::default(), key)?;
            for host in hosts {
                if self.issue(CertificateParams::new([host.clone()])?, key).is_err() {
                    forbidden.push(host.clone());
                }
            }
        }
        Ok(forbidden)
    }
}
