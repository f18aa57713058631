//! The pops whose node has not confirmed yet that their replies have left (docs/adr/0023-blocking.md). Their
//! elements are in the remembered replies.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::types::commands::PutBack;
use crate::types::slot::slot_of;
use crate::types::wire::{Error, get_varint, put_varint};
use crate::types::{RequestId, Slot, SlotSet};

/// The tag in snapshots and migrations, from level 5 on.
pub const RECORD_UNCONFIRMED_POP: u8 = 31;
/// Counted for each pop besides its record.
const POP_OVERHEAD_BYTES: usize = 192;

/// The pops of one request from one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnconfirmedPop {
    /// Orders the pops of a key.
    pub version: u64,
    pub put_back: PutBack,
}

impl UnconfirmedPop {
    pub fn to_record(&self) -> Bytes {
        let mut out = BytesMut::from(&[RECORD_UNCONFIRMED_POP][..]);
        put_varint(&mut out, self.version);
        self.put_back.put(&mut out);
        out.freeze()
    }

    /// Reads a record after its tag.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Ok(UnconfirmedPop {
            version: get_varint(input, "unconfirmed pop")?,
            put_back: PutBack::get(input)?,
        })
    }
}

type PopName = (RequestId, Slot, Bytes);

fn name_of(put_back: &PutBack) -> PopName {
    (put_back.id, slot_of(&put_back.key), put_back.key.clone())
}

#[derive(Clone, Debug, Default)]
pub struct UnconfirmedPops {
    pops: BTreeMap<PopName, UnconfirmedPop>,
    /// Invariant: the sum of their logical bytes.
    bytes: usize,
    /// Invariant: the wrapping sum of the hashes of their records.
    digest: u64,
}

impl UnconfirmedPops {
    pub fn iter(&self) -> impl Iterator<Item = &UnconfirmedPop> {
        self.pops.values()
    }

    pub fn of_slots(&self, slots: &SlotSet) -> impl Iterator<Item = &UnconfirmedPop> {
        self.pops.iter().filter(move |((_, slot, _), _)| slots.contains(*slot)).map(|(_, pop)| pop)
    }

    pub fn insert(&mut self, pop: UnconfirmedPop) {
        self.remove(&pop.put_back);
        let record = pop.to_record();
        self.bytes += POP_OVERHEAD_BYTES + record.len();
        self.digest = self.digest.wrapping_add(xxh3_64(&record));
        self.pops.insert(name_of(&pop.put_back), pop);
    }

    /// False if the pop was not among them.
    pub fn remove(&mut self, put_back: &PutBack) -> bool {
        self.remove_named(&name_of(put_back))
    }

    fn remove_named(&mut self, name: &PopName) -> bool {
        let Some(pop) = self.pops.remove(name) else { return false };
        let record = pop.to_record();
        self.bytes -= POP_OVERHEAD_BYTES + record.len();
        self.digest = self.digest.wrapping_sub(xxh3_64(&record));
        true
    }

    fn names_of(&self, id: RequestId, slot: Slot) -> impl Iterator<Item = &PopName> {
        let names = self.pops.range((id, slot, Bytes::new())..).map(|(name, _)| name);
        names.take_while(move |name| (name.0, name.1) == (id, slot))
    }

    /// The number of keys in one slot from which a request has popped.
    pub fn count(&self, id: RequestId, slot: Slot) -> usize {
        self.names_of(id, slot).count()
    }

    /// Removes the pops of a request from the keys of one slot.
    pub fn confirm(&mut self, id: RequestId, slot: Slot) {
        for name in Vec::from_iter(self.names_of(id, slot).cloned()) {
            self.remove_named(&name);
        }
    }

    pub fn remove_slots(&mut self, slots: &SlotSet) {
        for name in Vec::from_iter(self.of_slots(slots).map(|pop| name_of(&pop.put_back))) {
            self.remove_named(&name);
        }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// 0 without pops, as below level 5.
    pub fn digest(&self) -> u64 {
        self.digest
    }
}
