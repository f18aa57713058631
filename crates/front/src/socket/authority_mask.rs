//! Overwrites the `:authority` of HTTP/2 requests before h2 decodes it.
//!
//! gRPC libraries send their channel's target as the authority: `10.0.0.1:8080,10.0.0.2:8080`, or a path with percent
//! signs. Other gRPC servers accept that. h2 resets the stream, and has no option for it
//! (<https://github.com/hyperium/h2/pull/487>). A node never reads the authority, so it replaces each one with a valid name.
//!
//! The name has the same number of bytes on the wire, so no frame changes its length. Decoded, it is not longer than the
//! original. So h2's dynamic table evicts no entry before the client's does, and every index keeps its meaning
//! (RFC 7541, sections 2.3.3 and 4.4).

const NAME: &[u8] = b":authority";
/// The place of `NAME` in the static table.
const NAME_INDEX: u8 = 1;
/// Set in a byte of an integer if another follows, and in the first byte of a length if the string has Huffman codes.
const HIGH_BIT: u8 = 0x80;

/// Follows the fields of one connection's header blocks (RFC 7541, section 6). h2 finds their errors.
#[derive(Default)]
pub(super) struct AuthorityMask {
    next: FieldPart,
    /// The unfinished strings of this field: 2 in a name, 1 in a value.
    strings: u8,
    /// The field's name is `NAME`, as far as it has arrived.
    is_authority: bool,
    is_huffman: bool,
    /// Bytes of this string.
    length: usize,
}

#[derive(Clone, Copy, Default)]
enum FieldPart {
    #[default]
    Start,
    LongIndex,
    Length,
    LongLength {
        shift: u32,
    },
    Text {
        at: usize,
    },
}

impl AuthorityMask {
    /// Takes the next bytes of a header block, which may end anywhere.
    pub(super) fn apply(&mut self, mut block: &mut [u8]) {
        while let Some(&byte) = block.first() {
            let mut taken = 1;
            self.next = match self.next {
                FieldPart::Start => self.begin_field(byte),
                FieldPart::LongIndex if byte & HIGH_BIT != 0 => FieldPart::LongIndex,
                FieldPart::LongIndex => self.next_string(),
                FieldPart::Length => {
                    (self.is_huffman, self.length) = (byte & HIGH_BIT != 0, low_bits(byte));
                    self.after_length(self.length == low_bits(u8::MAX), 0)
                }
                FieldPart::LongLength { shift } => {
                    self.length = self.length.saturating_add(low_bits(byte) << shift);
                    // h2 refuses a longer integer.
                    self.after_length(byte & HIGH_BIT != 0, (shift + 7).min(21))
                }
                FieldPart::Text { at } => {
                    taken = block.len().min(self.length - at);
                    self.on_text(at, &mut block[..taken])
                }
            };
            block = &mut block[taken..];
        }
    }

    fn begin_field(&mut self, byte: u8) -> FieldPart {
        let (index_max, is_literal) = match byte {
            0x80.. => (0x7f, false),
            0x40.. => (0x3f, true),
            // A new size of the table.
            0x20.. => (0x1f, false),
            _ => (0x0f, true),
        };
        let index = byte & index_max;
        self.strings = u8::from(is_literal) + u8::from(is_literal && index == 0);
        self.is_authority = index <= NAME_INDEX;
        if index == index_max { FieldPart::LongIndex } else { self.next_string() }
    }

    fn next_string(&self) -> FieldPart {
        if self.strings == 0 { FieldPart::Start } else { FieldPart::Length }
    }

    fn after_length(&mut self, continues: bool, shift: u32) -> FieldPart {
        if continues { FieldPart::LongLength { shift } } else { self.on_text(0, &mut []) }
    }

    /// `text` is the part of the string from `at` on.
    fn on_text(&mut self, at: usize, text: &mut [u8]) -> FieldPart {
        let end = at + text.len();
        if self.strings == 2 {
            self.is_authority &=
                !self.is_huffman && self.length == NAME.len() && NAME[at..end] == *text;
        } else if self.is_authority && self.is_huffman {
            text.iter_mut().zip(at..).for_each(|(byte, at)| *byte = huffman_name(self.length, at));
        } else if self.is_authority {
            text.fill(b'~');
        }
        if end < self.length {
            return FieldPart::Text { at: end };
        }
        self.strings -= 1;
        self.next_string()
    }
}

fn low_bits(byte: u8) -> usize {
    usize::from(byte & !HIGH_BIT)
}

/// Byte `at` of the shortest valid name whose Huffman codes take `length` bytes.
///
/// It repeats `~`, whose code `1111111111101` is the longest in any host name. Padding has at most 7 bits, all 1, so
/// a longer rest begins with `;`, which is `11111011` (RFC 7541, appendix B).
fn huffman_name(length: usize, at: usize) -> u8 {
    let (bits, first) = (length as u64 * 8, at as u64 * 8);
    let tildes_end = bits - bits % 13;
    let is_zero = |bit: u64| match bit.checked_sub(tildes_end) {
        None => bit % 13 == 11,
        Some(rest) => rest == 5 && bits - tildes_end >= 8,
    };
    (first..first + 8).fold(0, |byte, bit| byte << 1 | u8::from(!is_zero(bit)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Fields of every form. Each authority is given as `a,b`, or as the `~~~` that replaces it.
    fn fields(name: &[u8]) -> Vec<u8> {
        let decoy = [&b"\x01\x03a,b"[..], &[0x41; 295]].concat();
        let parts: [&[u8]; _] = [
            // A new table size, an index of two bytes, and the empty authority of the static table.
            b"\x3f\xe1\x1f\xff\x01\x81",
            b"\x40\x0a:authority\x03",
            name,
            // Other names, one of them empty, and an empty value.
            b"\x00\x0a:authoritx\x03a,b\x00\x04:aut\x03a,b\x00\x00\x03a,b\x44\x00",
            b"\x41\x03",
            name,
            // A name with an index of two bytes, and a value of 300 bytes.
            b"\x0f\x01\x7f\xad\x01",
            &decoy,
            b"\x01\x03",
            name,
            b"\x11\x03",
            name,
        ];
        parts.concat()
    }

    #[test]
    fn only_authorities_change_wherever_the_input_is_cut() {
        for size in 1..=fields(b"a,b").len() {
            let (mut mask, mut block) = (AuthorityMask::default(), fields(b"a,b"));
            block.chunks_mut(size).for_each(|part| mask.apply(part));
            assert_eq!(block, fields(b"~~~"), "parts of {size} bytes");
        }
    }

    #[test]
    fn huffman_codes_become_tildes_with_valid_padding() {
        let masked = |length: u8| {
            let mut block = [vec![0x41, HIGH_BIT | length], vec![0; length.into()]].concat();
            let mut mask = AuthorityMask::default();
            block.chunks_mut(1).for_each(|part| mask.apply(part));
            block.split_off(2)
        };
        assert_eq!(masked(1), [0b1111_1011], ";");
        assert_eq!(masked(2), [0xff, 0b1110_1111], "~");
        assert_eq!(masked(3), [0xff, 0b1110_1111, 0b1101_1111], "~;");
    }

    proptest! {
        #[test]
        fn any_bytes_are_masked_alike_in_any_parts(mut whole: Vec<u8>, size in 1..20_usize) {
            let (mut parts, mut mask) = (whole.clone(), AuthorityMask::default());
            parts.chunks_mut(size).for_each(|part| mask.apply(part));
            AuthorityMask::default().apply(&mut whole);
            prop_assert_eq!(parts, whole);
        }
    }
}
