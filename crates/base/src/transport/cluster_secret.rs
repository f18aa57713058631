//! The secret by which nodes without TLS know each other.

use raftcache_client::shared::byte_order_mark::without_bom;
use ring::hmac;

use super::frame::HELLO_BYTES;

/// A recorded handshake allows guessing offline, so a short secret protects nothing.
const SECRET_BYTES_MIN: usize = 16;
/// The old and the new one of a rotation.
const SECRETS_MAX: usize = 2;

/// Every message of the handshake has the size of a hello.
pub(super) type HandshakeMessage = [u8; HELLO_BYTES];
/// Both challenges and both hellos, in the order on the wire.
pub(super) type Transcript = [HandshakeMessage; 4];

/// Part of each proof, so that no side can return the other's.
#[derive(Clone, Copy)]
pub(super) enum Prover {
    Dialer = 1,
    Listener = 2,
}

/// `Debug` shows no key.
#[derive(Clone, Debug)]
pub struct ClusterSecret(hmac::Key);

impl ClusterSecret {
    /// One secret for each line that is not blank; at least one.
    ///
    /// # Errors
    /// The problem, phrased to follow the name of the setting.
    pub fn parse(text: &[u8]) -> Result<Vec<Self>, String> {
        let lines = without_bom(text).split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        let lines: Vec<&[u8]> = lines.filter(|line| !line.is_empty()).collect();
        if !(1..=SECRETS_MAX).contains(&lines.len()) {
            return Err(format!("has {} lines, but 1 to {SECRETS_MAX} are allowed", lines.len()));
        }
        if lines.iter().any(|line| line.len() < SECRET_BYTES_MIN) {
            return Err(format!(
                "has a line of less than {SECRET_BYTES_MIN} bytes: use `openssl rand -hex 32`"
            ));
        }
        Ok(lines
            .iter()
            .map(|line| ClusterSecret(hmac::Key::new(hmac::HMAC_SHA256, line)))
            .collect())
    }

    pub(super) fn prove(&self, prover: Prover, transcript: &Transcript) -> HandshakeMessage {
        hmac::sign(&self.0, &signed(prover, transcript))
            .as_ref()
            .try_into()
            .expect("SHA-256 has 32 bytes")
    }

    /// In constant time.
    pub(super) fn verifies(
        &self,
        prover: Prover,
        transcript: &Transcript,
        proof: &HandshakeMessage,
    ) -> bool {
        hmac::verify(&self.0, &signed(prover, transcript), proof).is_ok()
    }
}

fn signed(prover: Prover, transcript: &Transcript) -> Vec<u8> {
    [b"raftcache peer".as_slice(), &[prover as u8], transcript.as_flattened()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_keeps_its_bytes() {
        let transcript = [[7; HELLO_BYTES]; 4];
        for secret in
            [&b"0123456789abcdef"[..], b"Z\xfcrich 0123456789", b"\xff\xfe0123456789abcdef"]
        {
            let expected = ClusterSecret(hmac::Key::new(hmac::HMAC_SHA256, secret));
            let proof = expected.prove(Prover::Dialer, &transcript);
            for file in [secret.to_vec(), [&b"\xef\xbb\xbf"[..], secret, b"\r\n"].concat()] {
                let read = ClusterSecret::parse(&file).unwrap();
                assert!(read[0].verifies(Prover::Dialer, &transcript, &proof), "{file:?}");
            }
        }
    }
}
