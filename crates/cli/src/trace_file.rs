//! Reads the file of `bench --trace`: one key a line, as editors, shells and spreadsheets save it.

use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use encoding_rs::{Encoding, UTF_8};
use flate2::read::MultiGzDecoder;
use raftcache_core::types::limits::KEY_BYTES_MAX;
use raftcache_loadgen::replay::KeyTrace;

use crate::exit;

pub(crate) fn read(path: &Path) -> Result<KeyTrace, exit::Error> {
    std::fs::read(path).map_err(anyhow::Error::from).and_then(parse).map_err(|error| {
        exit::Error::Usage(format!("cannot read the trace {}: {error:#}", path.display()))
    })
}

fn parse(mut bytes: Vec<u8>) -> anyhow::Result<KeyTrace> {
    if bytes.starts_with(b"\x1f\x8b") {
        let packed = std::mem::take(&mut bytes);
        MultiGzDecoder::new(packed.as_slice()).read_to_end(&mut bytes).context("damaged gzip")?;
    }
    // Only UTF-16 is decoded: keys in other files keep their bytes.
    let text = match Encoding::for_bom(&bytes) {
        Some((encoding, _)) if encoding != UTF_8 => {
            let (text, has_errors) = encoding.decode_with_bom_removal(&bytes);
            ensure!(!has_errors, "invalid UTF-16");
            text.into_owned().into_bytes()
        }
        _ => bytes,
    };
    ensure!(!text.contains(&0), "it has NUL bytes; save it as UTF-8 text with one key a line");
    let lines = text
        .split(|byte| *byte == b'\n')
        .flat_map(|line| line.strip_suffix(b"\r").unwrap_or(line).split(|byte| *byte == b'\r'));
    KeyTrace::from_lines(lines.map(trim), KEY_BYTES_MAX)
}

/// Removes spaces, DOS's end-of-file mark, and byte order marks, which joined files have on any line.
fn trim(line: &[u8]) -> &[u8] {
    let is_padding = |c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\x1a');
    std::str::from_utf8(line)
        .map_or(line.trim_ascii(), |text| text.trim_matches(is_padding).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str = "a\nb é\na\n";

    fn gzip(text: &str) -> Vec<u8> {
        let mut packed = Vec::new();
        let mut encoder =
            flate2::read::GzEncoder::new(text.as_bytes(), flate2::Compression::fast());
        encoder.read_to_end(&mut packed).unwrap();
        packed
    }

    #[test]
    fn every_way_to_save_a_trace_gives_the_same_keys() {
        let expected = KeyTrace::from_lines(PLAIN.lines().map(str::as_bytes), 100).unwrap();
        let windows = "\u{feff}a\r\nb é\r\na\r\n";
        let texts = [PLAIN, windows, "a\rb é\ra", "\n a\t\n\nb é\u{a0}\r\n\u{feff}a\n\x1a"];
        let encoded = [
            windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            [gzip("a\n"), gzip("b é\na\n")].concat(),
        ];
        for file in texts.map(Vec::<u8>::from).into_iter().chain(encoded) {
            assert_eq!(parse(file.clone()).unwrap(), expected, "{file:?}");
        }
    }

    #[test]
    fn keys_that_are_not_utf8_keep_their_bytes() {
        let expected = KeyTrace::from_lines(b"\xe9\xe8".chunks(1), 100).unwrap();
        assert_eq!(parse(b"\xe9 \n\xe8\n".to_vec()).unwrap(), expected);
    }

    #[test]
    fn a_refusal_names_the_cause() {
        for (file, cause) in [
            (b" \r\n".to_vec(), "no keys"),
            (b"PK\x03\x04\x14\0".to_vec(), "NUL bytes"),
            (b"\xff\xfea".to_vec(), "UTF-16"),
            (gzip(PLAIN)[..14].to_vec(), "damaged gzip"),
            (format!("a\r\n\r\n{}", "k".repeat(100_000)).into_bytes(), "line 3 is longer"),
        ] {
            let error = parse(file).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
