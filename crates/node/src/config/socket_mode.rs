//! The permissions of the Unix socket.

use std::str::FromStr;

use raftcache_admin_model::user_input::unquoted;
use serde::{Deserialize, Serialize};

/// TOML's `0o770` and YAML's `0770` arrive as 504. Only these modes are recognized so: 440 must not become `0o670`.
const USUAL: [u32; 12] =
    [0o600, 0o640, 0o644, 0o660, 0o664, 0o666, 0o700, 0o750, 0o755, 0o770, 0o775, 0o777];

/// Permission bits with which the owner may connect. A starting node does so, to tell whether the socket is in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SocketMode(pub u32);

impl SocketMode {
    pub const OWNER: SocketMode = SocketMode(0o700);
}

impl FromStr for SocketMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = unquoted(text).trim().to_ascii_lowercase();
        let usual = USUAL.into_iter().find(|mode| mode.to_string() == text);
        match usual.or_else(|| u32::from_str_radix(text.trim_start_matches("0o"), 8).ok()) {
            // Redis's default.
            Some(0) => Ok(SocketMode::OWNER),
            Some(mode @ 0o600..=0o777) => Ok(SocketMode(mode)),
            _ => Err("expected an octal mode from \"600\" to \"777\""),
        }
    }
}

impl TryFrom<String> for SocketMode {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<SocketMode> for String {
    /// With its prefix: a key whose default is a bare number in quotes is read as a size.
    fn from(mode: SocketMode) -> String {
        format!("{:#o}", mode.0)
    }
}
