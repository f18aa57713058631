//! Certificates and keys in PEM (RFC 7468). Any line ends, indentation, and text or other blocks around them are allowed.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Why a text holds no usable certificate or key. No message quotes the text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("no certificate found: expected PEM with -----BEGIN CERTIFICATE-----")]
    NoCertificate,
    #[error("no private key found: expected PEM with a PKCS#8, PKCS#1 or EC key")]
    NoKey,
    #[error("the private key is encrypted: decrypt it with `openssl pkey -in FILE -out NEW`")]
    EncryptedKey,
    #[error("a PEM block has no matching END line: the file is incomplete")]
    Truncated,
    #[error("a PEM block is damaged: it is not base64")]
    Damaged,
}

/// The label and the body of each block.
fn blocks(text: &str) -> impl Iterator<Item = Result<(&str, &str), Error>> {
    text.split("-----BEGIN ").skip(1).map(|block| {
        let (label, rest) = block.split_once("-----").ok_or(Error::Truncated)?;
        let (body, _) =
            rest.split_once(&format!("-----END {label}-----")).ok_or(Error::Truncated)?;
        Ok((label, body))
    })
}

fn decode(body: &str) -> Result<Vec<u8>, Error> {
    STANDARD.decode(body.split_whitespace().collect::<String>()).map_err(|_| Error::Damaged)
}

/// All certificates, in their order; at least one.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let mut found = Vec::new();
    for block in blocks(&String::from_utf8_lossy(pem)) {
        if let ("CERTIFICATE" | "X509 CERTIFICATE", body) = block? {
            found.push(decode(body)?.into());
        }
    }
    if found.is_empty() { Err(Error::NoCertificate) } else { Ok(found) }
}

/// The first private key.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    for block in blocks(&String::from_utf8_lossy(pem)) {
        return match block? {
            ("ENCRYPTED PRIVATE KEY", _) => Err(Error::EncryptedKey),
            // The header `Proc-Type: 4,ENCRYPTED` of RFC 1421.
            (_, body) if body.contains(",ENCRYPTED") => Err(Error::EncryptedKey),
            ("PRIVATE KEY", body) => Ok(PrivateKeyDer::Pkcs8(decode(body)?.into())),
            ("RSA PRIVATE KEY", body) => Ok(PrivateKeyDer::Pkcs1(decode(body)?.into())),
            ("EC PRIVATE KEY", body) => Ok(PrivateKeyDer::Sec1(decode(body)?.into())),
            _ => continue,
        };
    }
    Err(Error::NoKey)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(label: &str, body: &str) -> String {
        format!("-----BEGIN {label}-----\r\n  {body}\r\n-----END {label}-----")
    }

    #[test]
    fn blocks_are_found_among_other_text() {
        let [leaf, issuer] = ["AQ\r\nID", "BA=="].map(|body| block("CERTIFICATE", body));
        let (curve, key) = (block("EC PARAMETERS", "AA=="), block("EC PRIVATE KEY", "BQ=="));
        let text = format!("\u{feff}{leaf}{issuer}\nBag Attributes\n{curve}\n{key}\nend");
        assert_eq!(certificates(text.as_bytes()), Ok(vec![vec![1, 2, 3].into(), vec![4].into()]));
        assert_eq!(private_key(text.as_bytes()), Ok(PrivateKeyDer::Sec1(vec![5].into())));
        assert_eq!(certificates(key.as_bytes()), Err(Error::NoCertificate));
        assert_eq!(certificates(&text.as_bytes()[..leaf.len() + 40]), Err(Error::Truncated));
    }

    #[test]
    fn an_unusable_key_is_named() {
        for (label, body, error) in [
            ("ENCRYPTED PRIVATE KEY", "AA==", Error::EncryptedKey),
            ("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\n\nAA==", Error::EncryptedKey),
            ("PRIVATE KEY", "?", Error::Damaged),
            ("PUBLIC KEY", "AA==", Error::NoKey),
        ] {
            assert_eq!(private_key(block(label, body).as_bytes()), Err(error));
        }
    }
}
