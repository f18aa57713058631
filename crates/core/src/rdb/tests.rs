use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::primitives::put_number;
use super::*;
use crate::collection::{CollectionRef, StreamId};

const CLOCK: RdbClock = RdbClock { log_time_ms: 70, wall_ms: 3_999_999_999_000 };

/// Names of values, with their payloads.
fn samples() -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    include_str!("payloads.txt").lines().skip(1).map(|line| {
        let words = Vec::from_iter(line.split(' '));
        (words[0], BASE64_STANDARD.decode(words[2]).unwrap())
    })
}

fn load_at(payload: &[u8], clock: RdbClock) -> Result<LoadedValue<'_>, Error> {
    EncodedValue::of_payload(payload, 1 << 20, &mut ValueSize::default())?.load(7, clock)
}

fn error_of(body: &[u8], version: u16) -> Option<Error> {
    let mut payload = body.to_vec();
    seal(&mut payload, version);
    load_at(&payload, CLOCK).err()
}

fn shown(text: &[u8]) -> String {
    match text.len() {
        ..30 => text.escape_ascii().to_string(),
        length => format!("{length}:{}", text[length - 3..].escape_ascii()),
    }
}

fn described(value: CollectionRef<'_>) -> String {
    let hash = value.hash().unwrap_or_default().live_at(CLOCK.log_time_ms);
    let mut words = Vec::from_iter(hash.iter().map(|(field, text)| {
        format!("{}={}/{}", shown(field), shown(text), hash.ttl_ms(field).unwrap_or(0))
    }));
    words.extend(value.set().unwrap_or_default().iter().map(shown));
    words.sort();
    words.extend(value.list().unwrap_or_default().iter().map(shown));
    let scored = value.sorted_set().unwrap_or_default().iter();
    words.extend(scored.map(|(member, score)| format!("{}={score:?}", shown(member))));
    let (stream, now_ms) =
        (value.stream().unwrap_or_default(), value.side().value_time_ms(CLOCK.log_time_ms));
    words.extend(
        stream.iter().map(|(id, pairs)| format!("{id}={}", String::from_iter(pairs.map(shown)))),
    );
    for group in stream.groups() {
        words.push(format!("{}@{}", shown(group.name), group.position.last_id));
        for entry in group.pending(StreamId::ALL) {
            let owner = group.consumers().find(|consumer| consumer.id == entry.consumer).unwrap();
            let wall_ms = entry.delivered_ms + CLOCK.wall_ms - now_ms;
            words.push(format!(
                "{}/{}/{wall_ms}/{}",
                entry.id,
                shown(owner.name),
                entry.deliveries
            ));
        }
    }
    words.join(" ")
}

fn expected(name: &str) -> &'static str {
    match name {
        "integer" => "-70000",
        "text" => "600:abc",
        "list" => {
            "0 12 13 127 128 -1 -128 -4096 4095 4096 -32768 32768 -8388608 8388608 -2147483648 2147483648 \
            -9223372036854775808 007 63:xxx 64:xxx 300:xxx 4096:xxx 16378:xxx 16384:xxx end"
        }
        "narrow" => "-2 1",
        "wide" => "-2 5000000000",
        "set" => "1 a",
        "scores" => "a=-inf b=0.1 4=3.0 c=1e300",
        "hash" => "a=1/0 b=two/0",
        "deadlines" => "a=1/0 b=2/1000 c=3/1005",
        "stream" => "1-5=ab 3-0=a7 4-0=ef g@2-0 1-5/c/1000/3 2-0/c/1000/3",
        "released" => "1-5=ab 2-0=cd 3-0=a7 4-0=ef g@2-0 1-5/c/1000/3 2-0//0/3",
        other => panic!("{other}"),
    }
}

#[test]
fn the_payloads_of_real_servers_are_read() {
    for (name, payload) in samples() {
        let found = match load_at(&payload, CLOCK).expect(name) {
            LoadedValue::String(text) => shown(&text),
            LoadedValue::Collection(value) => described(value.view()),
        };
        assert_eq!(found, expected(name), "type {}", payload[0]);
    }
}

#[test]
fn a_field_is_left_out_from_its_deadline_on() {
    for (_, payload) in samples().filter(|(name, _)| *name == "deadlines") {
        let loaded = load_at(&payload, RdbClock { wall_ms: CLOCK.wall_ms + 1_000, ..CLOCK });
        let Ok(LoadedValue::Collection(value)) = loaded else { panic!("{loaded:?}") };
        assert_eq!(described(value.view()), "a=1/0 c=3/5");
    }
}

#[test]
fn a_changed_cut_or_extended_payload_is_refused() {
    for (name, mut payload) in samples() {
        let (body, version) = unseal(&payload).unwrap();
        assert!((0..body.len()).all(|end| error_of(&body[..end], version).is_some()), "{name}");
        assert_eq!(error_of(&[body, &[0]].concat(), version), Some(Error::Damaged));
        payload[1] ^= 1;
        assert_eq!(unseal(&payload), Err(Error::Footer));
    }
}

#[test]
fn values_that_no_command_makes_are_refused() {
    let bodies: [(&str, &[u8]); 7] = [
        ("an empty list", b"\x01\x00"),
        ("a member twice", b"\x02\x02\x01a\x01a"),
        ("a field twice", b"\x04\x02\x01a\x00\x01a\x00"),
        ("NaN", b"\x05\x01\x01a\xff\xff\xff\xff\xff\xff\xff\xff"),
        ("a false count", b"\x01\x81\xff\xff\xff\xff\xff\xff\xff\xff\x00"),
        ("a false plain length", b"\x00\xc3\x02\x80\xff\xff\xff\xff\x00a"),
        ("a repeat of nothing", b"\x00\xc3\x02\x03\x20\x00"),
    ];
    for (what, body) in bodies {
        assert_eq!(error_of(body, 9), Some(Error::Damaged), "{what}");
    }
}

#[test]
fn a_string_over_the_limit_is_not_decompressed() {
    let repeats = 300_000;
    let mut bytes = vec![0xc3];
    put_number(&mut bytes, 2 + 3 * repeats);
    put_number(&mut bytes, 1 + 264 * repeats);
    bytes.extend([&b"\x00a"[..], &b"\xe0\xff\x00".repeat(repeats as usize)].concat());
    let value = EncodedValue { layout: RdbType::String, bytes: &bytes, value_bytes_max: 64 << 20 };
    let mut size = ValueSize::default();
    assert_eq!((value.measure(&mut size), size.inflated_bytes), (Err(Error::TooLarge), 0));
}
