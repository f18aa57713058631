use super::items::{put_double, put_integer, put_string_length};
use super::*;
use crate::bloom::BloomFilter;
use crate::rdb::primitives::put_number;
use crate::rdb::{EncodedValue, LoadedValue, RdbClock, RdbWriter, ValueSize, seal};

const CLOCK: RdbClock = RdbClock { log_time_ms: 0, wall_ms: 0 };

/// Items that spaces separate: integers, doubles, and strings behind `'`.
fn items(words: &str) -> Vec<u8> {
    let mut out = Vec::new();
    for word in words.split_whitespace() {
        match (word.strip_prefix('\''), word.parse::<i64>()) {
            (Some(text), _) => out.extend(string(text.as_bytes())),
            (None, Ok(integer)) => put_integer(&mut out, integer.cast_unsigned()),
            (None, Err(_)) => put_double(&mut out, word.parse().unwrap()),
        }
    }
    out
}

fn string(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_string_length(&mut out, bytes.len() as u64);
    [&out, bytes].concat()
}

fn payload(id: ModuleId, version: u64, items: &[u8]) -> Vec<u8> {
    let mut out = vec![RdbType::MODULE_BYTE];
    put_number(&mut out, id.0 - id.version() + version);
    out.extend(items.iter().chain(&[0]));
    seal(&mut out, 9);
    out
}

fn load(payload: &[u8]) -> Result<Collection, Error> {
    let mut size = ValueSize::default();
    let encoded = EncodedValue::of_payload(payload, 1 << 20, &mut size)?;
    let LoadedValue::Collection(value) = encoded.load(7, CLOCK)? else { panic!("a string") };
    assert!(value.view().logical_bytes() <= size.logical_bytes(encoded.layout));
    Ok(value)
}

fn dump(value: &Collection) -> Result<Vec<u8>, Error> {
    let mut writer = RdbWriter::<Error>::new(&|_| Ok(()));
    let layout = writer.collection(value.view(), CLOCK)?;
    Ok(writer.into_payload(layout))
}

fn text(version: u64, items: &[u8]) -> Result<String, Error> {
    let value = load(&payload(ModuleId::JSON, version, items))?;
    let text = document_text::<Error>(value.view().records().unwrap(), &|_| Ok(()))?;
    Ok(String::from_utf8(text).unwrap())
}

#[test]
fn the_ids_spell_the_names_of_their_types() {
    for id in [ModuleId::JSON, ModuleId::BLOOM] {
        assert_eq!(id.name(), id.layout().unwrap().collection_type().unwrap().name());
        assert_eq!(load(&payload(ModuleId(id.0 + 1024), 3, &[])).err(), Some(Error::MODULE_DATA));
    }
}

#[test]
fn every_version_of_a_document_is_read_and_no_part_of_one() {
    let expected = r#"{"z":[null,true,false,-7,2.0],"a\"":"\\é\u0001"}"#;
    let cbor = b"\xa2\x61z\x85\xf6\xf5\xf4\x26\xf9\x40\x00\x62a\"\x64\\\xc3\xa9\x01";
    for (version, items) in [
        (0, items("32 2 128 'z 64 5 1 16 '1 16 '0 8 -7 4 2.0 128 'a\" 2 '\\é\x01")),
        (2, items(&format!("'{expected} 0"))),
        (2, items(&format!("'{expected} 1 'key 'index"))),
        (3, string(expected.as_bytes())),
        (4, string(cbor)),
    ] {
        assert_eq!(text(version, &items).as_deref(), Ok(expected), "{version}");
        assert!((0..items.len()).all(|end| text(version, &items[..end]).is_err()), "{version}");
        assert_eq!(text(version, &items.repeat(2)), Err(Error::Damaged));
    }
    // Redis stores a text of digits as an integer.
    assert_eq!(text(3, b"\x05\xc1\x00\x01").as_deref(), Ok("256"));
    assert!(matches!(text(5, &string(b"\x00\x01")), Err(Error::Unsupported(_))));
}

#[test]
fn the_numbers_of_cbor_keep_their_kinds() {
    for (cbor, expected) in [
        (&b"\x1b\xff\xff\xff\xff\xff\xff\xff\xff"[..], "18446744073709551615"),
        (b"\x3b\x7f\xff\xff\xff\xff\xff\xff\xff", "-9223372036854775808"),
        (b"\xf9\x00\x01", "5.960464477539063e-8"),
        (b"\xfa\x47\xc3\x50\x00", "100000.0"),
        (b"\xfb\x3f\xf1\x99\x99\x99\x99\x99\x9a", "1.1"),
        (b"\xd8\x40\x42\x01\xff", "[1,255]"),
        (b"\xd8\x4d\x44\x00\x01\xff\xff", "[256,-1]"),
        (b"\xd8\x54\x44\xff\x7b\x00\xc4", "[65504.0,-4.0]"),
        (b"\xd8\x55\x48\x9a\x99\x99\x3e\x00\x00\x80\x3f", "[0.3,1.0]"),
        (b"\xda\x00\x01\x00\x00\x42\xc0\x3f", "[1.5]"),
    ] {
        assert_eq!(text(4, &string(cbor)).as_deref(), Ok(expected));
    }
    assert_eq!(text(4, &string(b"\xd8\x4d\x43abc")), Err(Error::Damaged));
}

#[test]
fn a_document_is_valid_json_of_bounded_depth() {
    for (depth, error) in [(127, None), (129, Some(Error::InvalidDocument))] {
        for (version, items) in [
            (0, items(&("64 1 ".repeat(depth) + "1"))),
            (3, string(("[".repeat(depth) + &"]".repeat(depth)).as_bytes())),
            (4, string(&[vec![0x81; depth], vec![0]].concat())),
        ] {
            assert_eq!(text(version, &items).err(), error, "{version}");
        }
    }
    for (version, items) in [
        (0, items("4 inf")),
        (3, items("'{")),
        (4, string(b"\x61\xff")),
        (4, string(&vec![0x81; 1 << 20])),
    ] {
        assert_eq!(text(version, &items), Err(Error::InvalidDocument));
    }
    assert_eq!(text(0, &items("64 -1 1")), Err(Error::Damaged));
}

#[test]
fn a_text_is_measured_without_decompression() {
    // These bytes are no LZF.
    let measure = |plain_bytes: usize| {
        let mut items = vec![5, 0xc3];
        put_number(&mut items, plain_bytes as u64 / 80);
        put_number(&mut items, plain_bytes as u64);
        items.extend(vec![0xff; plain_bytes / 80]);
        let (payload, mut size) = (payload(ModuleId::JSON, 3, &items), ValueSize::default());
        EncodedValue::of_payload(&payload, 1 << 20, &mut size).map(|_| size.bytes)
    };
    assert_eq!((measure(8_000), measure(257 << 20)), (Ok(8_000), Err(Error::TooLarge)));
}

#[test]
fn a_document_is_written_as_its_text_unless_a_record_is_missing() {
    let text = format!("[{}1.0]", r#"{"b":"some text","a":[1,2.5]},"#.repeat(2_000));
    let payload = payload(ModuleId::JSON, 3, &string(text.as_bytes()));
    let mut value = load(&payload).unwrap();
    assert_eq!(dump(&value), Ok(payload));
    let records = value.view().records().unwrap();
    assert_eq!(document_text(records, &|_| Err(Error::TooLarge)), Err(Error::TooLarge));
    let key = records.iter().next().unwrap().0.to_vec();
    value.records_mut().unwrap().remove(&key);
    assert_eq!(dump(&value), Err(Error::Damaged));
}

#[test]
fn the_densest_documents_are_within_the_bound_on_work() {
    for element in ["null,", "0,", "[[[]]],", r#"{"":""},"#] {
        let dense = format!("[{}0]", element.repeat(20_000));
        assert!(text(3, &string(dense.as_bytes())) == Ok(dense), "{element}");
    }
}

const TWO_LINKS: &str = "3 2 5 2  2 0.05 5 6.235224229572683 64 0 'abcdefgh 2  \
    4 0.025 6 7.677919270461647 64 0 'ijklmnop 1";

#[test]
fn a_filter_is_written_as_it_was_read() {
    let payload = payload(ModuleId::BLOOM, 4, &items(TWO_LINKS));
    let (value, mut bits) = (load(&payload).unwrap(), Vec::new());
    let filter = BloomFilter::open(value.view().records().unwrap()).unwrap();
    let chain = filter.chain().unwrap();
    filter.read(0..16, &mut bits).unwrap();
    assert_eq!((chain.items(), chain.capacity(), chain.expansion()), (3, 6, 2));
    assert_eq!(bits, b"abcdefghijklmnop");
    assert_eq!(dump(&value), Ok(payload));
}

#[test]
fn a_filter_with_false_sizes_or_another_hash_is_refused() {
    let error = |version, old, new| {
        let items = items(&TWO_LINKS.replacen(old, new, 1));
        load(&payload(ModuleId::BLOOM, version, &items)).unwrap_err()
    };
    for (old, new) in [(" 64 ", " 6400000 "), ("abc", "ab"), ("3 2", "3 3"), (" 5 6", " 0 6")] {
        assert_eq!(error(4, old, new), Error::Damaged, "{new}");
    }
    for error in [error(3, "", ""), error(5, "", ""), error(4, "2 5", "2 1"), error(4, "2", "-1")] {
        assert!(matches!(error, Error::Unsupported(_)), "{error}");
    }
}
