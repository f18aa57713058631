//! The options of `BF.RESERVE` and `BF.INSERT`. The two commands have different errors in Redis, some without a code.

use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::bloom::FilterSettings;
use crate::redis::parse::{is, parse_i64, syntax_error, wrong_arity};
use crate::types::RespValue;
use crate::types::double::parse_double;

/// A higher rate counts as this one.
const ERROR_RATE_MAX: f64 = 0.25;
const CAPACITIES: RangeInclusive<i64> = 1..=1 << 30;
const EXPANSIONS: RangeInclusive<i64> = 0..=32_768;

fn parse_rate(arg: &[u8]) -> Result<f64, RespValue> {
    match parse_double(arg) {
        Some(rate) if rate > 0.0 && rate < 1.0 => Ok(rate.min(ERROR_RATE_MAX)),
        Some(_) => {
            Err(RespValue::error("ERR error rate must be in the range (0.000000, 1.000000)"))
        }
        None => Err(RespValue::error("ERR bad error rate")),
    }
}

fn parse_within(arg: &[u8], name: &str, range: RangeInclusive<i64>) -> Result<u32, RespValue> {
    let number = parse_i64(arg).map_err(|_| RespValue::error(format!("ERR bad {name}")))?;
    if !range.contains(&number) {
        let (least, most) = range.into_inner();
        return Err(RespValue::error(format!("ERR {name} must be in the range [{least}, {most}]")));
    }
    Ok(number as u32)
}

pub(super) fn parse_reserve(args: &[Bytes]) -> Result<FilterSettings, RespValue> {
    if args.len() > 5 {
        return Err(wrong_arity("bf.reserve"));
    }
    let error_rate = parse_rate(&args[0])?;
    let capacity = parse_within(&args[1], "capacity", CAPACITIES)?.into();
    let mut expansion = None;
    let mut is_non_scaling = false;
    let mut options = args[2..].iter();
    while let Some(option) = options.next() {
        if is(option, "nonscaling") {
            is_non_scaling = true;
        } else if is(option, "expansion") {
            let factor = options.next().ok_or_else(|| RespValue::error("ERR no expansion"))?;
            expansion = Some(parse_within(factor, "expansion", EXPANSIONS)?);
        } else {
            return Err(syntax_error());
        }
    }
    if is_non_scaling && matches!(expansion, Some(1..)) {
        return Err(RespValue::error("Nonscaling filters cannot expand"));
    }
    let expansion = expansion.unwrap_or(FilterSettings::DEFAULT.expansion);
    Ok(FilterSettings { error_rate, capacity, expansion, is_non_scaling })
}

/// The settings for an absent key, or `None` with `NOCREATE`; and the items.
pub(super) fn parse_insert(
    mut args: &[Bytes],
) -> Result<(Option<FilterSettings>, &[Bytes]), RespValue> {
    let bad = |name: &str| RespValue::error(format!("Bad {name}"));
    let mut settings = FilterSettings::DEFAULT;
    let mut creates = true;
    loop {
        let mut next = || args.split_off_first().ok_or_else(|| wrong_arity("bf.insert"));
        match next()? {
            option if is(option, "items") => break,
            option if is(option, "nocreate") => creates = false,
            option if is(option, "nonscaling") => settings.is_non_scaling = true,
            option if is(option, "error") => {
                settings.error_rate = parse_rate(next()?).map_err(|_| bad("error rate"))?;
            }
            option if is(option, "capacity") => {
                let capacity = parse_within(next()?, "capacity", CAPACITIES);
                settings.capacity = capacity.map_err(|_| bad("capacity"))?.into();
            }
            option if is(option, "expansion") => {
                let expansion = parse_within(next()?, "expansion", EXPANSIONS);
                settings.expansion = expansion.map_err(|_| bad("expansion"))?;
            }
            _ => return Err(RespValue::error("Unknown argument received")),
        }
    }
    if args.is_empty() {
        return Err(wrong_arity("bf.insert"));
    }
    Ok((creates.then_some(settings), args))
}
