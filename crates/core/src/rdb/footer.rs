//! The end of a payload: the RDB version, and a CRC-64 of everything before the checksum. Both are little-endian.

use crc::{CRC_64_REDIS, Crc, Digest, Table};

use super::error::Error;

static CHECKSUM: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// Appends the footer.
pub fn seal(out: &mut Vec<u8>, version: u16) {
    out.extend(version.to_le_bytes());
    let checksum = CHECKSUM.checksum(out);
    out.extend(checksum.to_le_bytes());
}

/// The bytes before the footer, and their version. Any version passes, because a changed layout gets a new type.
///
/// # Errors
/// `Footer`.
pub fn unseal(payload: &[u8]) -> Result<(&[u8], u16), Error> {
    let (covered, checksum) = payload.split_last_chunk().ok_or(Error::Footer)?;
    let (body, version) = covered.split_last_chunk().ok_or(Error::Footer)?;
    if CHECKSUM.checksum(covered) != u64::from_le_bytes(*checksum) {
        return Err(Error::Footer);
    }
    Ok((body, u16::from_le_bytes(*version)))
}

/// The CRC-64 of a file, computed piece by piece. A payload's footer uses the same algorithm.
#[derive(Clone)]
pub struct FileChecksum(Digest<'static, u64, Table<16>>);

impl Default for FileChecksum {
    fn default() -> Self {
        FileChecksum(CHECKSUM.digest())
    }
}

impl FileChecksum {
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub fn value(&self) -> u64 {
        self.0.clone().finalize()
    }
}
