//! Records, charges, numbers and error texts are rules of apply. A change here needs a new level.

use super::*;
use crate::{DEPTH_MAX, FixedBudget, Number, TextFormat, TextWriter};

#[test]
fn values_print_as_in_redis() {
    for (text, printed) in [
        ("1.0", "1.0"),
        ("1e2", "100.0"),
        ("-0", "-0.0"),
        ("0.10", "0.1"),
        ("[-8388.607,8388.608,0.0005]", "[-8388.607,8388.608,0.0005]"),
        ("0.30000000000000004", "0.30000000000000004"),
        ("[1e15,1e16,1e-5,1e-6]", "[1000000000000000.0,1e16,0.00001,1e-6]"),
        ("1.7976931348623157E+308", "1.7976931348623157e308"),
        ("[5e-324,1e-999]", "[5e-324,0.0]"),
        ("18446744073709551615", "18446744073709551615"),
        ("18446744073709551616", "1.8446744073709552e19"),
        ("-9223372036854775809", "-9.223372036854776e18"),
        (r#""\u00e9\/\ud83d\ude00\u001F\b\f\n\r\t\"\\""#, r#""é/😀\u001f\b\f\n\r\t\"\\""#),
        (r#"[{"b":1, "a":{"x":1,"x":2}, "\u0062":[3]}]"#, r#"[{"b":[3],"a":{"x":2}}]"#),
    ] {
        assert_eq!(checked_text(&document(text)), printed);
    }
}

#[test]
fn integers_of_every_width_are_exact() {
    for n in (0..64).map(|shift| 1_i64 << shift).chain([96]) {
        for n in [n, n.wrapping_sub(1), n.wrapping_neg(), !n] {
            assert_eq!(value(&n.to_string()).as_number(), Some(Number::Int(n)));
        }
    }
    assert!(Number::Int(i64::MAX).compare(Number::Float(i64::MAX as f64)).is_lt());
}

#[test]
fn error_texts_are_fixed() {
    let cases: [(&[u8], &str); 12] = [
        (b"", "EOF while parsing a value at line 1 column 0"),
        (b"x", "expected value at line 1 column 1"),
        (b"foo", "expected ident at line 1 column 2"),
        (b"{a:1}", "key must be a string at line 1 column 2"),
        (b"{\"a\" 1}", "expected `:` at line 1 column 6"),
        (b"[1,\n]", "trailing comma at line 2 column 1"),
        (b"[1", "EOF while parsing a list at line 1 column 2"),
        (b"1 2", "trailing characters at line 1 column 3"),
        (b"01", "invalid number at line 1 column 2"),
        (b"1e999", "number out of range at line 1 column 5"),
        (b"\"\\x\"", "invalid escape at line 1 column 3"),
        (b"\"\xff\"", "invalid unicode code point at line 1 column 2"),
    ];
    let texts = cases.map(|(text, _)| Value::parse(text).unwrap_err().to_string());
    assert_eq!(texts, cases.map(|(_, expected)| expected));
}

#[test]
fn the_record_of_a_small_document_is_fixed() {
    let records =
        document(r#"{"a":[null,false,true,7,-300,0.5,1e9,18446744073709551615],"b":"c"}"#);
    let expected = b"\x01\xf2\x02\x26\x01a\xf1\x08\x1d\xeb\xec\xed\x87\xe1\xd4\xfe\xea\xf4\x01\x00\
        \xe9\x00\x00\x00\x00\x65\xcd\xcd\x41\xe8\xff\xff\xff\xff\xff\xff\xff\xff\x01b\x01c\x01";
    assert_eq!(records, RecordMap::from([(vec![0], expected.to_vec())]));
}

#[test]
fn the_pages_of_a_string_are_fixed() {
    let leaf = |bytes| [vec![0], vec![b'x'; bytes]].concat();
    let expected = RecordMap::from([
        (vec![0], b"\x01\xf3\xd0\x0f\x03\x04".to_vec()),
        (vec![1], leaf(1024)),
        (vec![2], leaf(976)),
        (vec![3], b"\x01\x01\x80\x08\x00\x02\xd0\x07\x00".to_vec()),
    ]);
    assert_eq!(document(&string_text(2000)), expected);
}

#[test]
fn the_records_and_charges_of_edits_are_fixed() {
    let parts = [
        array_text(40_000, |n| n.to_string()),
        object_text(9000, |n| n.to_string()),
        string_text(5000),
    ];
    let budget = FixedBudget::new(usize::MAX);
    let mut editor = Editor::create(&value(&array_text(3, |n| parts[n].clone())), &budget).unwrap();
    let patch = value(&object_text(700, |_| "null".into()));
    let edits = &mut [
        (at(&[0]), Edit::RemoveRange(100, 9000)),
        (at(&[0, 20_000]), Edit::Replace(&patch)),
        (at(&[1]), Edit::Merge(&patch)),
        (at(&[1]), Edit::SetMember("new", &patch)),
        (at(&[2]), Edit::AppendString(&parts[2])),
    ];
    editor.apply(edits).unwrap();
    editor.root().unwrap().to_text().unwrap();
    let records = editor.finish();
    let bytes: Vec<u8> = records.puts().flat_map(|(key, record)| [key, record].concat()).collect();
    let hash = xxhash_rust::xxh3::xxh3_64(&bytes);
    assert_eq!((records.len(), hash, budget.spent()), (306, 1_871_509_059_821_479_710, 1_986_110));
}

#[test]
fn whitespace_is_placed_as_in_redis_and_charged_first() {
    let records = document(r#"{"a":[1,[]],"b":{}}"#);
    let print = |indent: &[u8], bytes_max| {
        let budget = FixedBudget::new(bytes_max);
        let mut writer =
            TextWriter::new(TextFormat { indent, newline: b"|", space: b"_" }, &budget);
        writer.begin_object()?;
        writer.name("$")?;
        writer.value(&root(&records))?;
        writer.end_object()?;
        writer.finish()
    };
    let expected = br#"{|>"$":_{|>>"a":_[|>>>1,|>>>[]|>>],|>>"b":_{}|>}|}"#;
    assert_eq!(print(b">", expected.len()).unwrap(), expected);
    assert_eq!(print(b">", expected.len() - 1), Err(Error::OverBudget));

    let budget = FixedBudget::new(1000);
    let format = TextFormat { indent: &[b' '; 5000], ..TextFormat::default() };
    assert_eq!(TextWriter::new(format, &budget).value(&root(&records)), Err(Error::OverBudget));
    assert_eq!(budget.spent(), 5001);
}

#[test]
fn depth_is_limited_in_text_and_across_edits() {
    let nested = |depth: usize| "[".repeat(depth - 1) + "{}" + &"]".repeat(depth - 1);
    let error = Value::parse(nested(100_000).as_bytes()).unwrap_err();
    assert_eq!(error.to_string(), "recursion limit exceeded at line 1 column 129");
    assert!(Value::parse(nested(DEPTH_MAX + 1).as_bytes()).is_err());

    let mut records = document(&nested(DEPTH_MAX));
    let one = value("{}");
    let two = [value(r#"{"a":[]}"#)];
    let innermost = at(&[0; DEPTH_MAX - 1]);
    for edit in [
        (innermost.clone(), Edit::Replace(&two[0])),
        (innermost.clone(), Edit::Merge(&two[0])),
        (innermost.clone(), Edit::SetMember("a", &one)),
        (at(&[0; DEPTH_MAX - 2]), Edit::Insert(0, &two)),
    ] {
        assert_eq!(commit(&mut records, &mut [edit]), Err(Error::TooDeep));
    }
    commit(&mut records, &mut [(innermost, Edit::Merge(&value(r#"{"a":[],"a":1}"#)))]).unwrap();
    assert_eq!(checked_text(&records), nested(DEPTH_MAX).replace("{}", r#"{"a":1}"#));
}

#[test]
fn equality_ignores_the_order_of_members() {
    for (a, b, expected) in [
        (r#"{"a":1,"b":[null]}"#, r#"{"b":[null],"a":1}"#, (true, true)),
        ("[1]", "[1.0]", (false, true)),
        (r#"{"a":1}"#, r#"{"b":1}"#, (false, false)),
        ("[1,2]", "[2,1]", (false, false)),
        ("true", "false", (false, false)),
        ("[]", "{}", (false, false)),
    ] {
        let records = [document(a), document(b)];
        let [a, b] = records.each_ref().map(root);
        assert_eq!((a.equals(&b).unwrap(), a.equals_numerically(&b).unwrap()), expected);
    }
}

#[test]
fn edits_that_do_not_fit_are_refused() {
    for edit in [
        (at(&[]), Edit::Remove),
        (at(&[1]), Edit::Clear),
        (at(&[0, 0]), Edit::Clear),
        (at(&[]), Edit::AppendString("a")),
        (at(&[0]), Edit::SetNumber(Number::Float(f64::INFINITY))),
    ] {
        assert_eq!(commit(&mut document(r#"["a"]"#), &mut [edit]), Err(Error::InvalidEdit));
    }
}
