//! Doubles as Redis parses (`strtod`) and prints them. No C library is involved, so all replicas agree.

use std::fmt::{self, Write as _};

/// Redis prints all digits of an integer up to this one.
pub const PLAIN_INTEGER_MAX: f64 = (1u64 << 62) as f64;

/// The text of a double, on the stack.
#[derive(Clone, Copy, Debug, Default)]
pub struct DoubleText {
    bytes: [u8; Self::BYTES_MAX],
    len: usize,
}

impl DoubleText {
    /// A sign, 17 digits and 7 zeros.
    const BYTES_MAX: usize = 25;

    /// The fewest digits that parse to the same number, in the layout of Redis 7.2 and later. A NaN is `nan` whatever its
    /// sign: processors disagree about the sign.
    pub fn new(number: f64) -> Self {
        Self::printed(number, Self::shortest)
    }

    /// As `%.17g`, which `ZSCAN` uses below level 6.
    pub fn with_17_digits(number: f64) -> Self {
        Self::printed(number, Self::rounded)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    /// `print` gets a finite number without its sign.
    fn printed(number: f64, print: impl FnOnce(&mut Self, f64) -> fmt::Result) -> Self {
        let mut text = DoubleText::default();
        let sign = if number.is_sign_negative() { "-" } else { "" };
        let result = match number.abs() {
            size if size.is_nan() => text.write_str("nan"),
            size if size.is_infinite() => write!(text, "{sign}inf"),
            size => text.write_str(sign).and_then(|()| print(&mut text, size)),
        };
        result.expect("every double fits the buffer");
        text
    }

    fn shortest(&mut self, number: f64) -> fmt::Result {
        if number <= PLAIN_INTEGER_MAX && (number as u64) as f64 == number {
            return write!(self, "{}", number as u64);
        }
        let mut text = DoubleText::default();
        let (first, rest, exponent) = text.scientific(format_args!("{number:e}"))?;
        // The power of ten of the last digit.
        match exponent - rest.len() as i32 {
            last if (-6..8).contains(&last) || exponent.abs() < 4 => {
                self.plain(first, rest, exponent)
            }
            _ => {
                self.plain(first, rest, 0)?;
                write!(self, "e{exponent:+}")
            }
        }
    }

    fn rounded(&mut self, number: f64) -> fmt::Result {
        let mut text = DoubleText::default();
        let (first, rest, exponent) = text.scientific(format_args!("{number:.16e}"))?;
        if (-4..17).contains(&exponent) {
            return self.plain(first, rest, exponent);
        }
        self.plain(first, rest, 0)?;
        write!(self, "e{exponent:+03}")
    }

    /// Writes `d.ddde-n`, and returns the first digit, the others without trailing zeros, and the exponent.
    fn scientific(&mut self, number: fmt::Arguments<'_>) -> Result<(&str, &str, i32), fmt::Error> {
        self.write_fmt(number)?;
        let text = std::str::from_utf8(self.as_bytes()).map_err(|_| fmt::Error)?;
        let (digits, exponent) = text.split_once('e').ok_or(fmt::Error)?;
        let (first, rest) = digits.split_once('.').unwrap_or((digits, ""));
        Ok((first, rest.trim_end_matches('0'), exponent.parse().map_err(|_| fmt::Error)?))
    }

    /// Writes the parts of `scientific` without an exponent.
    fn plain(&mut self, first: &str, rest: &str, exponent: i32) -> fmt::Result {
        let places = exponent.unsigned_abs() as usize;
        if exponent < 0 {
            write!(self, "0.{first:0>places$}{rest}")
        } else if places < rest.len() {
            write!(self, "{first}{}.{}", &rest[..places], &rest[places..])
        } else {
            write!(self, "{first}{rest:0<places$}")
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
            assert_eq!(DoubleText::with_17_digits(number).as_bytes(), text.as_bytes(), "{text}");
        }
    }

    /// These texts are a rule of level 6.
    #[test]
    fn doubles_print_with_the_fewest_digits() {
        let texts = "0 -0 19.99 -12.5 0.1 0.30000000000000004 0.000001 1e-7 1.5e-7 0.000025 1.234567e-5 0.0012345678 \
            1.2345678e-4 1234.1234567 1.23451234567e+4 12345.123456 1234567890123456.8 100000000000000000 \
            4611686018427387904 5e+18 12345678901234567000 -123456789012345690000000 1.2345678901234568e+24 1e+23 \
            -1.7976931348623157e+308 5e-324 inf -inf nan";
        for text in texts.split(' ') {
            assert_eq!(
                DoubleText::new(text.parse().unwrap()).as_bytes(),
                text.as_bytes(),
                "{text}"
            );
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
            for text in [DoubleText::new(number), DoubleText::with_17_digits(number)] {
                prop_assert_eq!(parse_double(text.as_bytes()).map(f64::to_bits), Some(number.to_bits()));
            }
        }
    }
}
