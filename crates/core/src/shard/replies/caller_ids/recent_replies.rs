//! The newest short replies, encoded. Only a retry reads them, so they have no index: it searches one page.
//!
//! ```text
//! record = hash u64 | fingerprint u32 | slots u32 | part u16 | tick u8 | length u16 | reply
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::xxh3_64;

use super::clock::IdTime;
use crate::shard::digest::fold;

/// The first byte of an id's hash chooses its page.
pub const PAGES: usize = 256;
const HEAD_BYTES: usize = 8 + 4 + 4 + 2 + 1 + 2;

pub fn page_of(hash: u64) -> usize {
    (hash >> (u64::BITS - u8::BITS)) as usize
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecentReply<'a> {
    pub hash: u64,
    pub fingerprint: u32,
    /// A hash of the write's slots.
    pub slots: u32,
    pub part: u16,
    pub tick: u8,
    /// Invariant: shorter than 64 KiB.
    pub encoded: &'a [u8],
}

impl<'a> RecentReply<'a> {
    pub fn bytes(&self) -> usize {
        HEAD_BYTES + self.encoded.len()
    }

    pub fn put(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.hash);
        out.put_u32_le(self.fingerprint);
        out.put_u32_le(self.slots);
        out.put_u16_le(self.part);
        out.put_u8(self.tick);
        out.put_u16_le(u16::try_from(self.encoded.len()).expect("a recent reply is short"));
        out.put_slice(self.encoded);
    }

    /// Reads records, up to the end or an incomplete one.
    pub fn all(mut records: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let (mut head, rest) = records.split_at_checked(HEAD_BYTES)?;
            let (hash, fingerprint) = (head.get_u64_le(), head.get_u32_le());
            let (slots, part, tick) = (head.get_u32_le(), head.get_u16_le(), head.get_u8());
            let (encoded, rest) = rest.split_at_checked(head.get_u16_le().into())?;
            records = rest;
            Some(RecentReply { hash, fingerprint, slots, part, tick, encoded })
        })
    }

    fn digest(&self) -> u64 {
        let names = u64::from(self.fingerprint) << 32 | u64::from(self.slots);
        let rest = u64::from(self.part) << 8 | u64::from(self.tick);
        fold(&[self.hash ^ xxh3_64(self.encoded), names ^ rest])
    }
}

#[derive(Debug, Default)]
pub struct RecentReplies {
    /// None until the first reply. A snapshot shares them. Each has its oldest record first.
    pages: Vec<Arc<Vec<u8>>>,
    /// Invariant: the length of all pages.
    bytes: usize,
    /// Invariant: the wrapping sum of the digests of all records.
    digest: u64,
}

impl RecentReplies {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn digest(&self) -> u64 {
        self.digest
    }

    pub fn page(&self, page: usize) -> impl Iterator<Item = RecentReply<'_>> {
        RecentReply::all(self.records(page))
    }

    /// The pages that are not empty.
    pub fn shared(&self) -> impl Iterator<Item = &Arc<Vec<u8>>> {
        self.pages.iter().filter(|page| !page.is_empty())
    }

    /// Appends a reply. A page that would exceed `page_bytes_max` first drops its oldest quarter.
    pub fn push(&mut self, reply: RecentReply<'_>, page_bytes_max: usize) {
        let page = page_of(reply.hash);
        if self.records(page).len() + reply.bytes() > page_bytes_max {
            self.drop_oldest(page, |_, bytes| bytes > page_bytes_max / 4 * 3);
        }
        let records = self.page_mut(page);
        if records.capacity() < records.len() + reply.bytes() {
            records.reserve_exact(reply.bytes() + records.len() / 8);
        }
        reply.put(records);
        self.bytes += reply.bytes();
        self.digest = self.digest.wrapping_add(reply.digest());
    }

    pub fn expire(&mut self, page: usize, now: IdTime) {
        if self.drop_oldest(page, |reply, _| now.has_expired(reply.tick)) {
            self.page_mut(page).shrink_to_fit();
        }
    }

    /// Sorts the replies of another group in by their time. Some may be here already, with other slots of their write.
    pub fn merge(&mut self, page: usize, new: &[u8], now: IdTime, page_bytes_max: usize) {
        if new.is_empty() {
            return;
        }
        let own = self.records(page).to_vec();
        self.drop_oldest(page, |_, _| true);
        let names = BTreeSet::from_iter(RecentReply::all(new).map(|one| (one.hash, one.part)));
        let others = RecentReply::all(&own).filter(|one| !names.contains(&(one.hash, one.part)));
        let mut all = Vec::from_iter(others.chain(RecentReply::all(new)));
        all.sort_by_key(|one| std::cmp::Reverse(now.ticks_since(one.tick)));
        all.into_iter().for_each(|reply| self.push(reply, page_bytes_max));
    }

    /// Drops records while `goes` accepts the oldest, and the length of its page. True if it dropped any.
    fn drop_oldest(&mut self, page: usize, goes: impl Fn(&RecentReply<'_>, usize) -> bool) -> bool {
        let (len, mut dropped, mut digest) = (self.records(page).len(), 0, self.digest);
        for reply in self.page(page) {
            if !goes(&reply, len - dropped) {
                break;
            }
            dropped += reply.bytes();
            digest = digest.wrapping_sub(reply.digest());
        }
        if dropped > 0 {
            self.page_mut(page).drain(..dropped);
            (self.bytes, self.digest) = (self.bytes - dropped, digest);
        }
        dropped > 0
    }

    fn records(&self, page: usize) -> &[u8] {
        self.pages.get(page).map_or(&[], |records| &records[..])
    }

    fn page_mut(&mut self, page: usize) -> &mut Vec<u8> {
        if self.pages.is_empty() {
            self.pages = std::iter::repeat_n(Arc::default(), PAGES).collect();
        }
        Arc::make_mut(&mut self.pages[page])
    }
}
