//! Compares the numbers of JSON documents. raftcache reads a decimal as the nearest float, and RedisJSON may not.
//!
//! RedisJSON uses serde_json without `float_roundtrip`, which rounds the digits, and then their product with a power of
//! ten. So a replayed command or an export leaves the two sides with different floats for one text.

use std::iter::successors;

use raftcache_json::Number;

/// RedisJSON reads its own text again when it loads a snapshot, and the float can move each time.
const READINGS_MAX: usize = 3;

/// Whether the numbers are equal, or `source` is what RedisJSON reads from a usual text of `cluster`: the shortest
/// one, or one of 16 or 17 digits.
pub(super) fn is_same_number(source: Number, cluster: Number) -> bool {
    if source == cluster {
        return true;
    }
    let Number::Float(exact) = cluster else { return false };
    let texts = [cluster.to_string(), format!("{exact:.15e}"), format!("{exact:.16e}")];
    texts.iter().filter(|text| text.parse::<f64>() == Ok(exact)).any(|text| {
        let readings = successors(read_as_redis(text), |last| read_as_redis(&last.to_string()));
        readings.take(READINGS_MAX).any(|reading| reading == source)
    })
}

/// Reads a float of at most 18 digits.
fn read_as_redis(text: &str) -> Option<Number> {
    let (digits, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let mut value = format!("{whole}{fraction}").parse::<i64>().ok()? as f64;
    let mut exponent = exponent.parse::<i32>().ok()? - fraction.len() as i32;
    if exponent < -308 {
        value /= 1e308;
        exponent += 308;
    }
    // `powi` would round more than once.
    let power = format!("1e{}", exponent.abs()).parse::<f64>().ok()?;
    Some(Number::Float(if exponent < 0 { value / power } else { value * power }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_misreadings_of_redis_json_are_accepted() {
        for (source, cluster, expected) in [
            ("0.9578604552347344", "0.9578604552347343", true),
            ("-0.9578604552347344", "-0.9578604552347343", true),
            ("0.8803041232138072", "0.88030412321380713", true),
            ("2.361836944126115e-9", "2.3618369441261157e-9", true),
            ("0.9578604552347343", "0.9578604552347344", false),
            ("-0.9578604552347344", "0.9578604552347343", false),
            ("0.30000000000000004", "0.3", false),
            ("0.3", "0.30000000000000004", false),
            ("1", "1.0", false),
            ("9007199254740992", "9007199254740993", false),
        ] {
            let number = |text: &str| {
                raftcache_json::Value::parse(text.as_bytes()).unwrap().as_number().unwrap()
            };
            assert_eq!(is_same_number(number(source), number(cluster)), expected, "{source}");
        }
    }
}
