//! JSON numbers. Integers stay integers.

use std::cmp::Ordering;
use std::fmt;

/// `==` tells `Int(1)` from `Float(1.0)`, and `compare` does not.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Number {
    Int(i64),
    /// Above `i64::MAX`.
    UInt(u64),
    /// Finite.
    Float(f64),
}

impl Number {
    pub fn as_f64(self) -> f64 {
        match self {
            Number::Int(n) => n as f64,
            Number::UInt(n) => n as f64,
            Number::Float(n) => n,
        }
    }

    /// Compares the exact values.
    pub fn compare(self, other: Number) -> Ordering {
        let rounded = self.as_f64().partial_cmp(&other.as_f64()).unwrap_or(Ordering::Equal);
        rounded.then_with(|| self.integer_part().cmp(&other.integer_part()))
    }

    fn integer_part(self) -> i128 {
        match self {
            Number::Int(n) => n.into(),
            Number::UInt(n) => n.into(),
            Number::Float(n) => n as i128,
        }
    }

    /// Appends the shortest text that parses to this number.
    pub(crate) fn print(self, out: &mut Vec<u8>) {
        let start = out.len();
        let written = match self {
            Number::Int(n) => serde_json::to_writer(&mut *out, &n),
            Number::UInt(n) => serde_json::to_writer(&mut *out, &n),
            Number::Float(n) => serde_json::to_writer(&mut *out, &n),
        };
        written.expect("a vector accepts every write");
        // Redis 8 was released with a serde_json that prints `1e20`. Ours prints `1e+20`.
        if matches!(self, Number::Float(_))
            && let Some(sign) = out[start..].iter().position(|byte| *byte == b'+')
        {
            out.remove(start + sign);
        }
    }
}

impl From<i64> for Number {
    fn from(n: i64) -> Self {
        Number::Int(n)
    }
}

impl From<u64> for Number {
    fn from(n: u64) -> Self {
        i64::try_from(n).map_or(Number::UInt(n), Number::Int)
    }
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = Vec::new();
        self.print(&mut text);
        f.write_str(&String::from_utf8_lossy(&text))
    }
}
