//! Random bit commands. Writes stay far below our value size limit, or above that of Redis.

use super::{Generator, Words};

const TYPES: [&str; 12] =
    ["u1", "i1", "u4", "i5", "u8", "i8", "i16", "u31", "u63", "i63", "i64", "i64"];
const WRONG_TYPES: [&str; 5] = ["u64", "i65", "i0", "I8", "8"];

impl Generator {
    pub(super) fn bit_command(&mut self) -> Words {
        match self.below(8) {
            0..=2 => self.set_bit_or_bit_op(),
            3 => Self::command("getbit", [self.key(), self.bit_offset()]),
            4 => {
                let key = self.key();
                self.with_range(Self::command("bitcount", [key]))
            }
            5 => {
                let words = Self::command("bitpos", [self.key(), self.bit()]);
                self.with_range(words)
            }
            _ => self.bit_field(),
        }
    }

    pub(super) fn set_bit_or_bit_op(&mut self) -> Words {
        if self.chance(60) {
            return Self::command("setbit", [self.key(), self.bit_offset(), self.bit()]);
        }
        let operation = self.pick(&["and", "or", "xor", "not"]);
        let mut words = Self::command("bitop", [self.any_case(operation.as_bytes()), self.key()]);
        let sources = if operation == "not" && self.chance(90) { 1 } else { 1 + self.below(3) };
        words.extend((0..sources).map(|_| self.key()));
        words
    }

    fn bit(&mut self) -> Vec<u8> {
        let bits = if self.chance(4) { ["2", "-1"] } else { ["0", "1"] };
        self.pick(&bits).into()
    }

    fn bit_offset(&mut self) -> Vec<u8> {
        match self.below(20) {
            0 => self.pick(&["-1", "4294967296", "#x"]).into(),
            1..=3 => self.below(5_000).to_string().into(),
            _ => self.below(100).to_string().into(),
        }
    }

    /// Adds the first few of start, end and unit.
    fn with_range(&mut self, mut words: Words) -> Words {
        let unit = self.pick(&["bit", "byte"]);
        let range = [self.bound(), self.bound(), self.any_case(unit.as_bytes())];
        words.extend(range.into_iter().take(self.below(6)));
        words
    }

    fn bound(&mut self) -> Vec<u8> {
        let reach = match self.below(10) {
            0 => return self.number(),
            1..=4 => 400,
            _ => 12,
        };
        (self.below(2 * reach) as i64 - reach as i64).to_string().into()
    }

    fn bit_field(&mut self) -> Words {
        let read_only = self.chance(20);
        let name = if read_only { "bitfield_ro" } else { "bitfield" };
        let mut words = Self::command(name, [self.key()]);
        for _ in 0..self.below(5) {
            if self.chance(40) {
                words.extend([b"OVERFLOW".to_vec(), self.pick(&["WRAP", "sat", "Fail"]).into()]);
            }
            let reads = self.chance(if read_only { 95 } else { 30 });
            let keyword = if reads { "get" } else { self.pick(&["set", "incrby"]) };
            let kind = if self.chance(2) { self.pick(&WRONG_TYPES) } else { self.pick(&TYPES) };
            let offset = match self.chance(25) {
                true => format!("#{}", self.below(6)).into(),
                false => self.bit_offset(),
            };
            words.extend([self.any_case(keyword.as_bytes()), kind.into(), offset]);
            if !reads {
                // Of any magnitude, so that it lies near the bounds of some type.
                let wide = (self.random.bits() as i64) >> self.below(64);
                words.push(if self.chance(50) { self.number() } else { wide.to_string().into() });
            }
        }
        words
    }
}
