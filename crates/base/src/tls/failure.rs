//! The errors of rustls, phrased for operators.

use std::io;

use rustls::{AlertDescription as Alert, CertificateError as Invalid, Error, InvalidMessage};

use super::NODE_NAME;

fn cause(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// The other side answered a TLS hello with bytes that are not TLS.
pub fn is_plaintext_reply(error: &io::Error) -> bool {
    matches!(cause(error), Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)))
}

/// Why a handshake failed; "it" is the other side.
pub fn explain(error: &io::Error) -> String {
    match cause(error) {
        Some(_) if is_plaintext_reply(error) => "it does not use TLS".to_owned(),
        Some(error) => explain_tls(error),
        None => error.to_string(),
    }
}

pub(super) fn not_a_node() -> String {
    format!("its certificate is no node's: it lacks the DNS name {NODE_NAME}")
}

pub(super) fn explain_tls(error: &Error) -> String {
    let text = match error {
        Error::NoCertificatesPresented => "it showed no certificate",
        Error::InvalidCertificate(invalid) => match invalid {
            Invalid::Expired | Invalid::ExpiredContext { .. } => "its certificate has expired",
            Invalid::NotValidYet | Invalid::NotValidYetContext { .. } => {
                "its certificate is not valid yet: check the clocks"
            }
            Invalid::UnknownIssuer | Invalid::BadSignature => {
                "its certificate is not signed by a CA in tls.ca"
            }
            Invalid::NotValidForName | Invalid::NotValidForNameContext { .. } => {
                return not_a_node();
            }
            Invalid::InvalidPurpose | Invalid::InvalidPurposeContext { .. } => {
                "its certificate lacks a usage: a client needs clientAuth, a node also serverAuth"
            }
            _ => return format!("its certificate is not usable: {invalid}"),
        },
        Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
            "it does not trust the CA of this node's certificate"
        }
        Error::AlertReceived(Alert::CertificateExpired) => {
            "it refuses this node's certificate as expired"
        }
        Error::AlertReceived(Alert::BadCertificate | Alert::CertificateUnknown) => {
            "it refuses this node's certificate: check the host name and the CA that it expects"
        }
        Error::NoApplicationProtocol => "it asks for another protocol than this port's (ALPN)",
        Error::PeerIncompatible(why) => {
            return format!("it offers no TLS 1.2 or 1.3 with a supported cipher ({why:?})");
        }
        _ => return error.to_string(),
    };
    text.to_owned()
}
