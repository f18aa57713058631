//! Checks the saved elements of a list, set, hash or sorted set against the cluster's, page by page.

use std::collections::HashSet;

use raftcache_core::types::CollectionType;
use raftcache_core::types::double::parse_double;
use xxhash_rust::xxh3::xxh3_64;

use super::MergeConflict;
use super::paged_values::PagedValue;
use super::saved_value::{PAGE_ELEMENTS, SavedElement, SavedValue};
use super::value_comparer::{ONLY_IN_SOURCE, named};

/// Saved elements whose hashes are held at once, in 4.5 MiB. The cluster's list is read once for so many.
const HASHED_ELEMENTS: usize = 450_000;

/// Never `Unchecked`. `live` has the type of `saved`, and had `live_len` elements at its comparison.
pub(crate) async fn find_conflict(
    saved: &SavedValue,
    live: PagedValue<'_>,
    live_len: u64,
) -> anyhow::Result<MergeConflict> {
    let (mut found, mut start) = (None, 0);
    match saved.collection_type() {
        Some(CollectionType::List) => {
            found = shared_element(saved, live, live_len as usize).await?
        }
        Some(of @ (CollectionType::Hash | CollectionType::SortedSet)) => {
            while found.is_none() && start < saved.len() {
                let (page, end) = saved.page(start, false);
                (found, start) = (compare_page(of, start, &page, live, true).await?, end);
            }
        }
        _ => {}
    }
    Ok(found.map_or(MergeConflict::None, MergeConflict::Found))
}

/// Such an element is an id that both sides have used, or an old one that the list has never lost.
async fn shared_element(
    saved: &SavedValue,
    live: PagedValue<'_>,
    live_len: usize,
) -> anyhow::Result<Option<String>> {
    let list = saved.collection().and_then(|value| value.list()).unwrap_or_default();
    for first in (0..list.len()).step_by(HASHED_ELEMENTS) {
        let ranks = first..list.len().min(first + HASHED_ELEMENTS);
        let old: HashSet<u64> = list.range(ranks).map(xxh3_64).collect();
        // The first read is short, because the elements may be long.
        let (mut start, mut count) = (0, 16);
        while start < live_len {
            let page = live.list_page(start, count).await?;
            if let Some(element) = page.iter().find(|element| old.contains(&xxh3_64(element))) {
                return Ok(Some(format!("both sides have the {}", named("element", element))));
            }
            start += if page.is_empty() { live_len } else { page.len() };
            count = PAGE_ELEMENTS.min(2 * page.len());
        }
    }
    Ok(None)
}

/// Names the first element that `live` has with another value. Unless it `may_lack` elements, also one that it lacks. The
/// page begins at the rank `start`.
pub(super) async fn compare_page(
    of: CollectionType,
    start: usize,
    page: &[SavedElement],
    live: PagedValue<'_>,
    may_lack: bool,
) -> anyhow::Result<Option<String>> {
    let mut found = Vec::new().into_iter();
    for (at, element) in page.iter().enumerate() {
        if found.len() == 0 {
            found = live.counterparts(of, start + at, &page[at..]).await?.into_iter();
        }
        let problem = match (of, found.next().flatten()) {
            (_, None) => (!may_lack).then_some(ONLY_IN_SOURCE),
            (CollectionType::List, Some(found)) => (found != element.name).then_some("differs"),
            (CollectionType::SortedSet, Some(score)) => (parse_double(&score)
                != parse_double(&element.value))
            .then_some("has another score"),
            (_, Some(value)) => (value != element.value).then_some("has another value"),
        };
        let Some(problem) = problem else { continue };
        return Ok(Some(match of {
            CollectionType::List => format!("element {} differs", start + at),
            CollectionType::Hash => format!("{} {problem}", named("field", &element.name)),
            _ => format!("{} {problem}", named("member", &element.name)),
        }));
    }
    Ok(None)
}
