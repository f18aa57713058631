//! Parses expiry arguments.

use crate::types::Expiry;
use crate::types::RespValue;
use bytes::Bytes;

use super::error_reply::error_reply;
use super::parse::{is, parse_i64};
use super::plan::Context;
use crate::types::validate;

/// The unit and origin of a time argument.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Unit {
    /// Seconds; milliseconds otherwise.
    pub seconds: bool,
    /// From now on; since the Unix epoch otherwise.
    pub relative: bool,
}

impl Unit {
    /// The unit of the option `EX`, `PX`, `EXAT` or `PXAT`; `None` for any other argument.
    pub fn of_option(arg: &[u8]) -> Option<Unit> {
        let unit = |seconds, relative| Some(Unit { seconds, relative });
        match arg {
            arg if is(arg, "ex") => unit(true, true),
            arg if is(arg, "px") => unit(false, true),
            arg if is(arg, "exat") => unit(true, false),
            arg if is(arg, "pxat") => unit(false, false),
            _ => None,
        }
    }

    /// A time to live of `SET` and `GETEX`: it has to be positive and to fit 64 bits as a deadline
    /// (`getExpireMillisecondsOrReply` of Redis).
    ///
    /// # Errors
    /// If the time is no integer, is invalid for command `name`, or exceeds `limits.ttl_max`.
    pub fn positive(
        self,
        arg: &Bytes,
        name: &str,
        context: &Context<'_>,
    ) -> Result<Expiry, RespValue> {
        let time = parse_i64(arg)?;
        if time <= 0 {
            return Err(invalid(name));
        }
        self.of_number(time, name, context)
    }

    /// A time to live of the `EXPIRE` family, where a time in the past deletes the key.
    ///
    /// # Errors
    /// If the deadline does not fit 64 bits, or exceeds `limits.ttl_max`.
    pub fn of_number(
        self,
        time: i64,
        name: &str,
        context: &Context<'_>,
    ) -> Result<Expiry, RespValue> {
        let base_ms = if self.relative { i64::try_from(context.now_ms).unwrap_or(0) } else { 0 };
        let time_ms = if self.seconds { time.checked_mul(1_000) } else { Some(time) };
        let time_ms = time_ms.ok_or_else(|| invalid(name))?;
        if time_ms.checked_add(base_ms).is_none() && time_ms > 0 {
            return Err(invalid(name));
        }
        // A negative time expires the key now.
        let Ok(ms) = u64::try_from(time_ms) else { return Ok(Expiry::AfterMs(0)) };
        if !self.relative {
            return Ok(Expiry::AtMs(ms));
        }
        let ms_max = context.limits.ttl_ms_max();
        if ms > ms_max {
            let problem = format!("is {ms} ms; at most {ms_max} are allowed");
            return Err(error_reply(&validate::invalid("ttl", problem)));
        }
        Ok(Expiry::AfterMs(ms))
    }
}

/// Redis's error for an expiry time that the command `name` refuses.
pub(super) fn invalid(name: &str) -> RespValue {
    RespValue::error(format!("ERR invalid expire time in '{name}' command"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::units::time;
    use crate::types::commands::fields::Limits;
    use crate::types::{Consistency, Database};

    #[test]
    fn a_ttl_ends_at_the_last_deadline_of_redis_or_at_the_setting() {
        let parse = |limits: Limits, ttl_ms| {
            let (consistency, database) = (Consistency::Linearizable, Database::ZERO);
            let context = Context { limits: &limits, now_ms: 7, consistency, database };
            Unit { seconds: false, relative: true }.of_number(ttl_ms, "set", &context)
        };
        assert_eq!(parse(Limits::default(), i64::MAX - 7), Ok(Expiry::AfterMs((1 << 63) - 8)));
        assert_eq!(parse(Limits::default(), i64::MAX - 6), Err(invalid("set")));
        let refused = RespValue::error("ERR ttl: is 11 ms; at most 10 are allowed");
        assert_eq!(parse(Limits { ttl_max: time::ms(10), ..Limits::default() }, 11), Err(refused));
    }
}
