//! Finds the files of an append-only directory, which Redis from 7.0 on and Valkey list in a manifest.
//!
//! Each line is `file NAME seq NUMBER type TYPE`. The type is `b` for the base, `i` for an increment, and `h` for a
//! file that a rewrite has replaced.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use bytes::{Bytes, BytesMut};
use raftcache_client::shared::byte_order_mark::without_bom;
use raftcache_core::codec::resp::parse::{Parsed, Parser, ParserLimits};

use super::input_file::{InputFile, STANDARD_INPUT};
use crate::redis_import::parse_number;

const MANIFEST_BYTES_MAX: usize = 1 << 20;
/// The ends of the names that a server gives the files of its directory.
const PART_SUFFIXES: [&str; 3] = [".base.rdb", ".base.aof", ".incr.aof"];

/// Tells what to do with a file of an append-only directory that comes without the others.
pub(super) const LONE_PART: &str = "it is one file of an append-only directory, and no manifest beside it lists it, so \
    writes would be missing; name the whole directory. If its manifest is lost, write one beside the files, with the \
    line \"file NAME seq N type b\" for the base, and \"file NAME seq N type i\" for each increment";

#[derive(Debug)]
pub(super) struct AofManifest {
    pub path: PathBuf,
    /// The base, and then the increments.
    current: Vec<Bytes>,
    replaced: Vec<Bytes>,
    /// The sequence number of the last increment; 0 without one.
    last_sequence: u64,
}

/// The name of a file before `gzip` compressed it.
fn plain_name(path: &Path) -> &[u8] {
    let name = path.file_name().unwrap_or_default().as_bytes();
    name.strip_suffix(b".gz").unwrap_or(name)
}

/// The server's `appendfilename` and the sequence number in the name of a base or an increment.
fn split_part(name: &[u8]) -> Option<(&[u8], u64)> {
    let rest = PART_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix.as_bytes()))?;
    let dot = rest.iter().rposition(|byte| *byte == b'.')?;
    Some((&rest[..dot], parse_number(&rest[dot + 1..])?))
}

fn is_manifest(path: &Path) -> bool {
    plain_name(path).ends_with(b".manifest")
}

/// Leaves out the next manifest that a server is writing, and the hidden files that macOS adds to archives.
fn manifests_in(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = plain_name(&path);
        if is_manifest(&path) && !name.starts_with(b"temp-") && !name.starts_with(b"._") {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

impl AofManifest {
    /// The manifest that `path` is, holds or is listed in. `None` for a file that stands alone.
    pub fn find(path: &Path) -> anyhow::Result<Option<Self>> {
        if path == Path::new(STANDARD_INPUT) {
            return Ok(None);
        }
        if fs::metadata(path)?.is_dir() {
            return match &manifests_in(path)?[..] {
                [only] => Self::read(only).map(Some),
                [] => bail!("the directory has no manifest; name appendonlydir itself, or a file"),
                several => bail!("the directory has {} manifests; name one", several.len()),
            };
        }
        // A pipe has no canonical path.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        if is_manifest(&path) {
            return Self::read(&path).map(Some);
        }
        let name = plain_name(&path);
        let mut problem = None;
        // Only a part needs its directory to be readable, and the other manifests to be Redis's.
        for sibling in path.parent().and_then(|dir| manifests_in(dir).ok()).unwrap_or_default() {
            match Self::read(&sibling) {
                Ok(manifest) if manifest.lists(name) => return Ok(Some(manifest)),
                Ok(_) => {}
                Err(error) if plain_name(&sibling) == [name, b".manifest"].concat() => {
                    return Err(error);
                }
                Err(error) => problem = Some(error),
            }
        }
        if PART_SUFFIXES.iter().any(|suffix| name.ends_with(suffix.as_bytes())) {
            return Err(problem.unwrap_or_else(|| anyhow::anyhow!(LONE_PART)));
        }
        Ok(None)
    }

    fn lists(&self, name: &[u8]) -> bool {
        let mut listed = self.current.iter().chain(&self.replaced);
        listed.any(|listed| listed.strip_suffix(b".gz").unwrap_or(listed) == name)
    }

    fn read(path: &Path) -> anyhow::Result<Self> {
        let read = || {
            let text = InputFile::open(path)?.bytes_at(0, MANIFEST_BYTES_MAX + 1)?;
            ensure!(
                text.len() <= MANIFEST_BYTES_MAX,
                "it has more than {MANIFEST_BYTES_MAX} bytes"
            );
            Self::parse(path, &text)
        };
        read().with_context(|| format!("the manifest {}", path.display()))
    }

    fn parse(path: &Path, text: &[u8]) -> anyhow::Result<Self> {
        let mut base = None;
        let mut increments = Vec::new();
        let mut replaced = Vec::new();
        let mut last_sequence = 0;
        let text = without_bom(text);
        for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii)) {
            if line.is_empty() || line.starts_with(b"#") {
                continue;
            }
            let (name, sequence, kind) = parse_line(line).with_context(|| {
                format!("line {number} is not \"file NAME seq NUMBER type b|i|h\"")
            })?;
            ensure!(!name.contains(&b'/'), "line {number} names a file outside the directory");
            match kind {
                b'b' => ensure!(base.replace(name).is_none(), "line {number} names a second base"),
                b'i' => {
                    ensure!(sequence > last_sequence, "line {number} is out of order");
                    last_sequence = sequence;
                    increments.push(name);
                }
                _ => replaced.push(name),
            }
        }
        let current = Vec::from_iter(base.into_iter().chain(increments));
        ensure!(!current.is_empty(), "it lists no file");
        Ok(AofManifest { path: path.to_owned(), current, replaced, last_sequence })
    }

    /// Opens all files before any is read, because a running server deletes them after a rewrite.
    pub fn open_files(&self) -> anyhow::Result<Vec<InputFile>> {
        let open = |name: &Bytes| {
            let plain = self.path.with_file_name(OsStr::from_bytes(name));
            let packed = self.path.with_file_name(OsStr::from_bytes(&[name, &b".gz"[..]].concat()));
            let path = if !plain.exists() && packed.exists() { packed } else { plain };
            InputFile::open(&path).with_context(|| format!("the manifest lists {}", path.display()))
        };
        let files = self.current.iter().map(open).collect::<anyhow::Result<_>>()?;
        self.check_no_later_increment()?;
        Ok(files)
    }

    /// A manifest may be cut short, or copied before a rewrite began. A server creates an increment before it lists it,
    /// but writes to it only afterwards.
    fn check_no_later_increment(&self) -> anyhow::Result<()> {
        let own = plain_name(&self.path).strip_suffix(b".manifest").unwrap_or_default();
        let listed =
            self.current.iter().map(|name| split_part(name).map_or(&name[..], |part| part.0));
        let stems = Vec::from_iter(listed.chain([own]));
        for entry in fs::read_dir(self.path.with_file_name("."))? {
            let path = entry?.path();
            let name = plain_name(&path);
            let Some((stem, sequence)) = split_part(name) else { continue };
            let is_later = name.ends_with(b".incr.aof")
                && stems.contains(&stem)
                && sequence > self.last_sequence;
            ensure!(
                !is_later || self.lists(name) || fs::metadata(&path)?.len() == 0,
                "{} has later writes, and the manifest does not list it; copy the directory again, or add the line \
                 \"file {} seq {sequence} type i\"",
                path.display(),
                name.escape_ascii()
            );
        }
        Ok(())
    }
}

/// The name, the sequence number and the type. Names are quoted as in an inline command.
fn parse_line(line: &[u8]) -> Option<(Bytes, u64, u8)> {
    let mut input = BytesMut::from(&[line, b"\n"].concat()[..]);
    let parsed = Parser::new(ParserLimits::default()).next(&mut input).ok()??;
    let Parsed::Arguments(words) = parsed else { return None };
    // A key that repeats belongs to another line, whose file would be missed.
    let value = |key: &str| {
        let mut pairs = words
            .as_chunks::<2>()
            .0
            .iter()
            .filter(|pair| pair[0].eq_ignore_ascii_case(key.as_bytes()));
        pairs.next().filter(|_| pairs.next().is_none()).map(|pair| pair[1].clone())
    };
    let [kind @ (b'b' | b'i' | b'h')] = value("type")?[..] else { return None };
    Some((value("file")?, parse_number(&value("seq")?)?, kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> anyhow::Result<AofManifest> {
        AofManifest::parse(Path::new("m"), text.as_bytes())
    }

    #[test]
    fn the_base_comes_first_and_replaced_files_are_left_out() {
        let text = "\u{feff}# note\r\nfile old seq 1 type h\r\nfile \"a \\xc3\\xbc\" seq 2 type i startoffset 7\n\n\
            type b seq 3 file base\nfile last seq 3 type i";
        let manifest = parse(text).unwrap();
        assert_eq!(manifest.current, ["base", "a ü", "last"]);
        assert!(manifest.lists(b"old") && !manifest.lists(b"other"));
    }

    #[test]
    fn a_bad_line_is_named() {
        for (text, problem) in [
            ("file a seq 1 type b\nfile b seq 2 ty", "line 2 is not"),
            ("file a seq 1 type b\rfile b seq 1 type i", "line 1 is not"),
            ("file a seq 1 type x", "line 1 is not"),
            ("file ../a seq 1 type b", "outside the directory"),
            ("file a seq 1 type b\nfile b seq 2 type b", "a second base"),
            ("file a seq 2 type i\nfile b seq 2 type i", "out of order"),
            ("file a seq 1 type h", "lists no file"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(problem), "{text}: {error}");
        }
    }
}
