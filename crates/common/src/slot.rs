//! Which slot a key belongs to, exactly as the Redis Cluster specification says: CRC16 (XMODEM) of
//! the key, or of its `{hash tag}`, modulo 16384.

use std::fmt;

/// Number of slots, fixed by the Redis Cluster specification.
pub const SLOTS: u16 = 16384;

/// Hash bucket of a key: CRC16 modulo 16384, as Redis Cluster defines it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Slot(pub u16);

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "slot {}", self.0)
    }
}

impl fmt::Debug for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

const POLYNOMIAL: u16 = 0x1021;

/// `TABLES[n][byte]` is the CRC of `byte` followed by `n` zero bytes, so that eight bytes take one step.
static TABLES: [[u16; 256]; 8] =
    [table(0), table(1), table(2), table(3), table(4), table(5), table(6), table(7)];

const fn table(zero_bytes: u32) -> [u16; 256] {
    let mut table = [0u16; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 * (1 + zero_bytes) {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ POLYNOMIAL };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
}

/// CRC16/XMODEM: polynomial 0x1021, initial value 0, not reflected.
pub fn crc16(mut bytes: &[u8]) -> u16 {
    let of = |table: usize, byte: u8| TABLES[table][usize::from(byte)];
    let mut crc = 0u16;
    while let [a, b, c, d, e, f, g, h, rest @ ..] = bytes {
        let later = of(5, *c) ^ of(4, *d) ^ of(3, *e) ^ of(2, *f) ^ of(1, *g) ^ of(0, *h);
        crc = of(7, (crc >> 8) as u8 ^ *a) ^ of(6, crc as u8 ^ *b) ^ later;
        bytes = rest;
    }
    if let [a, b, c, d, rest @ ..] = bytes {
        crc = of(3, (crc >> 8) as u8 ^ *a) ^ of(2, crc as u8 ^ *b) ^ of(1, *c) ^ of(0, *d);
        bytes = rest;
    }
    bytes.iter().fold(crc, |crc, byte| (crc << 8) ^ of(0, (crc >> 8) as u8 ^ *byte))
}

/// The slot of a key. If the key has a [`hash_tag`], only the tag is hashed, so that a client can place keys together.
pub fn slot_of(key: &[u8]) -> Slot {
    let tag = if has_open_brace(key) { hash_tag(key) } else { None };
    Slot(crc16(tag.unwrap_or(key)) % SLOTS)
}

/// Tests eight bytes in one step: most keys have no tag.
#[inline]
fn has_open_brace(key: &[u8]) -> bool {
    const ONES: u64 = u64::MAX / 0xff;
    let has = |word: &[u8; 8]| {
        let zero_at_brace = u64::from_ne_bytes(*word) ^ (ONES * u64::from(b'{'));
        zero_at_brace.wrapping_sub(ONES) & !zero_at_brace & (ONES << 7) != 0
    };
    key.last_chunk()
        .map_or_else(|| key.contains(&b'{'), |last| has(last) || key.as_chunks().0.iter().any(has))
}

/// The bytes between the first `{` and the next `}`, unless they are empty.
pub fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let open = key.iter().position(|byte| *byte == b'{')?;
    let rest = &key[open + 1..];
    let close = rest.iter().position(|byte| *byte == b'}')?;
    (close > 0).then(|| &rest[..close])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The check value of the Redis Cluster specification.
    #[test]
    fn crc16_of_the_specification() {
        assert_eq!(crc16(b"123456789"), 0x31C3);
        assert_eq!(crc16(b""), 0);
    }

    #[test]
    fn a_brace_is_found_at_every_place_among_any_bytes() {
        for (length, other) in
            (0..26).flat_map(|length| (0..=u8::MAX).map(move |byte| (length, byte)))
        {
            for at in 0..=length {
                let key = Vec::from_iter((0..length).map(|n| if n == at { b'{' } else { other }));
                assert_eq!(has_open_brace(&key), key.contains(&b'{'), "{key:?}");
            }
        }
    }

    /// Known from `CLUSTER KEYSLOT` of Redis.
    #[test]
    fn slots_are_those_of_redis() {
        assert_eq!(slot_of(b"foo"), Slot(12182));
        assert_eq!(slot_of(b"bar"), Slot(5061));
        assert_eq!(slot_of(b"hello"), Slot(866));
        assert_eq!(slot_of(b"123456789"), Slot(0x31C3));
    }

    /// The hash tag examples of the Redis Cluster specification.
    #[test]
    fn hash_tags_place_keys_together() {
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"{user1000}.followers"));
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"user1000"));
        let whole = |key: &[u8]| Slot(crc16(key) % SLOTS);
        assert_eq!(slot_of(b"foo{}{bar}"), whole(b"foo{}{bar}"));
        assert_eq!(slot_of(b"foo{{bar}}zap"), whole(b"{bar"));
        assert_eq!(slot_of(b"foo{bar}{zap}"), whole(b"bar"));
        assert_eq!(slot_of(b"foo{bar"), whole(b"foo{bar"));
    }
}
