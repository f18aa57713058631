//! The byte order mark, with which tools on Windows begin UTF-8.

use encoding_rs::{Encoding, UTF_8};

/// Drops UTF-8's mark and decodes nothing, for input whose other bytes must stay as they are, such as a secret.
pub fn without_bom(bytes: &[u8]) -> &[u8] {
    match Encoding::for_bom(bytes) {
        Some((encoding, mark_bytes)) if encoding == UTF_8 => &bytes[mark_bytes..],
        _ => bytes,
    }
}
