//! What a client shows to be a user.

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use raftcache_core::types::limits::USER_NAME_BYTES_MAX;
use raftcache_core::types::{Error, Reason};

use super::password::PasswordDigest;
use super::user::DEFAULT_USER;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub enum Credentials {
    #[default]
    None,
    /// The name in a verified certificate.
    Certificate(String),
    Password {
        user: String,
        digest: PasswordDigest,
    },
}

impl Credentials {
    /// An empty name means `default`.
    pub fn password(user: &[u8], password: &[u8]) -> Self {
        // One byte more than any name has, so that a longer one matches none.
        let user = String::from_utf8_lossy(&user[..user.len().min(USER_NAME_BYTES_MAX + 1)]);
        let user = if user.is_empty() { DEFAULT_USER.to_owned() } else { user.into_owned() };
        Credentials::Password { user, digest: PasswordDigest::of(password) }
    }

    /// Reads the header `authorization` of HTTP and gRPC (RFC 7617). `None` for another scheme, which may be meant for
    /// a proxy.
    ///
    /// # Errors
    /// `WrongPassword` if the credentials are malformed.
    pub fn of_header(header: &[u8]) -> Result<Option<Self>, Error> {
        let mut words = header.trim_ascii().splitn(2, u8::is_ascii_whitespace);
        if !words.next().is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"basic")) {
            return Ok(None);
        }
        let pair = BASE64
            .decode(words.next().unwrap_or_default().trim_ascii())
            .map_err(|_| Reason::WrongPassword)?;
        let colon = pair.iter().position(|byte| *byte == b':').ok_or(Reason::WrongPassword)?;
        Ok(Some(Credentials::password(&pair[..colon], &pair[colon + 1..])))
    }
}
