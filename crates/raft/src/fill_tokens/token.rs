//! The number that a fill token is. It tells a leader that never saw it when it was issued (docs/adr/0026).
//!
//! From the highest bit: a checksum, a serial number, and the low bits of the shard's version at the issue. The checksum
//! covers the key's hash and the whole version. So it refuses the token of another key, shard or generation.

use raftcache_core::shard::digest::fold;
use raftcache_core::types::Version;

const VERSION_BITS: u32 = 25;
/// Tells the successive holders of a key apart while the shard has no writes.
const SERIAL_BITS: u32 = 4;
/// Tokens are exact where numbers are floating point.
const TOKEN_BITS: u32 = 53;

fn low_bits(number: u64, bits: u32) -> u64 {
    number & ((1 << bits) - 1)
}

/// The token for a key of this hash, in a shard at this version. Never 0.
pub(super) fn token_of(hash: u32, version: Version, serial: u64) -> u64 {
    let serial = low_bits(serial, SERIAL_BITS);
    let checksum = fold(&[hash.into(), version.0, serial]);
    let token =
        (checksum << SERIAL_BITS | serial) << VERSION_BITS | low_bits(version.0, VERSION_BITS);
    low_bits(token, TOKEN_BITS).max(1)
}

/// The version at which the token was issued, if that was for this key and within 2^25 versions before `current`.
pub(super) fn issued_at(token: u64, hash: u32, current: Version) -> Option<Version> {
    let age = low_bits(current.0.wrapping_sub(token), VERSION_BITS);
    let version = Version(current.0.checked_sub(age)?);
    (token_of(hash, version, token >> VERSION_BITS) == token).then_some(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_tells_its_version_only_for_its_key_and_its_past() {
        let version = (7 << 40) + (1 << VERSION_BITS) - 3;
        let token = token_of(9, Version(version), 21);
        assert!(token < 1 << TOKEN_BITS);
        for later in [0, 3, (1 << VERSION_BITS) - 1] {
            assert_eq!(issued_at(token, 9, Version(version + later)), Some(Version(version)));
        }
        assert_eq!(issued_at(token, 8, Version(version)), None);
        for current in [0, version - 1, version + (1 << VERSION_BITS), version + (1 << 40)] {
            assert_eq!(issued_at(token, 9, Version(current)), None, "{current}");
        }
        assert!((1..100_000).all(|guess| issued_at(guess, 9, Version(version)).is_none()));
    }
}
