//! Carries over the directives whose number means the same in a setting.

use std::ops::RangeInclusive;

use raftcache_core::text::units::size;
use serde_json::json;

use super::Conversion;
use crate::init::redis_conf::Directive;

#[derive(Clone, Copy)]
enum Unit {
    Count,
    Bytes,
    Microseconds,
    Milliseconds,
    Seconds,
}

struct Number {
    /// The directive, and its other names.
    names: &'static [&'static str],
    key: &'static str,
    unit: Unit,
    /// That of Redis. The setting's own default matches it.
    default: i128,
    /// A larger number is cut down to it, and a smaller one is left.
    range: RangeInclusive<i128>,
}

/// The settings of one section stand together.
#[rustfmt::skip]
const NUMBERS: [Number; 6] = [
    // More need a higher `LimitNOFILE` than the package's.
    Number { names: &["maxclients"], key: "clients.connections_max", unit: Unit::Count, default: 10_000, range: 1..=10_000 },
    Number { names: &["timeout"], key: "clients.idle_timeout", unit: Unit::Seconds, default: 0, range: 1..=86_400 },
    Number { names: &["proto-max-bulk-len"], key: "limits.value_max", unit: Unit::Bytes, default: 512 << 20, range: 1..=512 << 20 },
    // Redis lets a script run on after this time, and a node stops it. So it only grows.
    Number { names: &["busy-reply-threshold", "lua-time-limit"], key: "limits.script_time_max", unit: Unit::Milliseconds, default: 5_000, range: 5_000..=60_000 },
    Number { names: &["slowlog-log-slower-than", "commandlog-execution-slower-than"], key: "slowlog.threshold", unit: Unit::Microseconds, default: 10_000, range: 0..=600_000_000 },
    Number { names: &["slowlog-max-len", "commandlog-slow-execution-max-len"], key: "slowlog.entries_max", unit: Unit::Count, default: 128, range: 0..=10_000 },
];

/// In Redis, `1m` is a million bytes, which a setting writes as `1M`.
pub(super) fn bytes(line: &Directive) -> Result<u64, String> {
    size::parse(&line.text()?.to_ascii_uppercase())
        .map_err(|why| line.error(format!("the value {why}")))
}

impl Conversion<'_> {
    pub(super) fn numbers(&mut self) -> Result<(), String> {
        for Number { names, key, unit, default, range } in NUMBERS {
            let lines = self.rest.extract_if(.., |line| names.contains(&line.name.as_str()));
            let Some(line) = lines.last() else { continue };
            let given: i128 = match unit {
                Unit::Bytes => bytes(&line)?.into(),
                _ => line.text()?.parse().map_err(|_| line.error("expected a whole number"))?,
            };
            let name = format!("{} {given}", line.name);
            if given == default {
                continue;
            }
            let number = u64::try_from(given.min(*range.end())).ok();
            let Some(number) = number.filter(|_| given >= *range.start()) else {
                self.left.push(format!("{name}: {key} keeps its default"));
                continue;
            };
            let value = match unit {
                Unit::Count => json!(number),
                Unit::Bytes => json!(size::print(number)),
                Unit::Microseconds => json!(format!("{}ms", number.div_ceil(1_000))),
                Unit::Milliseconds => json!(format!("{number}ms")),
                Unit::Seconds => json!(format!("{number}s")),
            };
            match range.contains(&given) {
                true => self.carried.push(format!("{name}: {key} = {value}")),
                false => self.left.push(format!("{name}: {key} is only {value}")),
            }
            self.plan.settings.push((key, value));
        }
        Ok(())
    }
}
