//! Paged strings against a `Vec<u8>`, and in the pages of a transfer.

use proptest::prelude::*;
use proptest::sample::select;

use crate::collection::{Large, PagedString, STRING_CHUNK_BYTES, page_level, validate_page};
use crate::types::{Level, ValueKind};

fn tree_of(value: &[u8], chunk_bytes: u16) -> Large {
    PagedString::new(value, chunk_bytes, 1).into_tree(ValueKind::Bytes)
}

/// Brings `copy`, which equals `old`, to `new`. Returns the bytes that travel.
fn patch(copy: &mut Large, old: &Large, new: &Large) -> usize {
    let mut bytes = 0;
    for page in Large::diff(old, new, 200) {
        let bytes_max = copy.logical_bytes() + validate_page(&page).unwrap().growth_bytes_max;
        copy.absorb(&page).unwrap();
        assert!(copy.logical_bytes() <= bytes_max);
        bytes += page.len();
    }
    assert!(copy == new && copy.view().is_storable());
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn edits_reads_and_patches_are_those_of_a_vector(
        chunk_bytes in select(vec![7_u16, 64, 100, 300]),
        edits in prop::collection::vec((0..6, 0..3_000_usize, 1..400_usize, any::<u8>()), 1..25),
    ) {
        let mut model = vec![9];
        let (mut tree, mut copy) = (tree_of(&model, chunk_bytes), tree_of(&model, chunk_bytes));
        for (edit, offset, len, byte) in edits {
            let (old, mut string) = (tree.clone(), tree.into_string().unwrap());
            let data = Vec::from_iter((0..len).map(|at| byte.wrapping_mul(at as u8)));
            let offset = if edit == 0 { model.len() } else { offset };
            let end = offset + len;
            model.resize(model.len().max(end), 0);
            match edit {
                0..4 => {
                    model[offset..end].copy_from_slice(&data);
                    string.write(offset, &data);
                }
                4 => {
                    (model[offset], model[end - 1]) = (byte, byte);
                    string.grow(end);
                    string.set_bytes(&[(offset, byte), (end - 1, byte)]);
                }
                _ => (string, model) = (PagedString::new(&data, chunk_bytes, 1), data),
            }
            prop_assert_eq!(string.copy(0..usize::MAX), &model[..]);
            prop_assert_eq!(string.copy(len / 2..end), &model[len / 2..end.min(model.len())]);
            prop_assert_eq!(string.byte(end), model.get(end).copied());
            tree = string.into_tree(ValueKind::Bytes);
            prop_assert_eq!(&tree, &tree_of(&model, chunk_bytes), "INV-3: whatever its history");
            prop_assert_eq!(tree.logical_bytes(), model.len() as u64);
            prop_assert_eq!(tree.verify(0, usize::MAX), Ok(None));
            patch(&mut copy, &old, &tree);
        }
    }
}

#[test]
fn an_edit_copies_only_its_chunk() {
    let old = tree_of(&vec![1; 2 << 20], STRING_CHUNK_BYTES);
    let [before, mut after] = [&old, &old].map(|tree| tree.clone().into_string().unwrap());
    after.write(1_500_000, b"edit");
    let pairs = before.slices(0..usize::MAX).zip(after.slices(0..usize::MAX));
    assert_eq!(pairs.filter(|(old, new)| old.as_ptr() != new.as_ptr()).count(), 1);
    assert!(patch(&mut old.clone(), &old, &after.into_tree(ValueKind::Bytes)) < 100);
}

#[test]
fn chunks_of_the_wrong_length_are_refused() {
    let page = tree_of(b"abcdef", 4).pages(100).next().unwrap();
    assert_eq!((page_level(&page), &page[..2]), (Level::THREE, &[6, 3][..]));
    assert_eq!(&page[10..], b"\x04\0\x03\0\x04abcd\x03\x01\x02ef");
    let with = |edits: &[u8]| [&[6, 1][..], &page[2..12], edits].concat();
    for edits in [&b"\x03\0\x05abcde"[..], b"\x03\0\0", b"\x05\0\x03\x02ab"] {
        assert!(validate_page(&with(edits)).is_err(), "{edits:?}");
    }
    for edits in [&b""[..], b"\x03\0\x03abc\x03\x01\x02ef"] {
        let mut tree = Large::for_page(&page, 1).unwrap();
        tree.absorb(&with(edits)).unwrap();
        assert!(!tree.view().is_storable(), "{edits:?}");
    }
}
