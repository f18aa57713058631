//! The handshake between nodes, up to the first frame.
//!
//! ```text
//! open         -> hello      <- hello
//! TLS          mutual TLS with node certificates, then the same inside it
//! secret       -> challenge  <- challenge  -> hello  <- hello  -> proof  <- proof
//!
//! challenge    magic "RCPS" | 28 random bytes
//! proof        HMAC-SHA-256(secret, "raftcache peer" | side u8 | both challenges | both hellos)
//! ```
//!
//! The dialer proves first, so a stranger who connects gets nothing to guess the secret from. The listener may send a
//! refusal in place of a message. A node without TLS or a secret, of any release, answers any 32 bytes with its hello;
//! so a dialer learns that it must fall back, if its settings allow that.

use std::io;
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::cluster_secret::{ClusterSecret, HandshakeMessage, Prover};
use super::frame::{HELLO_BYTES, Hello, MAGIC};
use crate::tls::{Certificates, MaybeTls, PeerTls, TLS_PREFIX, is_plaintext_reply, starts_tls};

const CHALLENGE_MAGIC: [u8; 4] = *b"RCPS";
const NEEDS_TLS: HandshakeMessage = *b"RCPN this port requires TLS    \n";
const NEEDS_SECRET: HandshakeMessage = *b"RCPN cluster.secret is required\n";
const WRONG_SECRET: HandshakeMessage = *b"RCPN cluster.secret differs    \n";

const OTHER_SECRET: &str = "it has another cluster.secret";
const NO_SECRET: &str = "it has no cluster.secret, which this node requires";

/// The proofs that a node gives and demands. The default has none.
#[derive(Clone, Debug, Default)]
pub struct PeerSecurity {
    pub certificates: Option<Arc<Certificates>>,
    /// The node dials with the first, and accepts each.
    pub secrets: Vec<ClusterSecret>,
    /// Peers without a secret are served too.
    pub is_secret_optional: bool,
}

/// A connection that this node opened, before the hellos.
pub(super) struct Dialed<'a> {
    stream: MaybeTls,
    /// Ours and theirs, if the secret is to be proved.
    challenges: Option<(&'a ClusterSecret, [HandshakeMessage; 2])>,
}

impl PeerSecurity {
    fn tls(&self) -> Option<(&Certificates, PeerTls)> {
        let tls = self.certificates.as_deref().map(|it| (it, it.settings().peer_mode()));
        tls.filter(|(_, mode)| *mode != PeerTls::Off)
    }

    pub(super) fn has_tls(&self) -> bool {
        self.tls().is_some()
    }

    /// Starts the strongest handshake that the peer has and the settings allow. A failed proof never falls back.
    pub(super) async fn dial(&self, mut socket: TcpStream) -> io::Result<Dialed<'_>> {
        let address = socket.peer_addr()?;
        let again = || async move {
            let socket = TcpStream::connect(address).await?;
            socket.set_nodelay(true).map(|()| socket)
        };
        if let Some((certificates, mode @ (PeerTls::Prefer | PeerTls::Require))) = self.tls() {
            socket = match certificates.connect_peer(socket).await {
                Ok(stream) => return Ok(Dialed { stream, challenges: None }),
                Err(error) if mode == PeerTls::Prefer && is_plaintext_reply(&error) => {
                    again().await?
                }
                Err(error) => return Err(error),
            };
        }
        let mut stream = MaybeTls::from(socket);
        let Some(secret) = self.secrets.first() else {
            return Ok(Dialed { stream, challenges: None });
        };
        let ours = challenge();
        let theirs = ask(&mut stream, &ours).await?;
        match theirs.first_chunk() {
            Some(&CHALLENGE_MAGIC) => {
                Ok(Dialed { stream, challenges: Some((secret, [ours, theirs])) })
            }
            Some(&MAGIC) if self.is_secret_optional => {
                Ok(Dialed { stream: again().await?.into(), challenges: None })
            }
            Some(&MAGIC) => Err(refused(NO_SECRET)),
            _ => Err(refused("it is not the peer port of a raftcache node")),
        }
    }

    /// Runs the TLS handshake, if the peer starts one and this node has TLS.
    pub(super) async fn accept(&self, socket: TcpStream) -> io::Result<MaybeTls> {
        match self.tls() {
            Some((certificates, _)) if starts_tls(&socket).await? => {
                certificates.accept_peer(socket).await
            }
            _ => Ok(socket.into()),
        }
    }

    /// The listener's side, after `accept`. Returns the hello of a peer that gave every proof that is required.
    pub(super) async fn admit(&self, stream: &mut MaybeTls, ours: Hello) -> io::Result<Hello> {
        let (first, ours) = (receive(stream).await?, ours.encode());
        let uses_secret = !stream.is_tls() && !self.secrets.is_empty();
        let has_tls_only = "it uses TLS, but tls.peer is off on this node";
        let (reply, verdict) = if !stream.is_tls()
            && matches!(self.tls(), Some((_, PeerTls::Require)))
        {
            (NEEDS_TLS, Err("it does not use TLS, which this node requires (tls.peer)"))
        } else if uses_secret && first.starts_with(&CHALLENGE_MAGIC) {
            let challenge = challenge();
            let theirs = ask(stream, &challenge).await?;
            let (proof, transcript) = (ask(stream, &ours).await?, [first, challenge, theirs, ours]);
            match self.secrets.iter().find(|it| it.verifies(Prover::Dialer, &transcript, &proof)) {
                Some(secret) => (secret.prove(Prover::Listener, &transcript), Ok(theirs)),
                None => (WRONG_SECRET, Err(OTHER_SECRET)),
            }
        } else if uses_secret && !self.is_secret_optional {
            (
                NEEDS_SECRET,
                Err(if first.starts_with(&TLS_PREFIX) { has_tls_only } else { NO_SECRET }),
            )
        } else if first.starts_with(&CHALLENGE_MAGIC) {
            (ours, Err("it has a cluster.secret, but this node has none"))
        } else if first.starts_with(&TLS_PREFIX) {
            (ours, Err(has_tls_only))
        } else {
            (ours, Ok(first))
        };
        send(stream, &reply).await?;
        Hello::decode(verdict.map_err(refused)?)
            .ok_or_else(|| refused("it does not speak the peer protocol"))
    }
}

impl Dialed<'_> {
    /// Sends our hello and reads the peer's; `None` if its bytes are not a hello.
    pub(super) async fn exchange_hellos(&mut self, ours: Hello) -> io::Result<Option<Hello>> {
        ask(&mut self.stream, &ours.encode()).await.map(Hello::decode)
    }

    /// Exchanges the proofs of the secret, if any. Check `theirs` first: the proof is valid at the node that it names.
    pub(super) async fn finish(mut self, ours: Hello, theirs: Hello) -> io::Result<MaybeTls> {
        if let Some((secret, [first, second])) = self.challenges {
            let transcript = [first, second, ours.encode(), theirs.encode()];
            let proof = ask(&mut self.stream, &secret.prove(Prover::Dialer, &transcript)).await?;
            if !secret.verifies(Prover::Listener, &transcript, &proof) {
                return Err(refused(OTHER_SECRET));
            }
        }
        Ok(self.stream)
    }
}

fn challenge() -> HandshakeMessage {
    // The generator of `rand::random` is cryptographically secure, and seeded by the system.
    let mut challenge: HandshakeMessage = rand::random();
    challenge[..CHALLENGE_MAGIC.len()].copy_from_slice(&CHALLENGE_MAGIC);
    challenge
}

async fn send(stream: &mut MaybeTls, message: &HandshakeMessage) -> io::Result<()> {
    stream.write_all(message).await?;
    stream.flush().await
}

async fn receive(stream: &mut MaybeTls) -> io::Result<HandshakeMessage> {
    let mut message = [0; HELLO_BYTES];
    stream.read_exact(&mut message).await.map(|_| message)
}

/// Sends `message`, and reads the next one. A refusal is an error.
async fn ask(stream: &mut MaybeTls, message: &HandshakeMessage) -> io::Result<HandshakeMessage> {
    send(stream, message).await?;
    match receive(stream).await? {
        NEEDS_TLS => Err(refused("it requires TLS: see tls.cert, tls.ca and tls.peer")),
        NEEDS_SECRET => Err(refused("it requires cluster.secret, which this node lacks")),
        WRONG_SECRET => Err(refused(OTHER_SECRET)),
        reply => Ok(reply),
    }
}

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
