//! Damaged and forged records give errors, and never a panic or an endless loop.

use super::*;
use crate::FixedBudget;
use crate::packed::put_varint;
use crate::sequence::{SERIAL_MAX, index_key};

/// The root record, then the pages from id 1.
fn forged(records: &[&[u8]]) -> RecordMap {
    records.iter().zip(0..).map(|(record, id)| (vec![id], record.to_vec())).collect()
}

fn read_all(node: Node<'_>) -> Result<(), Error> {
    node.as_str()?;
    node.member("k70")?;
    node.element(node.len() / 2)?;
    node.members(node.len() / 2).try_for_each(|member| member.map(drop))?;
    node.children(0).try_for_each(|child| read_all(child?))
}

fn reads(records: &RecordMap) -> [Result<(), Error>; 4] {
    let reads: [fn(Node<'_>) -> Result<(), Error>; 4] = [
        read_all,
        |node| node.to_text().map(drop),
        |node| node.footprint().map(drop),
        |node| node.equals(&node).map(drop),
    ];
    reads.map(|read| read(Node::root(records, &FixedBudget::new(500_000))?))
}

fn damage(records: &mut RecordMap, dice: &mut Dice) {
    let key = records.keys().nth(dice.below(records.len())).unwrap().clone();
    let other = records.values().nth(dice.below(records.len())).unwrap().clone();
    let record = records.get_mut(&key).unwrap();
    let offset = dice.below(record.len());
    match dice.below(10) {
        0 => drop(records.remove(&key)),
        1 => record.truncate(offset + 1),
        2 => *record = other,
        3 => drop(record.splice(offset..offset, vec![0xff; dice.below(10)])),
        4..=6 => record[offset] ^= 1 << dice.below(8),
        _ => record[offset] = dice.below(256) as u8,
    }
}

#[test]
fn damaged_records_are_refused_or_form_a_document() {
    let element = |n| format!("[{n}.5,\"some more text\"]");
    let parts = [
        array_text(100, element),
        object_text(200, |n| n.to_string()),
        string_text(2500),
        object_text(3, element),
    ];
    let intact = document(&array_text(4, |n| parts[n].clone()));
    let patch = [value(r#"{"k1":null,"k2":{"a":1},"k199":null,"b":1,"c":2}"#)];
    let edits = [
        (at(&[]), Edit::Clear),
        (at(&[0]), Edit::KeepRange(40, 60)),
        (at(&[0]), Edit::Insert(70, &patch)),
        (at(&[0, 99, 1]), Edit::Remove),
        (at(&[1]), Edit::Merge(&patch[0])),
        (at(&[1]), Edit::SetMember("k150", &patch[0])),
        (at(&[2]), Edit::AppendString(&parts[2])),
        (at(&[3]), Edit::Merge(&patch[0])),
    ];
    let mut refused = 0;
    for seed in 0..1000 {
        let mut records = intact.clone();
        let dice = &mut Dice(seed);
        (0..=seed % 2).for_each(|_| damage(&mut records, dice));
        let is_valid = validate(&records, records.len()).is_ok();
        refused += usize::from(!is_valid);
        assert!(reads(&records).iter().all(Result::is_ok) || !is_valid, "seed {seed}");
        for edit in &edits {
            let budget = FixedBudget::new(500_000);
            let mut editor = Editor::new(&records, &budget);
            let result = editor.apply(&mut [edit.clone()]);
            if is_valid && result != Err(Error::InvalidEdit) {
                let mut edited = records.clone();
                editor.finish().apply_to(&mut edited);
                assert_eq!(result.and(validate(&edited, edited.len())), Ok(()), "seed {seed}");
            }
        }
    }
    assert!((700..1000).contains(&refused), "{refused}");
}

#[test]
fn cycles_are_damage() {
    let array = b"\x01\xf4\x01\x01\x02";
    for page in [b"\x00\xf4\x01\x01", b"\x01\x01\x01\x00"] {
        let mut records = forged(&[array, page]);
        assert_eq!(validate(&records, 2), Err(Error::Damaged));
        assert_eq!(reads(&records), [const { Err(Error::Damaged) }; 4]);
        assert_eq!(commit(&mut records, &mut [(at(&[]), Edit::Clear)]), Err(Error::Damaged));
    }
}

#[test]
fn shared_pages_are_charged_each_time() {
    let mut records = forged(&[b"\x01\xf4\x02\x64\x65", b"\x00\x80\x80"]);
    records.extend((2..=100).map(|id| (vec![id], vec![0, 0xf4, 2, id - 1, 0xf4, 2, id - 1])));
    assert_eq!(validate(&records, records.len()), Err(Error::Damaged));
    assert_eq!(reads(&records), [const { Err(Error::OverBudget) }; 4]);
}

#[test]
fn validation_finds_what_reads_do_not() {
    for records in [
        // A leaked page, a page that the next one would overwrite, and a repeated name.
        forged(&[b"\x01\x80\x02", b"\x00\x80"]),
        forged(&[b"\x01\xf4\x01\x01\x01", b"\x00\x80"]),
        forged(&[b"\x01\xf2\x02\x06\x01a\x80\x01a\x81\x01"]),
    ] {
        assert!(reads(&records).iter().all(Result::is_ok));
        assert_eq!(validate(&records, records.len()), Err(Error::Damaged));
    }
}

#[test]
fn an_object_without_free_serial_numbers_is_numbered_again() {
    let mut members = vec![0];
    put_varint(&mut members, SERIAL_MAX);
    members.extend(b"\x01a\x80");
    let index = [&[0][..], &index_key(b"a", SERIAL_MAX).to_le_bytes()].concat();
    let mut records = forged(&[b"\x01\xf5\x01\x01\x02\x03", &members, &index]);
    let long = string_text(1536);
    commit(&mut records, &mut [(at(&[]), Edit::SetMember("b", &value(&long)))]).unwrap();
    assert_eq!(checked_text(&records), format!(r#"{{"a":0,"b":{long}}}"#));
}
