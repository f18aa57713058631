//! Compressed values, as a restore or the source of a follower cluster sends them.

use raftcache_core::types::compression::Codec;
use raftcache_core::types::limits::FLAT_VALUE_BYTES_MAX;
use raftcache_core::types::{Value, ValueKind};

use super::Target;

/// A value that decompresses has its recorded length.
pub fn compressed() -> Target {
    let text: String = (0..60).map(|n| format!("number {} of the list, ", n * n)).collect();
    let sound = [Codec::Lz4, Codec::Zstd].map(|codec| {
        let mut value = Value { data: text.clone().into(), kind: ValueKind::Bytes };
        value.compress(codec);
        value.data
    });
    Target::new(sound, |input| {
        let value = Value { data: input.to_vec().into(), kind: ValueKind::CompressedBytes };
        let recorded = value.plain_len();
        let Ok(plain) = value.into_plain() else { return false };
        assert!(plain.data.len() == recorded && recorded <= FLAT_VALUE_BYTES_MAX);
        true
    })
}
