//! Certificates and keys in PEM (RFC 7468). Any line ends, indentation, and text or other blocks around them are allowed.

use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Why a text holds no usable certificate or key. No message quotes the text, as those of the parser do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("no certificate found: expected PEM with -----BEGIN CERTIFICATE-----")]
    NoCertificate,
    #[error(
        "no private key found: expected PEM with a PKCS#8, PKCS#1 or EC key; \
         if it is encrypted, decrypt it with `openssl pkey -in FILE -out NEW`"
    )]
    NoKey,
    #[error("a PEM block is incomplete, damaged or encrypted")]
    Damaged,
}

/// The blocks with each marker on a line of its own, which files lack that were indented, joined or folded. The parser
/// silently skips a block that begins elsewhere, or has OpenSSL's label `X509 CERTIFICATE`. It knows no space beyond ASCII.
fn normalized(file: &[u8]) -> String {
    let (text, ..) = encoding_rs::UTF_8.decode(file);
    let text = text.replace(char::is_whitespace, " ").replace("X509 CERTIFICATE", "CERTIFICATE");
    let in_lines = |block: &str| {
        let block = block.replacen("-----", "-----\n", 1).replacen("-----END ", "\n-----END ", 1);
        format!("-----BEGIN {block}\n")
    };
    text.split("-----BEGIN ").skip(1).map(in_lines).collect()
}

/// All certificates, in their order; at least one.
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = normalized(file);
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let found = found.map_err(|_| Error::Damaged)?;
    if found.is_empty() { Err(Error::NoCertificate) } else { Ok(found) }
}

/// The first private key.
pub fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(normalized(file).as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound => Error::NoKey,
        _ => Error::Damaged,
    })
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
        assert_eq!(certificates(&text.as_bytes()[..leaf.len() + 40]), Err(Error::Damaged));
    }

    #[test]
    fn every_way_to_save_a_chain_gives_the_same_certificates() {
        let [leaf, issuer] = ["AQID", "BA=="].map(|body| block("CERTIFICATE", body));
        let chain = format!("{leaf}\r\n{issuer}\r\n");
        for file in [
            chain.replace("\r\n", "\n").into_bytes(),
            chain.replace("\r\n", "\r").into_bytes(),
            chain.replace('\n', "\n\t ").into_bytes(),
            chain.replace("\r\n", " ").into_bytes(),
            chain.replace("\r\n", "\t\n").into_bytes(),
            chain.replace('\n', "\n\u{a0}\u{a0}").into_bytes(),
            chain.replace("\r\n", "\u{2028}").into_bytes(),
            format!("BEGIN of the chain --{chain}").into_bytes(),
            chain.replacen("CERTIFICATE", "X509 CERTIFICATE", 2).into_bytes(),
            format!("\u{feff}{leaf}\r\n\u{feff}{issuer}").into_bytes(),
            [&b"Z\xfcrich\n"[..], chain.as_bytes()].concat(),
        ] {
            let expected = vec![vec![1, 2, 3].into(), vec![4].into()];
            assert_eq!(certificates(&file), Ok(expected), "{file:?}");
        }
    }

    #[test]
    fn an_unusable_key_is_named() {
        for (label, body, error) in [
            ("ENCRYPTED PRIVATE KEY", "AA==", Error::NoKey),
            ("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\n\nAA==", Error::Damaged),
            ("PRIVATE KEY", "?", Error::Damaged),
            ("PUBLIC KEY", "AA==", Error::NoKey),
        ] {
            assert_eq!(private_key(block(label, body).as_bytes()), Err(error));
        }
    }
}
