//! The ways in which a value may be written: `"12"` for 12, `yes` for true, `WAL` for `wal`.
//!
//! A value is tried literally before any other spelling, so free text is never changed.
//!
//! A form that people read in two ways is refused: `512m`, `1,5GB`, the duration `1M`, `10,000`, and a size below a
//! million without a unit if the key also allows that many MiB. In a variable or flag, quotes and spaces are part of
//! a secret, and a final line end is not.

use raftcache_admin_model::user_input::unquoted;
use raftcache_core::text::units::{size, time};
use toml::{Table, Value};

use super::env_text::switch;
use super::keys::{Values, plain, read};
use super::{Config, addresses};

/// A number without a unit that is at least this large is surely bytes, not megabytes.
const SURELY_BYTES: u64 = 1_000_000;
/// A float represents every integer up to this value exactly.
const FLOAT_EXACT_MAX: f64 = 9_007_199_254_740_992.0;
/// The lists that their sections read as one text with commas.
const COMMA_LISTS: [&str; 3] = ["log.filter", "sentinel.master_names", "tracing.headers"];

/// `Node.Data-Dir` is `node.data_dir`.
pub(super) fn key(written: &str) -> String {
    written.to_ascii_lowercase().replace('-', "_")
}

fn literal(text: &str) -> Option<Value> {
    let table = format!("value = {text}").parse::<Table>().ok();
    table.filter(|table| table.len() == 1)?.remove("value")
}

/// The candidate values for the text of a variable or flag. Text with quotes or brackets is TOML. Other text is tried
/// as a string first, so that a zone may be called `1`.
pub(super) fn readings(text: &str) -> Vec<Value> {
    let itself = Value::String(text.to_owned());
    match literal(text) {
        Some(value @ (Value::String(_) | Value::Array(_))) => vec![value],
        Some(value) => vec![itself, value],
        None => vec![itself],
    }
}

/// The text for an array of strings, if `key` is a list that is kept as text.
pub(super) fn joined(key: &str, given: &Value) -> Option<Value> {
    if !COMMA_LISTS.contains(&key) {
        return None;
    }
    // A secret arrives as text, also if it is written as an array.
    let parsed = given.as_str().and_then(literal);
    let items = parsed.as_ref().unwrap_or(given).as_array()?;
    let items: Option<Vec<&str>> = items.iter().map(Value::as_str).collect();
    Some(Value::String(items?.join(",")))
}

/// `12`, `"12"`, `012`, `12.0`, and `1e+06`, which is what Helm makes of a million.
fn to_integer(value: &Value) -> Option<i64> {
    match value {
        Value::Integer(number) => Some(*number),
        Value::Float(number) => {
            (number.fract() == 0.0 && number.abs() <= FLOAT_EXACT_MAX).then_some(*number as i64)
        }
        // `10.000` is ten thousand in much of Europe.
        Value::String(text) if unquoted(text).ends_with(".000") => None,
        Value::String(text) => {
            let text = unquoted(text);
            text.parse().ok().or_else(|| to_integer(&literal(text).filter(|it| !it.is_str())?))
        }
        _ => None,
    }
}

/// The default configuration with this one value.
fn read_one(key: &str, value: &Value) -> Result<Config, toml::de::Error> {
    let mut values = Values::new();
    values.insert(key.to_owned(), value.clone());
    read(values)
}

/// Whether `key` can be read from `value`, and is within its bounds then.
pub(super) fn is_allowed(key: &str, value: &Value) -> bool {
    read_one(key, value)
        .is_ok_and(|config| config.bounds().all(|bounds| bounds.key != key || bounds.holds))
}

/// Whether two values of `key` mean the same.
pub(super) fn same(key: &str, one: &Value, other: &Value) -> bool {
    read_one(key, one).ok() == read_one(key, other).ok()
}

/// The value of `key` as its section reads it. `default` tells which kind of key it is.
///
/// # Errors
/// The problem, phrased to follow "KEY is VALUE, ".
pub(super) fn value(key: &str, default: &Value, readings: &[Value]) -> Result<Value, String> {
    let given = readings.last().expect("text is at least itself");
    let shown = plain(default);
    if default.is_str() && size::parse(&shown).is_ok() {
        return size_of_key(key, given).map_err(|why| format!("which {why}"));
    }
    if default.is_str() && time::parse(&shown).is_ok() {
        return duration_of_key(key, &shown, given).map_err(|why| format!("which {why}"));
    }
    // A duration whose default is `auto`.
    let is_auto = |text: &str| unquoted(text).eq_ignore_ascii_case("auto");
    if is_auto(&shown) && !is_auto(&plain(given)) && is_allowed(key, &"1s".into()) {
        return duration_of_key(key, &shown, given).map_err(|why| format!("which {why}"));
    }
    let mut why = String::new();
    for value in readings.iter().cloned().chain(respelled(key, default, &readings[0])) {
        match read_one(key, &value) {
            Ok(_) => return Ok(value),
            Err(error) => why = explain(default, &value, error.message()),
        }
    }
    Err(why)
}

/// A number alone is bytes, as in Redis and Kubernetes, unless it may as well be megabytes, as in memcached.
fn size_of_key(key: &str, given: &Value) -> Result<Value, String> {
    let number = to_integer(given);
    let text = number.map_or_else(|| unquoted(&plain(given)).to_owned(), |it| it.to_string());
    // Not `Mb/s`, which counts bits.
    let is_rate = key.contains("_rate") && text.ends_with("B/s");
    let bytes = size::parse(if is_rate { text.trim_end_matches("/s") } else { &text })?;
    let mebibytes = Value::String(format!("{bytes}MiB"));
    if number.is_some() && (1..SURELY_BYTES).contains(&bytes) && is_allowed(key, &mebibytes) {
        return Err(format!("needs a unit, for example {mebibytes}"));
    }
    Ok(Value::String(size::print(bytes)))
}

/// A number alone is refused. The hint has the unit that was probably meant for this key.
fn duration_of_key(key: &str, default: &str, given: &Value) -> Result<Value, String> {
    if let Some(number @ 1..) = to_integer(given) {
        let is_short = default.ends_with("ms") && default != "0ms";
        let units = if is_short { ["ms", "s", "m"] } else { ["s", "ms", "m"] };
        let hints = units.map(|unit| Value::String(format!("{number}{unit}")));
        let hint = hints.iter().find(|hint| is_allowed(key, hint)).unwrap_or(&hints[0]);
        return Err(format!("needs a unit, for example {hint}"));
    }
    time::parse(unquoted(&plain(given))).map(|time| Value::String(time::print(time)))
}

/// The value in the key's canonical spelling, if it is of the right kind.
fn respelled(key: &str, default: &Value, given: &Value) -> Option<Value> {
    let word = |text: &str| unquoted(text).to_ascii_lowercase().replace(['_', ' '], "-").into();
    match (default, given) {
        (Value::Boolean(_), _) => switch(&plain(given)).map(Value::Boolean),
        // YAML turns `off` into `false`.
        _ if key == "cache.compression" && switch(&plain(given)) == Some(false) => {
            Some("off".into())
        }
        // Its letters differ by case.
        _ if key == "cluster.notify_keyspace_events" => Some(unquoted(&plain(given)).into()),
        // `node.id` may be a word.
        (Value::Integer(_), _) => {
            to_integer(given).map(Value::Integer).or_else(|| given.as_str().map(word))
        }
        (_, Value::String(text)) if key.starts_with("listen.") => {
            Some(addresses::to_listen_on(text).into())
        }
        (Value::String(_), Value::String(text)) => Some(word(text)),
        (Value::String(_), Value::Integer(number)) => Some(number.to_string().into()),
        _ => None,
    }
}

/// Rephrases serde's error, which names Rust types, for operators.
fn explain(default: &Value, value: &Value, error: &str) -> String {
    match (default, value) {
        _ if error.contains("host name") => format!("which {}", error.trim_end()),
        (Value::Integer(_), Value::Integer(_)) => "which is out of range".to_owned(),
        (Value::Integer(_), _) => "not a whole number".to_owned(),
        (Value::Boolean(_), _) => "not true or false".to_owned(),
        _ if error.contains("socket address") && default.as_str() == Some("") => {
            "not empty or an address such as \"127.0.0.1:7101\"".to_owned()
        }
        _ if error.contains("socket address") => format!("not an address such as {default}"),
        _ => match error.rsplit_once("expected ") {
            Some((_, expected)) => format!("not {}", expected.replace('`', "")),
            None => format!("which {error}"),
        },
    }
}
