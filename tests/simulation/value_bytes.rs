//! The bytes that stand for a number of the history.

use bytes::Bytes;
use raftcache_jepsen::spilling::{large_number, large_value};

/// A number with this bit has a value that is compressed and spilled, or with tiny sizes paged and logged in parts.
pub const LARGE: u64 = 1 << 62;

pub fn encode(number: u64) -> Bytes {
    match number & LARGE {
        0 => Bytes::copy_from_slice(&number.to_be_bytes()),
        _ => large_value(number.cast_signed()).into(),
    }
}

/// Panics on bytes that no client wrote.
pub fn decode(value: &[u8]) -> u64 {
    let large = || Some(large_number(str::from_utf8(value).ok()?)?.cast_unsigned());
    value.try_into().ok().map(u64::from_be_bytes).or_else(large).expect("values are numbers")
}
