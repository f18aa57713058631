//! Reads the configuration file as editors save it: UTF-8, or UTF-16 with a byte order mark, and any line ends.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use raftcache_core::text::units::size;
use toml::Table;

use super::keys::{flat, is_secret};
use super::redis_names::is_redis_conf;
use super::{Config, spelling};

/// Far above any configuration. Bounds the read of a device or a log that was named by mistake.
const FILE_BYTES_MAX: u64 = 16 << 20;

const CONVERT: &str = "it looks like a configuration of Redis or Valkey; convert it with: \
                       raftcache init --from FILE HOST...";

/// The text of a file with `\n` as its line ends, and whether every byte could be decoded.
///
/// # Errors
/// The problem, phrased to follow the file's name.
pub fn read_text(path: &Path) -> Result<(String, bool), String> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| format!("cannot be read: {error}"))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("is larger than {}", size::print(FILE_BYTES_MAX)));
    }
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(&bytes);
    if text.contains('\0') {
        return Err("has NUL bytes, as UTF-16 without a byte order mark: save it as UTF-8".into());
    }
    Ok((text.replace("\r\n", "\n").replace('\r', "\n"), !has_errors))
}

/// The table in a file. Fails as `read_text` does.
pub(super) fn read(path: &Path) -> Result<Table, String> {
    let (text, is_exact) = read_text(path)?;
    let table: Table = text.parse().map_err(|error| not_toml(&text, &error))?;
    // Another encoding does no harm in a comment. In a value it would change a name or a path.
    let is_damaged = |value: &toml::Value| value.to_string().contains(char::REPLACEMENT_CHARACTER);
    match flat(table.clone()).into_iter().find(|(_, value)| !is_exact && is_damaged(value)) {
        Some((key, _)) => {
            Err(format!("is not UTF-8 in the value of {key}: save the file as UTF-8"))
        }
        None => Ok(table),
    }
}

/// The parser's message with the place in the file, and a hint if the file is one of Redis.
fn not_toml(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    let line = text.lines().nth(before.matches('\n').count()).unwrap_or_default();
    let cause = if is_redis_conf(text) { format!("\n{CONVERT}") } else { String::new() };
    if is_printable(line) {
        return format!("is not TOML: {}{cause}", error.to_string().trim_end());
    }
    let row = before.matches('\n').count() + 1;
    let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
    format!("is not TOML: line {row}, column {column}: {}{cause}", error.message().trim_end())
}

/// Whether the line sets one known key that is no secret. Any other line may hold a password.
fn is_printable(line: &str) -> bool {
    let Some((name, value)) = line.split_once('=') else { return false };
    let ending = format!(".{}", spelling::key(name.trim()));
    let is_it = |key: &String| !is_secret(key) && format!(".{key}").ends_with(&ending);
    !value.contains(['=', '#']) && Config::default().values().keys().any(is_it)
}
