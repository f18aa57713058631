//! Doubles as Redis 7.0 parses (`strtod`) and prints (`%.17g`) them. No C library is involved, so all replicas agree.

use std::fmt::{self, Write as _};

/// Significant digits of a printed double.
const DIGITS: usize = 17;

/// The text of a double, on the stack.
#[derive(Clone, Copy, Debug, Default)]
pub struct DoubleText {
    bytes: [u8; Self::BYTES_MAX],
    len: usize,
}

impl DoubleText {
    /// The length of `-1.7976931348623157e+308`.
    pub const BYTES_MAX: usize = 24;

    /// A NaN is `nan` whatever its sign: processors disagree about the sign.
    pub fn new(number: f64) -> Self {
        let mut text = DoubleText::default();
        text.print(number).expect("every double fits the buffer");
        text
    }

    /// All digits, without an exponent.
    pub fn of_integer(number: i64) -> Self {
        let mut text = DoubleText::default();
        write!(text, "{number}").expect("every integer fits the buffer");
        text
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    fn print(&mut self, number: f64) -> fmt::Result {
        if number.is_nan() {
            return self.write_str("nan");
        }
        if number.is_sign_negative() {
            self.write_str("-")?;
        }
        let number = number.abs();
        if number.is_infinite() {
            return self.write_str("inf");
        }
        if number < 1e17 && (number as u64) as f64 == number {
            return write!(self, "{}", number as u64);
        }
        // Rounding can carry into the exponent, so the exponent is read from the rounded text: `d.ddde-n`.
        let mut rounded = DoubleText::default();
        write!(rounded, "{number:.*e}", DIGITS - 1)?;
        let rounded = std::str::from_utf8(rounded.as_bytes()).map_err(|_| fmt::Error)?;
        let (first, rest) = (&rounded[..1], &rounded[2..=DIGITS]);
        let exponent: i32 = rounded[DIGITS + 2..].parse().map_err(|_| fmt::Error)?;
        let places = exponent.unsigned_abs() as usize;
        match exponent {
            -4..0 => write!(self, "0.{first:0>places$}{}", rest.trim_end_matches('0')),
            0..17 => {
                write!(self, "{first}{}", &rest[..places])?;
                self.fraction(&rest[places..])
            }
            _ => {
                self.write_str(first)?;
                self.fraction(rest)?;
                write!(self, "e{exponent:+03}")
            }
        }
    }

    fn fraction(&mut self, digits: &str) -> fmt::Result {
        match digits.trim_end_matches('0') {
            "" => Ok(()),
            digits => write!(self, ".{digits}"),
        }
    }
}

impl fmt::Write for DoubleText {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let end = self.len + text.len();
        self.bytes.get_mut(self.len..end).ok_or(fmt::Error)?.copy_from_slice(text.as_bytes());
        self.len = end;
        Ok(())
    }
}

/// Parses a score or a weight: decimal, hexadecimal or an infinity. `None` for NaN, for white space, and for a number
/// that overflows or that rounds to zero.
pub fn parse_double(text: &[u8]) -> Option<f64> {
    parse(text).and_then(|(number, in_range)| in_range.then_some(number))
}

/// Parses the bound of a score range. It may be empty (0), start with white space, and be out of range.
pub fn parse_double_lenient(text: &[u8]) -> Option<f64> {
    if text.is_empty() {
        return Some(0.0);
    }
    let start = text.iter().position(|byte| !matches!(byte, b' ' | b'\t'..=b'\r'))?;
    parse(&text[start..]).map(|(number, _)| number)
}

/// The nearest double, and whether the text is within the range of doubles.
fn parse(text: &[u8]) -> Option<(f64, bool)> {
    let (negative, text) = split_sign(text);
    let is_zero = |digits: &[u8]| digits.iter().all(|byte| matches!(byte, b'0' | b'.'));
    let (number, digits) = match text {
        [b'0', b'x' | b'X', rest @ ..] => {
            let (digits, exponent) = split_exponent(rest, b'p');
            (hexadecimal(digits, exponent.map_or(Some(0), binary_exponent)?)?, Some(digits))
        }
        [b'0'..=b'9' | b'.', ..] => {
            (std::str::from_utf8(text).ok()?.parse().ok()?, Some(split_exponent(text, b'e').0))
        }
        _ if text.eq_ignore_ascii_case(b"inf") || text.eq_ignore_ascii_case(b"infinity") => {
            (f64::INFINITY, None)
        }
        _ => return None,
    };
    let in_range =
        digits.is_none_or(|digits| number.is_finite() && (number != 0.0 || is_zero(digits)));
    Some((if negative { -number } else { number }, in_range))
}

fn split_sign(text: &[u8]) -> (bool, &[u8]) {
    match text {
        [sign @ (b'+' | b'-'), rest @ ..] => (*sign == b'-', rest),
        _ => (false, text),
    }
}

fn split_exponent(text: &[u8], letter: u8) -> (&[u8], Option<&[u8]>) {
    match text.iter().position(|byte| byte.eq_ignore_ascii_case(&letter)) {
        Some(at) => (&text[..at], Some(&text[at + 1..])),
        None => (text, None),
    }
}

/// Saturates far beyond what the digits of an argument can offset.
fn binary_exponent(text: &[u8]) -> Option<i64> {
    let (negative, digits) = split_sign(text);
    let add = |sum: i64, byte: &u8| {
        byte.is_ascii_digit().then(|| (sum * 10 + i64::from(byte - b'0')).min(1 << 48))
    };
    let exponent = digits.iter().try_fold(0, add).filter(|_| !digits.is_empty())?;
    Some(if negative { -exponent } else { exponent })
}

/// `digits` times 2 to the power of `exponent`, rounded to nearest, ties to even.
fn hexadecimal(digits: &[u8], mut exponent: i64) -> Option<f64> {
    if matches!(digits, [] | [b'.']) {
        return None;
    }
    let (mut mantissa, mut in_fraction) = (0u64, false);
    for &byte in digits {
        if byte == b'.' && !in_fraction {
            in_fraction = true;
            continue;
        }
        let digit = u64::from(char::from(byte).to_digit(16)?);
        if mantissa >> 60 == 0 {
            mantissa = mantissa << 4 | digit;
        } else {
            // A digit this far down only breaks a tie.
            mantissa |= u64::from(digit != 0);
            exponent += 4;
        }
        exponent -= 4 * i64::from(in_fraction);
    }
    let Some(top_bit) = mantissa.checked_ilog2() else { return Some(0.0) };
    let top = exponent + i64::from(top_bit);
    if !(-1075..1024).contains(&top) {
        return Some(if top < 0 { 0.0 } else { f64::INFINITY });
    }
    // A subnormal number keeps fewer than 53 bits.
    let normal_top = top.max(-1022);
    let dropped_bits = 11 + (normal_top - top);
    let aligned = u128::from(mantissa) << (63 - top_bit);
    let kept =
        (aligned + (1 << (dropped_bits - 1)) - 1 + (aligned >> dropped_bits & 1)) >> dropped_bits;
    // The leading bit, and a carry of the rounding, add to the exponent's field.
    Some(f64::from_bits(((normal_top + 1022).cast_unsigned() << 52) + kept as u64))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn doubles_print_with_17_digits() {
        for (number, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (-12.5, "-12.5"),
            (0.1, "0.10000000000000001"),
            (0.0001, "0.0001"),
            (0.00001, "1.0000000000000001e-05"),
            (1e16, "10000000000000000"),
            (1e17, "1e+17"),
            (f64::MIN, "-1.7976931348623157e+308"),
            (5e-324, "4.9406564584124654e-324"),
            (f64::NEG_INFINITY, "-inf"),
            (-f64::NAN, "nan"),
        ] {
            assert_eq!(DoubleText::new(number).as_bytes(), text.as_bytes(), "{text}");
        }
    }

    #[test]
    fn doubles_parse_as_with_strtod() {
        for (text, number) in [
            ("+1.", 1.0),
            ("-.5E1", -5.0),
            ("0e999", 0.0),
            ("-InFiNiTy", f64::NEG_INFINITY),
            ("0X1e", 30.0),
            ("0x.8p+2", 2.0),
            ("0x1.00000000000008", 1.0),
            ("0x1.000000000000080000001", 1.0 + f64::EPSILON),
            ("0x1.fffffffffffff8", 2.0),
            ("0x1.1p-1075", 5e-324),
        ] {
            assert_eq!(parse_double(text.as_bytes()), Some(number), "{text}");
        }
        for text in [" ", "1 ", "nan", "--1", ".", "1e", "0x", "0x.", "0x1p", "0x1..", "infi"] {
            assert_eq!(parse_double_lenient(text.as_bytes()), None, "{text}");
        }
        let huge = "0x1.fffffffffffff8p1023";
        for text in ["", " 1", "1e309", "1e-400", "0x1p-1075", "0x1p99999999999999999999", huge] {
            assert_eq!(parse_double(text.as_bytes()), None, "{text}");
            assert!(parse_double_lenient(text.as_bytes()).is_some(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_printed_double_parses_to_itself(number in any::<f64>()) {
            let parsed = parse_double(DoubleText::new(number).as_bytes());
            prop_assert_eq!(parsed.map(f64::to_bits), Some(number.to_bits()));
        }
    }
}
