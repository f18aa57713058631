//! The deadlines of a hash's fields, in its side tree (docs/adr/0007-eviction-and-expiry.md). A format of level 3.
//!
//! | key | value |
//! | --- | --- |
//! | deadline, field | empty |
//! | 4 bytes of the field's hash with the top bit set, field | deadline |
//!
//! A deadline is a value time in 8 big-endian bytes whose top bit is clear. So the tree begins with the fields in the
//! order of their expiry.

use xxhash_rust::xxh3::xxh3_64;

use super::element_batch::ElementBatch;
use super::forms::{Collection, CollectionRef};
use super::{Large, SideRef};
use crate::types::CollectionType;

const TIME_BYTES: usize = 8;
const TIME_MS_MAX: u64 = (u64::MAX >> 1) - 1;
/// The side tree's bytes for one deadline, besides two copies of the field.
pub(super) const DEADLINE_BYTES: usize = 2 * TIME_BYTES + size_of::<u32>();

fn key_by_time(time_ms: u64, field: &[u8]) -> Vec<u8> {
    [&time_ms.to_be_bytes(), field].concat()
}

/// The hash speeds up the search among fields with a common prefix.
fn key_by_field(field: &[u8]) -> Vec<u8> {
    [&(xxh3_64(field) as u32 | 1 << 31).to_be_bytes(), field].concat()
}

/// Splits off a time. Short bytes, which no write makes, are padded and so keep their order.
fn split_time(bytes: &[u8]) -> (u64, &[u8]) {
    let ((head, rest), mut time) = (bytes.split_at(bytes.len().min(TIME_BYTES)), [0; TIME_BYTES]);
    time[..head.len()].copy_from_slice(head);
    (u64::from_be_bytes(time), rest)
}

/// The deadlines of a hash that has some. All times of its methods are log times.
#[derive(Clone, Copy, Debug)]
pub struct FieldDeadlines<'a>(&'a Large);

impl<'a> CollectionRef<'a> {
    /// `None` unless it is a hash in which a field has a deadline.
    #[inline]
    pub fn field_deadlines(self) -> Option<FieldDeadlines<'a>> {
        let Self::Large(large) = self else { return None };
        (large.collection_type() == CollectionType::Hash && !self.side().is_empty())
            .then_some(FieldDeadlines(large))
    }
}

impl<'a> FieldDeadlines<'a> {
    fn side(self) -> SideRef<'a> {
        self.0.view().side()
    }

    /// The number of fields with a deadline.
    pub fn count(self) -> usize {
        self.side().len() / 2
    }

    fn at(self, rank: usize) -> Option<u64> {
        let time_ms = split_time(self.side().at(rank)?.0).0;
        (time_ms <= TIME_MS_MAX).then(|| self.side().log_time_ms(time_ms))
    }

    pub fn of(self, field: &[u8]) -> Option<u64> {
        let stored = self.side().get(&key_by_field(field))?;
        Some(self.side().log_time_ms(split_time(stored).0))
    }

    /// The earliest deadline, whether or not it has passed.
    pub fn first(self) -> Option<u64> {
        self.at(0)
    }

    pub fn first_after(self, log_time_ms: u64) -> Option<u64> {
        self.at(self.expired_len(log_time_ms)).filter(|next_ms| *next_ms > log_time_ms)
    }

    /// When the last field expires; `None` if one never does.
    #[inline(never)]
    pub fn emptied_at_ms(self) -> Option<u64> {
        self.at(self.0.len().checked_sub(1).filter(|last| *last < self.count())?)
    }

    /// The number of fields that have expired and are still stored.
    pub fn expired_len(self, log_time_ms: u64) -> usize {
        let time_ms = self.side().value_time_ms(log_time_ms).min(TIME_MS_MAX);
        self.side().rank(&(time_ms + 1).to_be_bytes())
    }

    /// These fields, the earliest first.
    pub(super) fn expired(self, log_time_ms: u64) -> impl Iterator<Item = &'a [u8]> {
        self.side().range(0..self.expired_len(log_time_ms)).map(|(key, _)| split_time(key).1)
    }

    /// Their ranks among all fields, in order.
    pub(super) fn expired_ranks(self, log_time_ms: u64) -> Vec<usize> {
        let mut ranks =
            Vec::from_iter(self.expired(log_time_ms).map(|field| self.0.0.find(field).0));
        ranks.sort_unstable();
        ranks
    }
}

impl ElementBatch {
    /// Adds the side records of a field that expires at this value time.
    pub fn push_field_deadline(&mut self, field: &[u8], time_ms: u64) {
        let time_ms = time_ms.min(TIME_MS_MAX);
        self.push(&key_by_time(time_ms, field), &[]);
        self.push(&key_by_field(field), &time_ms.to_be_bytes());
    }
}

impl Large {
    /// Lets the clock wait if a field that has expired in `old` would be alive again with the same deadline (INV-4).
    /// Later deadlines stay as they are.
    pub fn keeping_expired(self, old: &Large, log_time_ms: u64) -> Self {
        let Some((old, own)) = old.view().field_deadlines().zip(self.view().field_deadlines())
        else {
            return self;
        };
        let now_ms = own.side().value_time_ms(log_time_ms);
        let expired = old.side().range(0..old.expired_len(log_time_ms)).rev();
        let revived_ms = expired
            .take_while(|(key, _)| split_time(key).0 > now_ms)
            .find_map(|(key, _)| own.side().get(key).map(|_| split_time(key).0));
        match revived_ms {
            Some(time_ms) => self.with_clock(|clock| clock.waiting_at(time_ms)),
            None => self,
        }
    }
}

impl Collection {
    pub(super) fn set_field_deadline(&mut self, field: &[u8], log_time_ms: u64, ttl_ms: u64) {
        let (side, by_field) = (self.view().side(), key_by_field(field));
        // The clock of a hash that has just moved here may still wait.
        let [now_ms, end_ms] =
            [0, ttl_ms].map(|ms| side.value_time_ms(log_time_ms.saturating_add(ms)));
        let time_ms = end_ms.max(now_ms.saturating_add(1)).min(TIME_MS_MAX);
        if let Some((old_ms, _)) = side.get(&by_field).map(split_time) {
            self.side_mut().remove(&key_by_time(old_ms, field));
        }
        self.side_mut().put(&key_by_time(time_ms, field), &[]);
        self.side_mut().put(&by_field, &time_ms.to_be_bytes());
    }

    /// Returns whether the field had a deadline.
    #[inline(never)]
    pub(super) fn clear_field_deadline(&mut self, field: &[u8]) -> bool {
        let by_field = key_by_field(field);
        let Some((old_ms, _)) = self.view().side().get(&by_field).map(split_time) else {
            return false;
        };
        self.side_mut().remove(&key_by_time(old_ms, field));
        self.side_mut().remove(&by_field)
    }

    /// Removes the expired fields of a hash, the earliest first, while `may_remove` agrees. Returns their number.
    pub fn remove_expired_fields(
        &mut self,
        log_time_ms: u64,
        mut may_remove: impl FnMut(&[u8]) -> bool,
    ) -> usize {
        let Some(deadlines) = self.view().field_deadlines() else { return 0 };
        let expired = deadlines.expired(log_time_ms).take_while(|field| may_remove(field));
        let fields = Vec::from_iter(expired.map(<[u8]>::to_vec));
        self.side_mut().remove_range(0..fields.len());
        for field in &fields {
            self.side_mut().remove(&key_by_field(field));
            self.remove(field);
        }
        fields.len()
    }
}
