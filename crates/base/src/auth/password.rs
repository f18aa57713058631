//! Passwords as they are kept: argon2id of their SHA-256. So Redis's `#<sha256>` and `>password` give the same hash.

use std::fmt;
use std::sync::{Arc, OnceLock};

use argon2::{Algorithm, Argon2, Params, Version};
use subtle::ConstantTimeEq as _;

/// Names the parameters below in a user's text. Other parameters need another prefix.
const PREFIX: &str = "argon2id:";
/// The least that OWASP's Password Storage Cheat Sheet recommends with two passes.
const MEMORY_KIB: u32 = 19 * 1024;
const PASSES: u32 = 2;

pub type Salt = [u8; 16];

/// The SHA-256 of a password. It lives only in memory.
#[derive(Clone, Copy, Eq)]
pub struct PasswordDigest([u8; 32]);

impl PartialEq for PasswordDigest {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl std::hash::Hash for PasswordDigest {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        state.write(&self.0);
    }
}

impl PasswordDigest {
    pub fn of(password: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, password);
        PasswordDigest(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// Reads 64 hexadecimal digits in lower case.
    pub fn parse(text: &[u8]) -> Option<Self> {
        from_hex(text).map(PasswordDigest)
    }
}

impl fmt::Debug for PasswordDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}

/// A salted hash. Its clones share a cache of the password that fits.
#[derive(Clone)]
pub struct PasswordHash {
    salt: Salt,
    hash: [u8; 32],
    verified: Arc<OnceLock<PasswordDigest>>,
}

impl PasswordHash {
    /// Blocks for tens of milliseconds.
    pub fn new(digest: PasswordDigest, salt: Salt) -> Self {
        let mut hash = [0; 32];
        let params = Params::new(MEMORY_KIB, PASSES, 1, None).expect("valid constants");
        let hashed = Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
            .hash_password_into(&digest.0, &salt, &mut hash);
        hashed.expect("the lengths are fixed");
        PasswordHash { salt, hash, verified: Arc::new(digest.into()) }
    }

    /// Reads what `Display` writes.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let (salt, hash) = str::from_utf8(text).ok()?.strip_prefix(PREFIX)?.split_once(':')?;
        Some(PasswordHash {
            salt: from_hex(salt.as_bytes())?,
            hash: from_hex(hash.as_bytes())?,
            verified: Arc::default(),
        })
    }

    pub fn salt(&self) -> Salt {
        self.salt
    }

    /// `None` until the right password was seen once.
    pub(super) fn cached_match(&self, digest: PasswordDigest) -> Option<bool> {
        self.verified.get().map(|known| *known == digest)
    }

    /// Blocks as `new` does, unless the cache has the answer.
    pub fn matches(&self, digest: PasswordDigest) -> bool {
        self.cached_match(digest)
            .unwrap_or_else(|| self.learn_from(&PasswordHash::new(digest, self.salt)))
    }

    /// Takes over the cache of an equal hash. False if it is another.
    pub(super) fn learn_from(&self, other: &PasswordHash) -> bool {
        let is_equal = self == other;
        if let Some(digest) = other.verified.get().filter(|_| is_equal) {
            self.verified.get_or_init(|| *digest);
        }
        is_equal
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}

impl PartialEq for PasswordHash {
    fn eq(&self, other: &Self) -> bool {
        self.salt == other.salt && self.hash.ct_eq(&other.hash).into()
    }
}

impl fmt::Display for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}:{}", hex::encode(self.salt), hex::encode(self.hash))
    }
}

/// Refuses upper case, as Redis does.
fn from_hex<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).ok()?;
    (!text.iter().any(u8::is_ascii_uppercase)).then_some(bytes)
}

/// A warning if the password has characters that its writer probably did not see. They stay a part of it, because
/// clients may already send them. `origin` names the setting or the flag.
pub fn warning_of(origin: &str, password: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(password);
    let is_invisible =
        |c: char| c.is_whitespace() || c.is_control() || matches!(c, '\u{200b}' | '\u{feff}');
    (text.starts_with(is_invisible) || text.ends_with(is_invisible)).then(|| {
        format!("{origin} starts or ends with a space or an invisible character, which is part of the password")
    })
}
