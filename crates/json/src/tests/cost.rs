//! The records, bytes and charges of edits and documents.

use std::cell::Cell;

use super::*;
use crate::sequence::index_key;
use crate::{DEPTH_MAX, FixedBudget, RecordSource, footprint_max};

struct CountingSource<'a>(&'a RecordMap, Cell<usize>);

impl RecordSource for CountingSource<'_> {
    fn record(&self, key: &[u8]) -> Option<&[u8]> {
        self.1.set(self.1.get() + 1);
        self.0.record(key)
    }
}

#[track_caller]
fn assert_cheap(records: &mut RecordMap, steps: &[usize], edit: Edit<'_>) {
    let source = CountingSource(records, Cell::new(0));
    let budget = FixedBudget::new(20_000);
    let mut editor = Editor::new(&source, &budget);
    editor.apply(&mut [(at(steps), edit)]).unwrap();
    let writes = editor.finish();
    let cost = (source.1.get(), writes.len(), writes.footprint().bytes);
    assert!(cost.0 <= 48 && cost.1 <= 14 && cost.2 <= 6000, "{cost:?}");
    writes.apply_to(records);
}

fn stored_bytes(records: &RecordMap) -> usize {
    records.iter().map(|(key, record)| key.len() + record.len()).sum()
}

#[test]
fn edits_of_a_long_array_touch_few_records() {
    let mut records = document(&array_text(1_000_000, |n| n.to_string()));
    assert_eq!(height(&records), 3);
    let element = [value("123456789")];
    for _ in 0..300 {
        assert_cheap(&mut records, &[], Edit::Insert(500_000, &element));
        assert_cheap(&mut records, &[], Edit::Insert(usize::MAX, &element));
        assert_cheap(&mut records, &[], Edit::KeepRange(1, usize::MAX));
        assert_cheap(&mut records, &[700_000], Edit::Remove);
    }
    let mut editor = Editor::new(&records, &Unlimited);
    editor.apply(&mut [(at(&[300_000]), Edit::SetBool(true))]).unwrap();
    assert_eq!(editor.finish().len(), 2, "the root and a leaf");
    validate(&records, records.len()).unwrap();
    commit(&mut records, &mut [(at(&[]), Edit::KeepRange(1000, 1002))]).unwrap();
    assert_eq!((checked_text(&records).as_str(), records.len()), ("[1300,1301]", 1));
}

#[test]
fn edits_of_a_wide_object_touch_few_records() {
    let mut records = document(&object_text(100_000, |n| n.to_string()));
    assert_eq!(height(&records), 3);
    for n in 0..300 {
        let budget = FixedBudget::new(2500);
        let member = Node::root(&records, &budget).unwrap().member(&format!("k{}", n * 300));
        assert_eq!(member.unwrap().unwrap().position(), n * 299);
        assert_cheap(&mut records, &[], Edit::SetMember(&format!("new{n}"), &Value::null()));
        assert_cheap(&mut records, &[0], Edit::Remove);
    }
    validate(&records, records.len()).unwrap();
}

#[test]
fn appends_to_a_long_deep_string_touch_few_records() {
    let text = |bytes| "[".repeat(64) + &string_text(bytes) + &"]".repeat(64);
    let mut records = document(&text(10_000_000));
    for _ in 0..300 {
        assert_cheap(&mut records, &[0; 64], Edit::AppendString("xxxxxxxxxx"));
    }
    assert!(checked_text(&records) == text(10_003_000));
}

#[test]
fn an_edit_below_paged_ancestors_leaves_their_pages() {
    let level = format!("[{0},{0},", string_text(1000));
    let mut records = document(&(level.repeat(DEPTH_MAX) + "0" + &"]".repeat(DEPTH_MAX)));
    let mut editor = Editor::new(&records, &Unlimited);
    editor.apply(&mut [(at(&[2; DEPTH_MAX]), Edit::SetBool(true))]).unwrap();
    let writes = editor.finish();
    assert_eq!(writes.len(), 2);
    writes.apply_to(&mut records);
    assert!(checked_text(&records).contains(",true]"));
}

#[test]
fn many_edits_cost_in_proportion_to_their_number() {
    let len = 20_000;
    let records = document(&object_text(len, |n| format!("{{\"n\":{n}}}")));
    let patch = value(&object_text(2 * len, |n| ["null", "1"][n % 2].into()));
    let each = (0..len).map(|n| (at(&[n, 0]), Edit::SetBool(true))).collect();
    for (mut edits, cost) in [(each, 250), (vec![(at(&[]), Edit::Merge(&patch))], 550)] {
        let budget = FixedBudget::new(cost * len);
        assert_eq!(Editor::new(&records, &budget).apply(&mut edits), Ok(()));
    }
}

#[test]
fn a_value_that_many_matches_copy_is_charged_as_it_grows() {
    let records = document(&array_text(10_000, |_| "0".into()));
    for bytes in [1000, 100_000] {
        let long = value(&string_text(bytes));
        let mut edits: Vec<_> = (0..10_000).map(|n| (at(&[n]), Edit::Replace(&long))).collect();
        let budget = FixedBudget::new(1_000_000);
        assert_eq!(Editor::new(&records, &budget).apply(&mut edits), Err(Error::OverBudget));
        assert!(budget.spent() < 1_005_000);
    }
}

#[test]
fn pages_stay_filled_after_many_removals() {
    let element = |n: usize| string_text(if n.is_multiple_of(10) { 10 } else { 200 });
    for text in [array_text(3000, element), object_text(3000, element)] {
        for batch in [1, 3000] {
            let mut records = document(&text);
            let removed = (0..3000).rev().filter(|n| n % 10 != 0);
            let mut edits: Vec<_> = removed.map(|n| (at(&[n]), Edit::Remove)).collect();
            edits.chunks_mut(batch).for_each(|edits| commit(&mut records, edits).unwrap());
            let fresh = document(&checked_text(&records));
            assert!(records.len() <= 2 * fresh.len(), "{} and {}", records.len(), fresh.len());
            assert_eq!(height(&records), 1);
        }
    }
}

#[test]
fn records_take_about_as_much_as_the_text() {
    let item = |n| format!(r#"{{"sku":"item-{n}","price":{n}.99,"tags":["a","b"]}}"#);
    assert_eq!(document(&array_text(25, item)).len(), 1);
    for (text, percent) in [
        (array_text(25, item), 100),
        (array_text(5000, item), 100),
        (array_text(50_000, |_| "0.5".into()), 102),
        (string_text(200_000), 102),
        (object_text(20_000, |n| n.to_string()), 145),
    ] {
        let records = document(&text);
        assert!(stored_bytes(&records) * 100 <= text.len() * percent, "{}", &text[..20]);
        let footprint = root(&records).footprint().unwrap();
        assert_eq!(footprint.records + 1, records.len());
        assert!((3..=4).contains(&(stored_bytes(&records) - footprint.bytes)));
    }
}

#[test]
fn the_densest_texts_are_within_the_bound() {
    let names = ('#'..='~').filter(|name| *name != '\\').map(String::from);
    let names = names.chain((10..50).map(|n| n.to_string()));
    let members: Vec<_> = names.map(|name| format!("\"{name}\":1e9")).collect();
    let floats = |len| array_text(len, |_| "1e9".into());
    let nested = "[".repeat(127) + &"]".repeat(127);
    for part in
        ["1e9".into(), floats(170), floats(171), nested, format!("{{{}}}", members.join(","))]
    {
        for text in [array_text(100, |_| part.clone()), part] {
            let actual = records_from_text(text.as_bytes()).unwrap().footprint();
            let bound = footprint_max(text.len());
            assert!(actual.records <= bound.records && actual.bytes <= bound.bytes, "{text}");
        }
    }
}

#[test]
fn names_with_one_hash_are_told_apart() {
    let mut seen = BTreeMap::new();
    let hash = |n: usize| index_key(format!("k{n}").as_bytes(), 0);
    let (first, second) = (0..100_000).find_map(|n| Some((seen.insert(hash(n), n)?, n))).unwrap();
    let mut records = document(&object_text(second + 1000, |_| "0".into()));
    let positions = |records: &RecordMap| {
        [first, second]
            .map(|n| root(records).member(&format!("k{n}")).unwrap().map(|node| node.position()))
    };
    assert_eq!(positions(&records), [Some(first), Some(second)]);
    commit(&mut records, &mut [(at(&[first]), Edit::Remove)]).unwrap();
    assert_eq!(positions(&records), [None, Some(second - 1)]);
}
