//! Record maps against a plain map, and their bytes.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::collection::element::Element;
use crate::types::Level;

const TYPES: [CollectionType; 2] = [CollectionType::Json, CollectionType::Bloom];

fn any_changes() -> impl Strategy<Value = BTreeMap<[u8; 1], Option<Vec<u8>>>> {
    let value = select(vec![1, 1, 9, 127, 128, 253, 254, 1_000]).prop_map(|len| vec![7; len]);
    prop::collection::btree_map(any::<[u8; 1]>(), prop::option::weighted(0.8, value), 1..12)
}

fn invert(value: &mut [u8]) -> bool {
    value[0] = !value[0];
    true
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn sizes_are_predicted_and_edits_in_place_spare_clones(
        of in select(TYPES.to_vec()),
        rounds in prop::collection::vec(any_changes(), 1..40),
    ) {
        let (mut value, mut model) = (Collection::new(of, SEED), BTreeMap::new());
        let mut mirror = Mirror::default();
        for changes in rounds {
            let mut records = value.records_mut().unwrap();
            let expected = records.view().bytes_after(changes.clone());
            for (key, new) in &changes {
                match new {
                    Some(new) => records.put(key, new),
                    None => records.remove(key),
                }
                model.insert(*key, new.clone());
            }
            assert_eq!(value.view().logical_bytes(), expected);
            mirror.check(&value);
            let mut records = value.records_mut().unwrap();
            let absent = model.values().filter(|held| held.is_none()).count();
            assert_eq!(records.view().count_absent(&Vec::from_iter(model.keys().copied())), absent);
            for (key, held) in &mut model {
                records.edit_or_add::<3>(key, &mut invert);
                invert(held.get_or_insert_with(|| vec![0; 3]));
                assert_eq!(records.view().get(key), held.as_deref());
            }
            mirror.check(&value);
        }
    }
}

#[test]
fn searches_in_a_batch_tell_apart_keys_with_one_order() {
    let keys = Vec::from_iter((0..6_000_u16).map(u16::to_be_bytes));
    let searches = Vec::from_iter((0..).zip(&keys).map(|(n, key)| (n / 200, &key[..])));
    let held = searches.iter().step_by(2).map(|&(order, key)| Element::new(order, key, b""));
    let tree = Tree::from_sorted(held, CollectionType::Bloom);
    assert!(searches.chunks(10).all(|batch| tree.count_absent(batch) == 5));
}

#[test]
fn an_edit_without_effect_is_no_change() {
    for len in [1, 600] {
        let mut value = filled(CollectionType::Bloom, len, 0).view().to_collection(SEED);
        value.records_mut().unwrap().edit_or_add::<1>(b"0", &mut |_| false);
        assert!(!value.is_changed());
    }
}

#[test]
fn both_forms_keep_their_tags_and_need_level_four() {
    for (of, tag) in TYPES.into_iter().zip([7, 8]) {
        let Form::Small(packed) = filled(of, 1, 0).into_form() else { panic!("it is large") };
        assert_eq!(packed, [tag, 1, 0, 1, b'0', 1, b'v']);
        let page = large(&filled(of, 600, 0)).pages(100).next().unwrap();
        assert_eq!(
            (page[0], page_level(&page), small_level(&packed)),
            (tag, Level::FOUR, Level::FOUR)
        );
        assert!(validate_small(&[tag, 2, 0, 1, b'k', 0, 1, b'k', 0]).is_err(), "a key repeats");
    }
    assert!(validate_small(&[6, 1, 0, 1, b'k', 0]).is_err());
}
