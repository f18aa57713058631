//! Clones of the large collections that the feed has named by digest, kept while readers fetch their pages.
//!
//! A clone shares its pages with the stored value, so it costs memory only as that value changes.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::collection::{Large, Pages};
use crate::feed::TreeReply;
use crate::shard::pieces::{CollectionPiece, NumberedPage};
use crate::types::limits::{FEED_PIN_IDLE_MS_MAX, FEED_PINS_MAX, TRANSFER_PAGE_BYTES};

/// Pages that one request may encode only to reach the requested one.
const SKIPPED_PAGES_MAX: usize = 16;

/// One state of one collection.
#[derive(Debug)]
pub struct PinnedTree {
    key: Bytes,
    tree: Large,
    /// The encoder before each page that was reached, so that several readers can take turns.
    starts: Vec<Pages>,
    /// Log time of the last use.
    used_ms: u64,
    /// A reader knows the digest, and has not fetched the last page.
    pub is_awaited: bool,
}

impl PinnedTree {
    pub fn page(&mut self, number: u64) -> TreeReply {
        let wanted = usize::try_from(number).unwrap_or(usize::MAX);
        let first = wanted.min(self.starts.len() - 1);
        let mut pages = self.starts[first].clone();
        for at in first..=first + SKIPPED_PAGES_MAX {
            let Some(page) = pages.next() else { break };
            if at + 1 == self.starts.len() {
                self.starts.push(pages.clone());
            }
            if at == wanted {
                self.is_awaited = !pages.is_done();
                let (digest, logical_bytes) = (self.tree.digest(), self.tree.logical_bytes());
                let piece =
                    CollectionPiece::Page(NumberedPage { digest, logical_bytes, number, page });
                return TreeReply::Page { piece: piece.encode(), is_last: pages.is_done() };
            }
        }
        TreeReply::Gone
    }
}

/// Bounded in number, bytes and time (INV-8).
#[derive(Debug, Default)]
pub struct PinnedTrees {
    /// The most recently used first.
    pins: VecDeque<PinnedTree>,
}

impl PinnedTrees {
    /// Finds the pin of this state, or pins the `stored` value if it is in that state. Call `trim` afterwards.
    pub fn pin(
        &mut self,
        (key, digest): (&[u8], u64),
        stored: Option<&Large>,
        used_ms: u64,
    ) -> Option<&mut PinnedTree> {
        let pin =
            match self.pins.iter().position(|pin| pin.key == key && pin.tree.digest() == digest) {
                Some(at) => PinnedTree { used_ms, ..self.pins.remove(at)? },
                None => {
                    let tree = stored.filter(|tree| tree.digest() == digest)?.clone();
                    let (key, starts) =
                        (Bytes::copy_from_slice(key), vec![tree.pages(TRANSFER_PAGE_BYTES)]);
                    PinnedTree { key, tree, starts, used_ms, is_awaited: false }
                }
            };
        self.pins.push_front(pin);
        self.pins.front_mut()
    }

    /// Removes and returns the clones beyond the bounds. Awaited pins have a budget of their own, so new effects do not
    /// end a transfer. The first pin of each kind stays whatever its size.
    pub fn trim(
        &mut self,
        other_bytes_max: u64,
        awaited_bytes_max: u64,
        log_time_ms: u64,
    ) -> Vec<Large> {
        let (mut budgets, mut removed) =
            ([(0, other_bytes_max), (0, awaited_bytes_max)], Vec::new());
        self.pins.retain(|pin| {
            let (count, bytes_left) = &mut budgets[usize::from(pin.is_awaited)];
            let bytes = pin.tree.logical_bytes();
            let stays = log_time_ms - pin.used_ms < FEED_PIN_IDLE_MS_MAX
                && (*count == 0 || (*count < FEED_PINS_MAX && bytes <= *bytes_left));
            if stays {
                (*count, *bytes_left) = (*count + 1, bytes_left.saturating_sub(bytes));
            } else {
                removed.push(pin.tree.clone());
            }
            stays
        });
        removed
    }

    /// Removes and returns all clones.
    pub fn clear(&mut self) -> impl Iterator<Item = Large> {
        self.pins.drain(..).map(|pin| pin.tree)
    }
}
