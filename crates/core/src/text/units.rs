//! Sizes and durations as people write them: `64MiB`, `512mb`, `1.5Gi`, `150ms`, `1h30m`.
//!
//! Sizes have the meanings of `redis.conf` and of Kubernetes; where the two disagree (`512m`) the text is refused.
//! Printing is exact: one integer and one unit. The usual crates do not fit: humantime prints ten years in months of
//! 30.44 days and reads `1M` as a month; bytesize rounds when it prints and reads `1mb` as a million.
//!
//! An error continues the sentence "... is X, which ...".
//!
//! [`size`] and [`time`] are for fields with `#[serde(with = "size")]` or `#[serde(with = "time")]`.

use serde::de::{Error, Visitor};

/// The units that are printed, with their factors; the first is the smallest and has factor 1.
type Units = [(&'static str, u64)];

/// Bytes.
static SIZES: [(&str, u64); 5] =
    [("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40)];
/// Milliseconds.
static TIMES: [(&str, u64); 5] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

const NO_SIZE: &str = "is not a size such as 64MiB, 512mb or 1G";
const NO_DURATION: &str = "is not a duration such as 150ms, 10s, 5m, 1h30m or 7d";
const TOO_LARGE: &str = "is too large";

fn bytes_of(unit: &str) -> Option<u64> {
    Some(match unit.to_ascii_lowercase().as_str() {
        "" | "b" | "byte" | "bytes" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "t" => 1_000_000_000_000,
        "kb" | "ki" | "kib" => 1 << 10,
        "mb" | "mi" | "mib" => 1 << 20,
        "gb" | "gi" | "gib" => 1 << 30,
        "tb" | "ti" | "tib" => 1 << 40,
        _ => return None,
    })
}

fn millis_of(unit: &str) -> Option<u64> {
    Some(match unit.to_ascii_lowercase().as_str() {
        "ms" | "msec" | "millis" | "millisecond" | "milliseconds" => 1,
        "s" | "sec" | "secs" | "second" | "seconds" => 1_000,
        "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => 86_400_000,
        _ => return None,
    })
}

/// A decimal number and the letters after it.
struct Quantity<'a> {
    number: &'a str,
    unit: &'a str,
}

impl<'a> Quantity<'a> {
    /// The first term of `text`, and the rest. `None` unless `text` starts with a number.
    fn split(text: &'a str) -> Option<(Self, &'a str)> {
        let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, rest) = text.split_at(end);
        let rest = rest.trim_start();
        let end = rest.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(rest.len());
        let (unit, rest) = rest.split_at(end);
        let points = number.matches('.').count();
        (points <= 1 && number.len() > points)
            .then_some((Quantity { number, unit }, rest.trim_start()))
    }

    /// The number times `factor`, rounded up, and whether that is exact. No float: `1.1s` is 1,100 ms.
    fn times(&self, factor: u64) -> Result<(u64, bool), String> {
        let (whole, fraction) = self.number.split_once('.').unwrap_or((self.number, ""));
        let product = || {
            let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
            let scale = 10u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
            let scaled = digits.checked_mul(u128::from(factor))?;
            Some((u64::try_from(scaled.div_ceil(scale)).ok()?, scaled.is_multiple_of(scale)))
        };
        product().ok_or_else(|| TOO_LARGE.to_owned())
    }
}

/// Trims the text, and refuses a minus sign or a comma.
fn trimmed(text: &str) -> Result<&str, String> {
    let text = text.trim();
    if text.starts_with('-') {
        return Err("is negative".to_owned());
    }
    if text.contains(',') {
        let advice = "write a decimal point, and no separator of thousands";
        return Err(format!("is ambiguous because of its comma: {advice}"));
    }
    Ok(text.strip_prefix('+').unwrap_or(text))
}

fn parse_bytes(text: &str) -> Result<u64, String> {
    let Some((quantity, "")) = Quantity::split(trimmed(text)?) else {
        return Err(NO_SIZE.to_owned());
    };
    let number = quantity.number;
    if quantity.unit == "m" {
        return Err(format!(
            "is ambiguous: m is a million bytes in Redis, a mebibyte in Docker and a thousandth in \
             Kubernetes; write \"{number}MiB\" or \"{number}M\""
        ));
    }
    let factor = bytes_of(quantity.unit).ok_or(NO_SIZE)?;
    match quantity.times(factor)? {
        (_, false) if factor == 1 => Err("is not a whole number of bytes".to_owned()),
        // Kubernetes rounds 1.1Gi up as well.
        (bytes, _) => Ok(bytes),
    }
}

/// `bare_unit` is the unit of a number that has none. With `None`, only 0 may omit its unit.
fn parse_millis(text: &str, bare_unit: Option<&str>) -> Result<u64, String> {
    let text = trimmed(text)?;
    let (mut rest, mut total, mut previous) = (text, 0u64, u64::MAX);
    loop {
        let (quantity, after) = Quantity::split(rest).ok_or(NO_DURATION)?;
        let number = quantity.number;
        let unit = match quantity.unit {
            "" if number != text => return Err(NO_DURATION.to_owned()),
            "" if quantity.times(1)?.0 == 0 => return Ok(0),
            "" => bare_unit.ok_or_else(|| format!("needs a unit, for example \"{number}s\""))?,
            "M" => {
                let advice = format!("write \"{number}m\" for minutes, and months as days");
                return Err(format!("is ambiguous: M may be minutes or months; {advice}"));
            }
            unit => unit,
        };
        // Units must get smaller: `1s1s` and `30s1m` are typos.
        let factor = millis_of(unit).filter(|factor| *factor < previous).ok_or(NO_DURATION)?;
        let (millis, true) = quantity.times(factor)? else {
            return Err("is not a whole number of milliseconds".to_owned());
        };
        total = total.checked_add(millis).ok_or(TOO_LARGE)?;
        if after.is_empty() {
            return Ok(total);
        }
        (rest, previous) = (after, factor);
    }
}

/// Prints the value in the largest unit that divides it.
fn print(value: u64, units: &Units) -> String {
    let whole = |(_, factor): &&(&str, u64)| value >= *factor && value.is_multiple_of(*factor);
    let (name, factor) = units.iter().rev().find(whole).unwrap_or(&units[0]);
    format!("{}{name}", value / factor)
}

/// A serde visitor that parses a string with the given function.
struct WithUnit(fn(&str) -> Result<u64, String>);

impl Visitor<'_> for WithUnit {
    type Value = u64;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a number with a unit, in quotes")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        self.0(text).map_err(E::custom)
    }
}

/// Bytes: `4KiB`, `64Mi` and `64mb` count in 1,024s, `1G` in 1,000s; a number alone is bytes.
pub mod size {
    use serde::de::Error;
    use serde::{Deserializer, Serializer};

    use super::{SIZES, WithUnit};

    /// Parses a size.
    pub fn parse(text: &str) -> Result<u64, String> {
        super::parse_bytes(text)
    }

    /// Prints a size exactly.
    pub fn print(bytes: u64) -> String {
        super::print(bytes, &SIZES)
    }

    /// Prints a size, rounding large ones down to whole kibibytes or mebibytes.
    pub fn print_rounded(bytes: u64) -> String {
        let bits = match bytes {
            0..0x4000 => 0,
            0x4000..0x100_0000 => 10,
            _ => 20,
        };
        print(bytes >> bits << bits)
    }

    /// For `#[serde(with = "size")]`.
    pub fn serialize<T, S>(bytes: &T, out: S) -> Result<S::Ok, S::Error>
    where
        T: Copy + TryInto<u64>,
        S: Serializer,
    {
        let bytes = (*bytes).try_into().map_err(|_| serde::ser::Error::custom("is too large"))?;
        out.serialize_str(&print(bytes))
    }

    /// For `#[serde(with = "size")]`.
    pub fn deserialize<'de, T, D>(input: D) -> Result<T, D::Error>
    where
        T: TryFrom<u64>,
        D: Deserializer<'de>,
    {
        let bytes = input.deserialize_any(WithUnit(parse))?;
        T::try_from(bytes).map_err(|_| D::Error::custom("is too large"))
    }
}

/// Durations in whole milliseconds: `150ms`, `10s`, `5m`, `1h30m`, `1.5 days`.
pub mod time {
    use std::time::Duration;

    use serde::{Deserializer, Serializer};

    use super::{TIMES, WithUnit};

    pub const fn ms(number: u64) -> Duration {
        Duration::from_millis(number)
    }

    pub const fn secs(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    /// Parses a duration; a number other than 0 needs a unit.
    pub fn parse(text: &str) -> Result<Duration, String> {
        super::parse_millis(text, None).map(Duration::from_millis)
    }

    /// Like [`parse`], but a bare number is seconds.
    pub fn parse_or_seconds(text: &str) -> Result<Duration, String> {
        super::parse_millis(text, Some("s")).map(Duration::from_millis)
    }

    /// Parses a flag that ends in `-ms`: a bare number is milliseconds.
    pub fn parse_millis(text: &str) -> Result<u64, String> {
        super::parse_millis(text, Some("ms"))
    }

    /// Whole milliseconds, saturating.
    #[inline]
    pub fn millis(time: Duration) -> u64 {
        u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
    }

    /// Whole microseconds, saturating.
    #[inline]
    pub fn micros(time: Duration) -> u64 {
        u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
    }

    /// Prints a duration in whole milliseconds or a larger unit.
    pub fn print(time: Duration) -> String {
        super::print(millis(time), &TIMES)
    }

    /// For `#[serde(with = "time")]`.
    pub fn serialize<S: Serializer>(time: &Duration, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&print(*time))
    }

    /// For `#[serde(with = "time")]`.
    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
        let text = WithUnit(|text| super::parse_millis(text, None));
        input.deserialize_any(text).map(Duration::from_millis)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unit_is_read_and_printed_exactly() {
        for (text, bytes) in [
            ("0B", 0),
            ("1023B", 1_023),
            ("1KiB", 1 << 10),
            ("1536KiB", 3 << 19),
            ("64MiB", 64 << 20),
            ("1GiB", 1 << 30),
            ("2TiB", 2 << 40),
        ] {
            assert_eq!((size::parse(text), size::print(bytes)), (Ok(bytes), text.to_owned()));
        }
        for (text, ms) in [
            ("0ms", 0),
            ("150ms", 150),
            ("1500ms", 1_500),
            ("10s", 10_000),
            ("5m", 300_000),
            ("2h", 7_200_000),
            ("3650d", 315_360_000_000),
        ] {
            let time = time::ms(ms);
            assert_eq!((time::parse(text), time::print(time)), (Ok(time), text.to_owned()));
        }
        assert_eq!(time::parse("90m"), time::parse("5400s"));
        assert_eq!(size::parse("1024KiB"), Ok(1 << 20));
    }

    #[test]
    fn sizes_have_the_meanings_of_redis_and_kubernetes() {
        for (texts, bytes) in [
            (
                &["512Mi", "512mb", "512MB", "512 MiB", "512mib", " 0.5Gi\r", "536870912"][..],
                512 << 20,
            ),
            (&["1G", "1g", "1000M", "1000000k", ".001T"], 1_000_000_000),
            (&["1gb", "1Gi", "1024Mi", "1048576kb"], 1 << 30),
            (&["1.5KiB", "1536b", "1536 bytes"], 1_536),
            (&["1.1Ki"], 1_127),
            (&["0", "0mb"], 0),
        ] {
            for text in texts {
                assert_eq!(size::parse(text), Ok(bytes), "{text:?}");
            }
        }
    }

    #[test]
    fn durations_are_read_as_go_and_people_write_them() {
        for (texts, ms) in [
            (
                &["1m30s", "1m 30s", "1.5m", "90 s", "90S", "90sec", "1 minute 30 seconds"][..],
                90_000,
            ),
            (&["1.1s", "1s100ms", "1100MS"], 1_100),
            (&["7d", "7 days", "168h0m0s"], 604_800_000),
            (&["0", "0.0", "0s"], 0),
        ] {
            for text in texts {
                assert_eq!(time::parse(text), Ok(time::ms(ms)), "{text:?}");
            }
        }
        for (text, ms) in [("5", 5_000), ("0.5", 500), ("5ms", 5)] {
            assert_eq!(time::parse_or_seconds(text), Ok(time::ms(ms)), "{text:?}");
        }
        assert_eq!(["250", "+250", "2s"].map(time::parse_millis), [Ok(250), Ok(250), Ok(2_000)]);
    }

    #[test]
    fn what_is_ambiguous_or_malformed_is_refused_with_the_cause() {
        for (texts, cause) in [
            (&["512m"][..], "write \"512MiB\" or \"512M\""),
            (&["1,5GB", "1,024KiB"], "comma"),
            (&["-1B"], "negative"),
            (&["1.5", "0.5B"], "whole number of bytes"),
            (&["", "MiB", ".", "1.2.3M", "1Mbit", "1G1M", "50%", "1 000", "1\u{b5}B"], NO_SIZE),
            (&["99999999999TiB", "999999999999999999999999999999999999999999B"], TOO_LARGE),
        ] {
            for text in texts {
                let error = size::parse(text).unwrap_err();
                assert!(error.contains(cause), "{text:?}: {error}");
            }
        }
        for (texts, cause) in [
            (&["150"][..], "needs a unit, for example \"150s\""),
            (&["1M"], "minutes or months"),
            (&["1,5s"], "comma"),
            (&["-1s", "-1"], "negative"),
            (&["0.5ms"], "whole number of milliseconds"),
            (&["", "s", "soon", "1y", "1m30", "1m0", "0 5s", "30s1m", "1s1s", "1:30"], NO_DURATION),
            (&["99999999999999999999s", "18446744073709551s999ms"], TOO_LARGE),
        ] {
            for text in texts {
                let error = time::parse(text).unwrap_err();
                assert!(error.contains(cause), "{text:?}: {error}");
            }
        }
    }
}
