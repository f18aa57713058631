//! Side trees and their clocks.

use std::collections::BTreeMap;
use std::ops::Bound;

use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::collection::fragments::UNSPLIT_BYTES_MAX;
use crate::types::Level;
use crate::types::wire::hex;

/// The keys tie in their first eight bytes.
pub fn with_side(of: CollectionType, len: u128) -> Collection {
    let mut value = filled(of, 2, 0);
    (0..len).for_each(|number| assert!(value.side_mut().put(&number.to_be_bytes(), b"v")));
    value
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn a_side_tree_is_a_sorted_map_and_travels_in_patches(
        of in select(vec![CollectionType::Hash, CollectionType::Stream]),
        steps in prop::collection::vec((prop::collection::vec(select(vec![0_u8, 0, 1, 255]), 0..12), 0..400_usize), 0..300),
    ) {
        let (mut value, mut mirror) = (with_side(of, 600), Mirror::default());
        let mut model = BTreeMap::from_iter((0..600_u128).map(|n| (n.to_be_bytes().to_vec(), b"v".to_vec())));
        for (at, (key, n)) in steps.into_iter().enumerate() {
            let below = model.range(..key.clone()).count();
            let (side, prefixed) = (value.view().side(), model.keys().filter(|own| own.starts_with(&key)).count());
            prop_assert_eq!(side.get(&key), model.get(&key).map(Vec::as_slice));
            prop_assert_eq!(side.prefix_ranks(&key), below..below + prefixed);
            prop_assert_eq!(side.ranks_by_key(Bound::Unbounded, Bound::Included(&key)), 0..model.range(..=key.clone()).count());
            match n % 20 {
                0 => {
                    let gone = Vec::from_iter(model.keys().skip(n).take(n / 4).cloned());
                    model.retain(|key, _| !gone.contains(key));
                    prop_assert_eq!(value.side_mut().remove_range(n..n + n / 4), gone.len());
                }
                1 => mirror.check(&value),
                2 => add(&mut value, 2 + at, n),
                3..8 => prop_assert_eq!(value.side_mut().remove(&key), model.remove(&key).is_some()),
                _ => prop_assert_eq!(value.side_mut().put(&key, &vec![7; n]), model.insert(key, vec![7; n]).is_none()),
            }
        }
        mirror.check(&value);
        let copy = rebuilt(&large(&value), SEED + 1);
        let expected = model.iter().map(|(key, value)| (&key[..], &value[..]));
        prop_assert!(copy.view().side().range(0..usize::MAX).eq(expected));
    }
}

#[test]
fn a_page_with_a_side_tree_is_pinned_and_needs_level_three() {
    let value = large(&with_side(CollectionType::Hash, 1)).with_clock(|clock| clock.moved(5, 9));
    let page = value.pages(1000).next().unwrap();
    assert_eq!((page_level(&page), value.logical_bytes()), (Level::THREE, 781));
    assert_eq!(
        hex(&page),
        "011369894e8fb396402b05000000000000010900000000000000\
         010131017601013001760610000000000000000000000000000000000176"
    );
}

#[test]
fn an_emptied_side_tree_leaves_no_trace() {
    let old = large(&with_side(CollectionType::Stream, 100)).with_clock(|clock| clock.delayed(-7));
    let mut value = old.view().to_collection(SEED);
    assert!(
        !value.side_mut().put(&[0; 16], b"v")
            && !value.side_mut().remove(b"absent")
            && !value.is_changed()
    );
    value.side_mut().remove_range(0..100);
    assert_eq!(value.view().side().value_time_ms(1), old.view().side().value_time_ms(1));
    let Form::Large(new) = value.into_form() else { panic!("a stream is large") };
    assert!(new.pages(1000).eq(large(&filled(CollectionType::Stream, 2, 0)).pages(1000)));
    assert_eq!(absorb_all(old.clone(), Large::diff(&old, &new, 1000)), new);
}

#[test]
fn a_huge_side_element_travels_in_fragments_and_survives_snapshots() {
    let mut value = with_side(CollectionType::Hash, 3);
    value.side_mut().put(&vec![1; UNSPLIT_BYTES_MAX], b"huge");
    value.side_mut().put(&[2], b"last");
    let (value, empty) = (large(&value), Large::empty(CollectionType::Hash, SEED + 1));
    let mut copy = empty.clone();
    assert!(value.pages(1).any(|page| joins_fragments(&page)));
    for page in value.pages(1) {
        copy.absorb(&page).unwrap();
        let snapshot = std::mem::replace(&mut copy, empty.clone());
        snapshot.pages(1000).for_each(|page| _ = copy.absorb(&page).unwrap());
    }
    assert_eq!(copy, value);
}

/// INV-4.
#[test]
fn a_delayed_clock_waits_and_never_goes_back() {
    let old = ValueClock::default();
    let now_ms = old.value_time_ms(500);
    let new = old.carried(500, 0).carried(0, 30).carried(0, 9_000);
    assert_eq!([0, 9_030, 9_031].map(|ms| new.value_time_ms(ms) - now_ms), [0, 0, 1]);
    assert_eq!([0, now_ms, now_ms + 1].map(|ms| new.log_time_ms(ms)), [0, 0, 9_031]);
    assert_eq!(new.moved(20, 70).value_time_ms(71), now_ms + 1);
}
