//! The operations of one caller.

use bytes::Bytes;
use raftcache_client::shared::random::Random;

use super::keys::Keys;
use super::options::{Options, Sizes};

/// Decimal digits of the largest `u64`.
pub(crate) const DIGITS_MAX: usize = 20;
/// Zeros pad the number in a key, so that all keys are of one length.
const KEY_DIGITS_MIN: usize = 12;

/// One operation. A read has no value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Op {
    pub key: Bytes,
    pub value: Option<Bytes>,
}

/// Draws operations: the same for every target, by the seed.
#[derive(Clone, Debug)]
pub struct Workload {
    random: Random,
    keys: Keys,
    reads: f64,
    sizes: Sizes,
    /// A buffer as long as the largest value. Values are cut from it without a copy.
    text: Bytes,
}

/// Name of a key.
pub fn key(number: u64) -> Bytes {
    let mut room = [b'0'; DIGITS_MAX];
    let digits = decimal(number, &mut room).len().max(KEY_DIGITS_MIN);
    Bytes::from([b"key-".as_slice(), &room[DIGITS_MAX - digits..]].concat())
}

/// Writes `number` at the end of `room` and returns its digits; cheaper than `format!`.
pub(crate) fn decimal(mut number: u64, room: &mut [u8; DIGITS_MAX]) -> &[u8] {
    let mut first = DIGITS_MAX;
    loop {
        first -= 1;
        room[first] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return &room[first..];
        }
    }
}

impl Workload {
    /// The operations of caller number `caller`.
    pub fn new(options: &Options, caller: u64) -> Self {
        let mut text = Random::new(options.seed);
        let letters = (0..options.sizes.max).map(|_| b'a' + (text.bits() % 26) as u8);
        Workload {
            // Callers whose numbers differ must not draw alike; seeds are mixed there.
            random: Random::new(options.seed.wrapping_mul(1_000_003).wrapping_add(caller)),
            keys: Keys::new(options.distribution, options.keys),
            reads: options.reads,
            sizes: options.sizes,
            text: letters.collect(),
        }
    }

    pub(crate) fn value(&mut self) -> Bytes {
        let Sizes { min, max } = self.sizes;
        let more = (self.random.bits() % (max - min + 1) as u64) as usize;
        self.text.slice(..min + more)
    }

    pub fn draw(&mut self) -> Op {
        let key = key(self.keys.next(&mut self.random));
        let read = self.random.unit() < self.reads;
        Op { key, value: (!read).then(|| self.value()) }
    }

    /// A set of that key, so that reads find something.
    pub fn set(&mut self, number: u64) -> Op {
        Op { key: key(number), value: Some(self.value()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::options;

    #[test]
    fn shares_and_sizes_are_as_asked_for_and_repeat_by_the_seed() {
        let options = Options { reads: 0.9, sizes: Sizes { min: 10, max: 20 }, ..options() };
        let mut workload = Workload::new(&options, 3);
        let ops: Vec<Op> = (0..20_000).map(|_| workload.draw()).collect();
        let writes: Vec<usize> =
            ops.iter().filter_map(|op| op.value.as_ref().map(Bytes::len)).collect();
        assert!((1_800..2_200).contains(&writes.len()), "{}", writes.len());
        assert_eq!((*writes.iter().min().unwrap(), *writes.iter().max().unwrap()), (10, 20));
        let mut again = Workload::new(&options, 3);
        assert!(ops.iter().all(|op| *op == again.draw()), "same seed, same operations");
        let mut other = Workload::new(&options, 4);
        assert!(ops.iter().any(|op| *op != other.draw()), "callers do not draw alike");
    }

    #[test]
    fn numbers_are_written_as_format_writes_them() {
        for number in [0, 9, 10, 123_456, 1_000_000_000_000, u64::MAX] {
            assert_eq!(decimal(number, &mut [0; DIGITS_MAX]), number.to_string().as_bytes());
            assert_eq!(key(number), Bytes::from(format!("key-{number:012}")));
        }
    }
}
