//! Counters: 64-bit integers in Redis's format, and decimal numbers (see `decimal`).

use crate::shard::keyspace::{EntryParts, EntryRef, ValueBytes};
use crate::shard::machine::Machine;
use crate::text::decimal::ParsedFloat;
use crate::types::limits::FLOAT_BYTES_MAX;
use crate::types::{Increment, IncrementFloat, Refusal, Reply, ValueKind, Version};

impl Machine {
    /// The deadline stays, as in Redis. An absent key counts from 0 and becomes text.
    pub(super) fn increment(&mut self, increment: &Increment, version: u64) -> Reply {
        if let Some(refusal) = self.not_owned(&increment.key) {
            return Reply::Refused(refusal);
        }
        let found = self.find_alive(&increment.key);
        if self.wrong_kind(found) {
            return Reply::Refused(Refusal::WrongKind);
        }
        let (old, kind, deadline_ms) = match found.map(|id| self.keyspace.get(id)) {
            None => (Some(0), ValueKind::Text, self.deadline_after(increment.new_ttl_ms)),
            Some(entry) => (parse_i64(&number_text(&entry)), entry.kind.plain(), entry.deadline_ms),
        };
        let Some(old) = old else { return Reply::Refused(Refusal::NotInteger) };
        let Some(value) = old.checked_add(increment.delta) else {
            return Reply::Refused(Refusal::Overflow);
        };
        let text = value.to_string();
        if let Some(refusal) = self.too_large(&increment.key, text.len()) {
            return Reply::Refused(refusal);
        }
        let (key, value_text) = (&increment.key[..], text.as_bytes());
        let is_kept = self.keeps_edited();
        let parts = EntryParts { key, value: value_text, kind, deadline_ms, version, is_kept };
        self.put_parts(found, parts);
        Reply::Integer { version: Version(version), value }
    }
}

/// The value to parse. A long one is not read: like an empty one, it is no number.
fn number_text<'a>(entry: &EntryRef<'a>) -> ValueBytes<'a> {
    let is_long = (entry.is_paged() || entry.is_edited()) && entry.value_len() > FLOAT_BYTES_MAX;
    if is_long { ValueBytes::EMPTY } else { entry.value_bytes() }
}

/// Accepts only the form that Redis's `string2ll` accepts: no space, no `+`, no leading zero, no `-0`.
fn parse_i64(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let plain = match digits {
        [b'0'] => text.len() == 1,
        [b'1'..=b'9', rest @ ..] => rest.iter().all(u8::is_ascii_digit),
        _ => false,
    };
    if !plain {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

impl Machine {
    /// The deadline stays, as in Redis. An absent key counts from 0 and becomes text.
    pub(super) fn increment_float(&mut self, increment: &IncrementFloat, version: u64) -> Reply {
        if let Some(refusal) = self.not_owned(&increment.key) {
            return Reply::Refused(refusal);
        }
        let found = self.find_alive(&increment.key);
        if self.wrong_kind(found) {
            return Reply::Refused(Refusal::WrongKind);
        }
        let (sum, kind, deadline_ms) = match found.map(|id| self.keyspace.get(id)) {
            None => {
                let deadline_ms = self.deadline_after(increment.new_ttl_ms);
                (sum(b"0", &increment.delta), ValueKind::Text, deadline_ms)
            }
            Some(entry) => {
                (sum(&number_text(&entry), &increment.delta), entry.kind.plain(), entry.deadline_ms)
            }
        };
        let text = match sum {
            Ok(text) => text.into_boxed_str(),
            Err(refusal) => return Reply::Refused(refusal),
        };
        if let Some(refusal) = self.too_large(&increment.key, text.len()) {
            return Reply::Refused(refusal);
        }
        let (key, value) = (&increment.key[..], text.as_bytes());
        let is_kept = self.keeps_edited();
        self.put_parts(found, EntryParts { key, value, kind, deadline_ms, version, is_kept });
        Reply::Float { version: Version(version), text }
    }
}

/// Adds two decimal numbers given as text.
pub fn sum(value: &[u8], delta: &[u8]) -> Result<String, Refusal> {
    let parse = |text: &[u8]| {
        let short = text.len() <= FLOAT_BYTES_MAX;
        short.then(|| ParsedFloat::parse(text)).flatten().ok_or(Refusal::NotFloat)
    };
    match (parse(value)?, parse(delta)?) {
        (ParsedFloat::Finite(value), ParsedFloat::Finite(delta)) => {
            value.sum(&delta).ok_or(Refusal::NotFinite)
        }
        _ => Err(Refusal::NotFinite),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::machine::commands::tests::*;
    use crate::types::*;

    fn add(delta: i64) -> Command {
        Command::Increment(Increment { key: "k".into(), delta, new_ttl_ms: None })
    }

    /// Also those that replace a value and keep its end.
    #[test]
    fn a_key_that_is_made_lives_as_long_as_it_was_stamped_and_others_as_before() {
        let (key, new_ttl_ms) = (|| "k".into(), Some(70));
        let keep = set("k", "1", Expiry::KeepOrAfterMs(70), Condition::Always);
        let makers = [
            Command::Set(keep),
            Command::Increment(Increment { key: key(), delta: 1, new_ttl_ms }),
            Command::IncrementFloat(IncrementFloat { key: key(), delta: "1".into(), new_ttl_ms }),
            Command::Append(Append { key: key(), value: text("1"), new_ttl_ms }),
            Command::SetRange(SetRange { key: key(), offset: 0, value: text("1"), new_ttl_ms }),
        ];
        for command in makers {
            let ends = |machine: &Machine| get(machine, "k").expect("it is there").ttl_ms;
            let mut machine = machine();
            run(&mut machine, command.clone());
            assert_eq!(ends(&machine), Some(70), "{command:?}");
            run(&mut machine, put("k", "1"));
            run(&mut machine, command.clone());
            assert_eq!(ends(&machine), None, "{command:?} of a key that never ends");
        }
    }

    #[test]
    fn an_absent_key_counts_from_zero_and_the_deadline_stays() {
        let mut machine = machine();
        let reply = run(&mut machine, add(-5));
        assert_eq!(reply, Reply::Integer { version: version(&machine, "k"), value: -5 });
        assert_eq!(get(&machine, "k"), Some(found("-5", version(&machine, "k"), None)));
        run(&mut machine, Command::Set(set("k", "10", Expiry::AfterMs(70), Condition::Always)));
        let reply = run(&mut machine, add(32));
        assert_eq!(reply, Reply::Integer { version: version(&machine, "k"), value: 42 });
        assert_eq!(get(&machine, "k"), Some(found("42", version(&machine, "k"), Some(70))));
    }

    #[test]
    fn what_is_no_number_or_overflows_changes_nothing() {
        let mut machine = machine();
        let (largest, smallest) = (i64::MAX.to_string(), i64::MIN.to_string());
        for (text, delta, expected) in [
            ("abc", 1, Refusal::NotInteger),
            ("9223372036854775808", 1, Refusal::NotInteger),
            (&largest, 1, Refusal::Overflow),
            (&smallest, -1, Refusal::Overflow),
            ("1", i64::MAX, Refusal::Overflow),
        ] {
            run(&mut machine, put("k", text));
            let before = get(&machine, "k");
            assert_eq!(run(&mut machine, add(delta)), Reply::Refused(expected), "{text}");
            assert_eq!(get(&machine, "k"), before);
        }
        run(&mut machine, put("k", &smallest));
        assert!(matches!(run(&mut machine, add(i64::MAX)), Reply::Integer { value: -1, .. }));
    }

    #[test]
    fn only_one_form_of_a_number_is_taken() {
        for (text, value) in [("0", 0), ("-1", -1), ("10", 10), ("9223372036854775807", i64::MAX)] {
            assert_eq!(parse_i64(text.as_bytes()), Some(value), "{text}");
        }
        for text in ["", "-", "-0", "+1", "01", " 1", "1 ", "1.0", "0x1", "1e1", "--1", "1-"] {
            assert_eq!(parse_i64(text.as_bytes()), None, "{text}");
        }
    }

    fn add_float(delta: &'static str) -> Command {
        Command::IncrementFloat(IncrementFloat {
            key: "k".into(),
            delta: delta.into(),
            new_ttl_ms: None,
        })
    }

    #[test]
    fn decimals_count_from_zero_and_the_deadline_stays() {
        let mut machine = machine();
        let reply = run(&mut machine, add_float("1.50"));
        let text = "1.5".into();
        assert_eq!(reply, Reply::Float { version: version(&machine, "k"), text });
        let value = Command::Set(set("k", "5.0e3", Expiry::AfterMs(70), Condition::Always));
        run(&mut machine, value);
        run(&mut machine, add_float("2.0e2"));
        assert_eq!(get(&machine, "k"), Some(found("5200", version(&machine, "k"), Some(70))));
    }

    #[test]
    fn what_is_no_number_or_too_large_changes_nothing() {
        let mut machine = machine();
        let (largest, long) = ("9".repeat(309), "0".repeat(FLOAT_BYTES_MAX + 1));
        for (text, delta, expected) in [
            ("abc", "1", Refusal::NotFloat),
            ("", "1", Refusal::NotFloat),
            (&long, "1", Refusal::NotFloat),
            ("1", "abc", Refusal::NotFloat),
            ("1", "inf", Refusal::NotFinite),
            ("-inf", "1", Refusal::NotFinite),
            (&largest, "1", Refusal::NotFinite),
        ] {
            run(&mut machine, put("k", text));
            let before = get(&machine, "k");
            assert_eq!(
                run(&mut machine, add_float(delta)),
                Reply::Refused(expected),
                "{text} {delta}"
            );
            assert_eq!(get(&machine, "k"), before);
        }
    }
}
