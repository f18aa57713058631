//! A file that can be read several times. A pipe and the contents of gzip go to an unnamed temporary file for that.

use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Take, Write as _};
use std::ops::Range;
use std::path::Path;

use anyhow::{Context as _, bail};
use flate2::read::MultiGzDecoder;

/// The path that stands for standard input.
pub(super) const STANDARD_INPUT: &str = "-";
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// Formats that the user must unpack, with the offset and the bytes that identify each.
const PACKED_FORMATS: [(&str, u64, &[u8]); 6] = [
    ("a tar archive", 257, b"ustar"),
    ("a zip archive", 0, b"PK\x03\x04"),
    ("compressed with zstd", 0, b"\x28\xb5\x2f\xfd"),
    ("compressed with xz", 0, b"\xfd7zXZ\0"),
    ("compressed with bzip2", 0, b"BZh"),
    ("compressed with lz4", 0, b"\x04\x22\x4d\x18"),
];
const COPY_BYTES: usize = 256 << 10;

pub(super) struct InputFile {
    /// For messages.
    pub name: String,
    /// When it was opened. A running server may append more.
    pub length: u64,
    file: File,
}

impl InputFile {
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let file = match path == Path::new(STANDARD_INPUT) {
            true => temporary_copy(io::stdin().lock())?,
            false => File::open(path)?,
        };
        let file = if file.metadata()?.is_file() { file } else { temporary_copy(file)? };
        let mut input = InputFile { name, length: file.metadata()?.len(), file };
        if input.has_at(0, GZIP_MAGIC)? {
            let plain = temporary_copy(MultiGzDecoder::new(input.read(0..input.length)?));
            input.file = plain.context("cannot unpack gzip")?;
            input.length = input.file.metadata()?.len();
        }
        Ok(input)
    }

    /// Readers share one position, so use one at a time.
    pub fn read(&self, range: Range<u64>) -> io::Result<Take<&File>> {
        (&self.file).seek(SeekFrom::Start(range.start))?;
        Ok((&self.file).take(range.end.saturating_sub(range.start)))
    }

    /// At most `count` bytes from `offset` on.
    pub fn bytes_at(&self, offset: u64, count: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.read(offset..self.length.min(offset + count as u64))?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    pub fn has_at(&self, offset: u64, bytes: &[u8]) -> io::Result<bool> {
        Ok(self.bytes_at(offset, bytes.len())? == bytes)
    }

    /// Fails for an archive, and for a compression other than gzip.
    pub fn check_unpacked(&self) -> anyhow::Result<()> {
        for (format, offset, magic) in PACKED_FORMATS {
            if self.has_at(offset, magic)? {
                bail!("it is {format}; unpack it first");
            }
        }
        Ok(())
    }
}

fn temporary_copy(mut input: impl Read) -> anyhow::Result<File> {
    let no_space = || format!("cannot use a file in {} (TMPDIR)", std::env::temp_dir().display());
    let mut file = tempfile::tempfile().with_context(no_space)?;
    let mut chunk = vec![0; COPY_BYTES];
    loop {
        match input.read(&mut chunk) {
            Ok(0) => return Ok(file),
            Ok(read) => file.write_all(&chunk[..read]).with_context(no_space)?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
    }
}
