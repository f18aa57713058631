//! The value of `--until`.

use std::str::FromStr;

use chrono::{DateTime, Local, NaiveDateTime, SecondsFormat, TimeZone as _};
use raftcache_core::text::units::time;

use crate::cluster_clock;

/// A bare number from this one on is milliseconds. As seconds it would be after the year 5000.
const MILLISECONDS_MIN: u64 = 100_000_000_000;
const FORMS: &str = "write a time such as 2027-01-31T14:05:00Z, \"2027-01-31 15:05 +01:00\", \"10m ago\", a Unix time, or latest";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreTime {
    /// Milliseconds since 1970.
    At(u64),
    /// So many milliseconds before the cluster's time.
    Ago(u64),
    Latest,
}

impl RestoreTime {
    /// `None` for `Latest`.
    pub(super) fn unix_ms(self) -> Option<u64> {
        match self {
            RestoreTime::At(unix_ms) => Some(unix_ms),
            RestoreTime::Ago(age_ms) => Some(cluster_clock::now_ms().saturating_sub(age_ms)),
            RestoreTime::Latest => None,
        }
    }
}

/// A time in UTC, to the millisecond, as `--until` reads it.
pub fn exact_utc(unix_ms: u64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms.cast_signed());
    time.map_or_else(
        || unix_ms.to_string(),
        |time| time.to_rfc3339_opts(SecondsFormat::Millis, true),
    )
}

impl FromStr for RestoreTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text.eq_ignore_ascii_case("latest") {
            return Ok(RestoreTime::Latest);
        }
        if let Some(age) = text.strip_suffix("ago") {
            let age = time::parse(age.trim()).map_err(|problem| format!("the age {problem}"))?;
            return Ok(RestoreTime::Ago(time::millis(age)));
        }
        if let Ok(number) = text.trim_start_matches('@').parse::<u64>() {
            return Ok(RestoreTime::At(if number < MILLISECONDS_MIN {
                number * 1_000
            } else {
                number
            }));
        }
        let unix_ms = parse_date(&text.to_ascii_uppercase().replace("UTC", "Z").replace('T', " "))?;
        u64::try_from(unix_ms).map(RestoreTime::At).map_err(|_| "it is before 1970".to_owned())
    }
}

fn parse_date(text: &str) -> Result<i64, String> {
    for form in ["%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%d %H:%M"] {
        if let Ok(time) = DateTime::parse_from_str(text, &format!("{form} %#z")) {
            return Ok(time.timestamp_millis());
        }
        if let Ok(time) = NaiveDateTime::parse_from_str(text, form) {
            // The listing and the logs show UTC, and the user's clock may not. A wrong guess would restore another hour.
            let offset = Local.offset_from_utc_datetime(&time);
            return match offset.local_minus_utc() {
                0 => Ok(time.and_utc().timestamp_millis()),
                _ => Err(format!("add Z for UTC, or {offset} for the time of this machine")),
            };
        }
    }
    Err(FORMS.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_as_people_and_programs_write_it() {
        const UNIX_MS: u64 = 1_801_404_300_000;
        assert_eq!(exact_utc(UNIX_MS + 7), "2027-01-31T14:05:00.007Z");
        for (text, later_ms) in [
            ("2027-01-31T14:05:00Z", 0),
            ("2027-01-31t14:05:00.007z", 7),
            ("2027-01-31T14:05:00.007999Z", 7),
            (" 2027-01-31 15:05 +01:00", 0),
            ("2027-01-31T09:05:00-0500", 0),
            ("2027-01-31 14:05:00 UTC", 0),
            ("@1801404300", 0),
            ("1801404300007", 7),
        ] {
            assert_eq!(text.parse(), Ok(RestoreTime::At(UNIX_MS + later_ms)), "{text}");
        }
        assert_eq!("10 minutes ago".parse(), Ok(RestoreTime::Ago(600_000)));
        for text in
            ["", "2027-01-31", "14:05", "2027-02-30T14:05:00Z", "10 ago", "1969-01-01T00:00Z"]
        {
            assert!(text.parse::<RestoreTime>().is_err(), "{text}");
        }
    }
}
