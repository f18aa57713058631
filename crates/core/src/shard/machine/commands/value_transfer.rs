//! `TransferValue`: the source lends a large value, and the target receives it (docs/adr/0015-large-requests.md).

use std::sync::Arc;

use bytes::Bytes;

use crate::collection::Large;
use crate::shard::digest::fold;
use crate::shard::incoming_values::IncomingValue;
use crate::shard::machine::Machine;
use crate::shard::machine::budgets::call_budget::collection_too_large;
use crate::shard::machine::capacity::evict::Footprint;
use crate::shard::shared_values::{LentValue, SharedValues};
use crate::testing::probe::{Probe, reached};
use crate::types::commands::{TransferValue, ValueOrigin, ValuePage};
use crate::types::limits::{VALUE_TRANSFER_IDLE_MS_MAX, VALUE_TRANSFERS_MAX};
use crate::types::{CollectionType, Command, Refusal, Reply, Version};

/// The id of the incoming value that a write stores.
fn base_of(command: &Command) -> Option<u64> {
    let Command::PutValue(put) = command else { return None };
    put.value.base()
}

impl Machine {
    /// Lets this replica use the values that its node has built already.
    pub fn share_values(&mut self, values: Arc<SharedValues>) {
        self.shared_values = Some(values);
    }

    /// Whether log time must advance, so that an abandoned transfer expires.
    #[inline]
    pub fn has_transfers(&self) -> bool {
        !self.lent.is_empty() || !self.uploads.incoming.is_empty()
    }

    /// A replica that was restored from a snapshot since the `Lend` has none.
    pub fn lent_value(&self, id: u64) -> Option<Arc<LentValue>> {
        self.lent.iter().map(|(value, _)| value).find(|value| value.id == id).cloned()
    }

    /// The value of a transfer whose last page is logged.
    pub(in crate::shard::machine) fn received_value(&self, id: u64) -> Option<&Large> {
        let value = self.uploads.incoming.iter().find(|value| value.id == id)?;
        value.next.is_none().then_some(&value.tree)
    }

    /// False if the write names a transferred value that is not here.
    pub(super) fn has_base_of(&self, command: &Command) -> bool {
        base_of(command).is_none_or(|id| self.received_value(id).is_some())
    }

    pub(super) fn transfer_value(&mut self, step: &TransferValue) -> Reply {
        match step {
            TransferValue::Lend { origin, nonce } => return self.lend(origin, *nonce),
            TransferValue::Receive { id, page, copy_to } => {
                return self.receive(*id, page, copy_to.as_ref()).unwrap_or_else(Reply::Refused);
            }
            TransferValue::Renew(id) => {
                self.set_transfer_deadline(*id, self.transfer_deadline_ms())
            }
            TransferValue::Release(id) => {
                self.set_transfer_deadline(*id, self.log_time_ms);
                self.expire_transfers();
            }
        }
        Reply::Done
    }

    fn transfer_deadline_ms(&self) -> u64 {
        self.log_time_ms.saturating_add(VALUE_TRANSFER_IDLE_MS_MAX)
    }

    fn set_transfer_deadline(&mut self, id: u64, deadline_ms: u64) {
        for (_, lent_until_ms) in self.lent.iter_mut().filter(|(value, _)| value.id == id) {
            *lent_until_ms = deadline_ms;
        }
        for value in self.uploads.incoming.iter_mut().filter(|value| value.id == id) {
            value.deadline_ms = deadline_ms;
        }
    }

    #[cold]
    pub(in crate::shard::machine) fn expire_transfers(&mut self) {
        let now_ms = self.log_time_ms;
        let expired = self.lent.extract_if(.., |(_, deadline_ms)| *deadline_ms <= now_ms);
        self.garbage.trees.extend(expired.map(|(value, _)| value.tree.clone()));
        // INV-9: `Finish` cannot refuse, so the value of a prepared write stays.
        let is_prepared = |id| {
            let mut writes = self.batches.prepared.iter().flat_map(|of| of.prepare.body.writes());
            writes.any(|write| base_of(&write.command) == Some(id))
        };
        let is_due =
            |value: &mut IncomingValue| value.deadline_ms <= now_ms && !is_prepared(value.id);
        self.garbage
            .trees
            .extend(self.uploads.incoming.extract_if(.., is_due).map(|value| value.tree));
    }

    pub(in crate::shard::machine) fn tree_at(&self, origin: &ValueOrigin) -> Option<&Large> {
        match origin {
            ValueOrigin::Key(key) => self.live_entry(key)?.tree(),
            ValueOrigin::Received(id) => self.received_value(*id),
        }
    }

    fn lend(&mut self, origin: &ValueOrigin, nonce: u64) -> Reply {
        if let ValueOrigin::Key(key) = origin
            && let Some(refusal) = self.not_owned(key)
        {
            return Reply::Refused(refusal);
        }
        let Some(tree) = self.tree_at(origin).cloned() else {
            return Reply::NotFound;
        };
        // A repeated step may find other contents, which must get another id.
        let id = fold(&[nonce, tree.digest()]);
        let value = Arc::new(LentValue::new(id, self.keyspace.seed(), tree));
        if let Some(shared) = &self.shared_values {
            shared.lent.add(&value);
        }
        if self.lent.len() == VALUE_TRANSFERS_MAX {
            self.garbage.trees.push(self.lent.remove(0).0.tree.clone());
        }
        self.lent.push((value, self.transfer_deadline_ms()));
        Reply::Integer { version: Version(0), value: id.cast_signed() }
    }

    fn receive(
        &mut self,
        id: u64,
        page: &ValuePage,
        copy_to: Option<&Bytes>,
    ) -> Result<Reply, Refusal> {
        let at = match self.uploads.incoming.iter().position(|value| value.id == id) {
            Some(at) => at,
            None if page.number == 0 => self.add_incoming(id, page, copy_to)?,
            None => return Ok(Reply::NotFound),
        };
        let (seed, value) = (self.keyspace.seed(), &mut self.uploads.incoming[at]);
        match value.next {
            Some(next) if next == page.number => {}
            Some(next) if next < page.number => return Ok(Reply::NotFound),
            _ => return Ok(Reply::Done),
        }
        value.next = (!page.is_last).then(|| page.number.saturating_add(1));
        if value.tree.digest() == value.digest {
            return Ok(Reply::Done);
        }
        // At each page, because the node's replica of the source may lag.
        let wanted = (id, seed, value.digest);
        let is_wanted = |lent: &LentValue| (lent.id, lent.seed, lent.tree.digest()) == wanted;
        if let Some(lent) = self.shared_values.as_ref().and_then(|all| all.lent.find(is_wanted)) {
            reached(Probe::ValueShared);
            self.garbage.trees.push(std::mem::replace(&mut value.tree, lent.tree.clone()));
        } else if value.tree.absorb(&page.bytes).ok() != Some(page.is_last) {
            self.garbage.trees.push(self.uploads.incoming.remove(at).tree);
            return Ok(Reply::NotFound);
        }
        Ok(Reply::Done)
    }

    /// Returns the position of the new value. After `EntryFull`, the request is retried.
    fn add_incoming(
        &mut self,
        id: u64,
        page: &ValuePage,
        copy_to: Option<&Bytes>,
    ) -> Result<usize, Refusal> {
        let ValuePage { digest, logical_bytes, .. } = *page;
        collection_too_large(&[], logical_bytes, self.collection_bytes_max())
            .map_or(Ok(()), Err)?;
        let added = Footprint::in_memory(self.growth_of_page(page, copy_to), 0);
        if added.bytes > 0
            && self.eviction().policy.protects_keys()
            && !self.protected().plus(added).fits(self.footprint_max())
        {
            return Err(Refusal::OutOfMemory);
        }
        let bytes_max = self.shared_bytes().min(self.unspillable_max());
        let sizes = self.uploads.incoming.iter().map(|value| value.logical_bytes);
        if sizes.len() == VALUE_TRANSFERS_MAX
            || sizes.fold(logical_bytes, u64::saturating_add) > bytes_max
        {
            return Err(Refusal::EntryFull);
        }
        self.uploads.incoming.push(IncomingValue {
            id,
            digest,
            logical_bytes,
            next: Some(0),
            deadline_ms: self.transfer_deadline_ms(),
            // The first page sets the type.
            tree: Large::empty(CollectionType::List, self.keyspace.seed()),
        });
        Ok(self.uploads.incoming.len() - 1)
    }

    /// The first page of a copy asks for the quota that its commit will need.
    fn growth_of_page(&self, page: &ValuePage, copy_to: Option<&Bytes>) -> u64 {
        let Some(key) = copy_to.filter(|_| page.number == 0) else { return 0 };
        let replaced = self.live_entry(key).map_or(0, |entry| entry.bytes());
        page.logical_bytes.min(self.shared_bytes()).saturating_sub(replaced)
    }

    pub(in crate::shard::machine) fn growth_of_transfer(&self, step: &TransferValue) -> u64 {
        let TransferValue::Receive { page, copy_to, .. } = step else { return 0 };
        self.growth_of_page(page, copy_to.as_ref())
    }
}
