//! Formats, digests, damaged input and damaged memory.

use std::sync::Arc;

use super::*;
use crate::collection::leaf::Leaf;
use crate::types::wire::hex;

fn small_bytes(of: CollectionType, len: usize) -> Option<Vec<u8>> {
    let Form::Small(bytes) = filled(of, len, 0).into_form() else { return None };
    Some(bytes)
}

fn converted(mut value: Collection) -> Large {
    value.edit_large();
    large(&value)
}

/// Every truncation and every flipped bit.
fn damaged(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let flipped = (0..bytes.len() * 8).map(|bit| {
        let mut copy = bytes.to_vec();
        copy[bit / 8] ^= 1 << (bit % 8);
        copy
    });
    flipped.chain((0..bytes.len()).map(|len| bytes[..len].to_vec()))
}

#[test]
fn small_bytes_pages_and_sizes_are_pinned() {
    let lines = CollectionType::BASIC.map(|of| {
        let (small, value) = (small_bytes(of, 2).unwrap_or_default(), converted(filled(of, 2, 0)));
        let page = value.pages(1000).next().unwrap();
        format!("{} {} {}", hex(&small), hex(&page), value.logical_bytes())
    });
    let expected = [
        "0102000130017601310176 01037df4827ebe01eedb01013101760101300176 424",
        "02020001300131 02037cfd9675453aa0430300013003010131 422",
        "03020001300131 0303769fc9314246e1ab010131010130 422",
        "04020001300800000000000000000131080000000000efbe40 \
         0403e616c5a139c8a5c8010131080000000000efbe40010130080000000000000000 480",
        " 05036d37fab31dd9503e0101020000\
         011000000000000000000000000000000001050201660130\
         011000000000000000010000000000000001050201660131 466",
    ];
    assert_eq!(lines, expected);
    for (of, len) in CollectionType::BASIC.into_iter().zip([512, 128, 512, 128]) {
        assert!(small_bytes(of, len).is_some() && small_bytes(of, len + 1).is_none(), "{of:?}");
    }
}

#[test]
fn only_small_bytes_that_writes_produce_are_valid() {
    for bytes in CollectionType::BASIC.into_iter().filter_map(|of| small_bytes(of, 4)) {
        for bytes in damaged(&bytes) {
            let Ok(of) = validate_small(&bytes) else { continue };
            let mut copy = Collection::new(of, SEED);
            for e in CollectionRef::Small(&bytes).range(0..usize::MAX) {
                match of {
                    CollectionType::Hash => _ = copy.hash_mut().unwrap().insert(e.key, e.value),
                    CollectionType::List => copy.list_mut().unwrap().push_back(e.key),
                    CollectionType::Set => _ = copy.set_mut().unwrap().insert(e.key),
                    _ => _ = copy.sorted_set_mut().unwrap().insert(e.key, e.score()),
                }
            }
            assert!(matches!(copy.into_form(), Form::Small(written) if written == bytes));
        }
    }
    let nan = [&[4, 1, 0, 0, 8][..], &f64::NAN.to_le_bytes()].concat();
    for bytes in [&nan[..], &[2, 0, 0], &[2, 1, 0, 0x80, 0], &[5, 1, 0, 0, 0]] {
        assert!(validate_small(bytes).is_err(), "{bytes:?}");
    }
}

#[test]
fn a_damaged_page_never_completes_another_value() {
    let with_side =
        [CollectionType::Hash, CollectionType::Stream].map(|of| side_trees::with_side(of, 2));
    for old in
        CollectionType::BASIC.map(|of| filled(of, 3, 0)).into_iter().chain(with_side).map(converted)
    {
        let mut value = old.view().to_collection(SEED);
        if old.has_side() {
            value.side_mut().remove_range(0..1);
            value.side_mut().put(b"k", b"v");
        }
        value.remove_range(1..2);
        add(&mut value, 3, 0);
        let new = large(&value);
        for page in new.pages(1000).chain(Large::diff(&old, &new, 1000)) {
            for page in damaged(&page) {
                let mut copy = old.clone();
                if copy.absorb(&page) == Ok(true) {
                    assert_eq!(contents(copy.view()), contents(new.view()));
                }
                assert!(validate_page(&page).is_ok() || copy.is_same(&old));
                assert_eq!(rebuilt(&copy, SEED), copy, "any result can be restored");
            }
        }
    }
}

#[test]
fn a_half_built_value_survives_a_snapshot_under_another_seed() {
    for of in CollectionType::BASIC {
        let value = large(&filled(of, 600, 20));
        let mut pages = value.pages(4000);
        let first = pages.next().unwrap();
        let mut half = Large::for_page(&first, SEED + 1).unwrap();
        assert_eq!(half.absorb(&first), Ok(false));
        let copy = absorb_all(rebuilt(&half, SEED + 1), pages.clone());
        verify_all(&copy).unwrap();
        assert_eq!(copy.logical_bytes(), value.logical_bytes());
        assert!(rebuilt(&copy, SEED).pages(4000).eq(value.pages(4000)));
        assert!(pages.skip(1).any(|page| half.absorb(&page).is_err()), "a lost page is noticed");
    }
}

#[test]
fn a_diff_is_correct_between_unrelated_values() {
    let sizes = [(0, 0), (70, 5), (100, 5), (90, 300)];
    let values =
        CollectionType::BASIC.map(|of| sizes.map(|(len, bytes)| converted(filled(of, len, bytes))));
    for (at, olds) in values.iter().enumerate() {
        for old in olds {
            for new in olds.iter().chain([&values[(at + 1) % 5][1]]) {
                let copy = absorb_all(old.clone(), Large::diff(old, new, 300));
                assert_eq!(contents(copy.view()), contents(new.view()));
            }
        }
    }
}

#[test]
fn the_digest_of_a_list_depends_on_its_order() {
    let digest = |text: &str| {
        let mut value = Collection::new(CollectionType::List, SEED);
        text.bytes().for_each(|byte| value.list_mut().unwrap().push_back(&[byte]));
        converted(value).digest()
    };
    assert_ne!(digest("ab"), digest("ba"));
    assert_ne!(digest("abaca"), digest("acaba"));
}

fn damage_leaf(tree: &mut Tree, damage: fn(&mut Leaf)) {
    match Arc::make_mut(&mut tree.page) {
        TreePage::Leaf(leaf) => damage(leaf),
        TreePage::Branch(children) => damage_leaf(&mut children[1], damage),
    }
}

#[test]
fn the_memory_check_finds_a_flipped_bit_in_any_tree() {
    let check = |bytes, damage: fn(&mut Leaf)| {
        let value = large(&filled(CollectionType::SortedSet, 300, bytes));
        let (mut members, mut scores) = (value.clone(), value.clone());
        damage_leaf(&mut members.edit().elements, damage);
        damage_leaf(scores.edit().scores.as_mut().unwrap(), damage);
        assert_eq!([verify_all(&members), verify_all(&scores)], [Err(DamagedPage); 2]);
        verify_all(&value).unwrap();
        let mut hash = converted(filled(CollectionType::Hash, 2, 0));
        let side = hash.edit().edit_side();
        (0..300_u32).for_each(|number| side.put(&number.to_be_bytes(), &vec![0; bytes]));
        damage_leaf(&mut side.elements, damage);
        assert_eq!(verify_all(&hash), Err(DamagedPage));
    };
    check(10, |leaf| leaf.data[usize::from(leaf.locators[3].at)] ^= 1);
    check(10, |leaf| leaf.locators[3].order ^= 1);
    check(10, |leaf| leaf.locators[3].at ^= 1 << 15);
    check(300, |leaf| Arc::make_mut(&mut leaf.blobs[3].0)[100] ^= 1);
}

/// INV-3. The lists grow at both ends, and all values are large enough to split and merge branches.
#[test]
fn the_servers_fan_out_gives_the_same_values_as_that_of_the_tests() {
    let history = |of, fan_out| {
        let usual = FAN_OUT.replace(fan_out);
        let (mut value, mut mirror, mut states) =
            (filled(of, 6000, 0), Mirror::default(), Vec::new());
        for number in 0..3000_u32 {
            if let Some(mut list) = value.list_mut() {
                list.push_front(&number.to_le_bytes());
            }
        }
        for step in 0..=300 {
            if step % 100 == 0 {
                mirror.check(&value);
                states.push((
                    value.view().logical_bytes(),
                    Vec::from_iter(large(&value).pages(4000)),
                ));
            }
            let rank = step * 7919 % value.view().len();
            value.remove_range(rank..rank + step % 40);
            add(&mut value, 6000 + step, step);
        }
        FAN_OUT.set(usual);
        states
    };
    for of in CollectionType::BASIC {
        assert!(history(of, tree::CHILDREN_MAX) == history(of, FAN_OUT.get()), "{of:?}");
    }
}
