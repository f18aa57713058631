//! A shard's replicated state of cross-shard batches, and its form in snapshots and digests.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::batch_ledger::BatchLedger;
use super::digest::fold;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::SlotSet;
use crate::types::commands::Prepare;
use crate::types::limits::TRANSFER_PAGE_BYTES;
use crate::types::slot::slot_of;
use crate::types::wire::{Error, finish, get_varint, put_bytes, put_varint};

/// Tag of a piece of the encoded state among the records of a snapshot.
pub(super) const RECORD_BATCH_PIECE: u8 = 41;
const WHAT: &str = "prepared batch";

#[derive(Debug)]
pub(super) struct PreparedBatch {
    pub(super) prepare: Arc<Prepare>,
    pub(super) locked: SlotSet,
    /// The shard's last version before the reserved ones.
    pub(super) settled_version: u64,
    /// The limit that the overlay had. A new lock lowers that of the shard.
    pub(super) collection_bytes_max: u64,
    /// Few batches stay long enough to meet a digest.
    digest: OnceLock<u64>,
}

impl PreparedBatch {
    pub(super) fn new(
        prepare: Arc<Prepare>,
        settled_version: u64,
        collection_bytes_max: u64,
    ) -> Box<Self> {
        let (body, digest) = (&prepare.body, OnceLock::new());
        let mut locked = body.slots.clone();
        if is_disabled(Safeguard::ReadSlotsLocked) {
            let keys = body.writes().flat_map(|write| write.command.keys());
            locked = keys.map(|key| slot_of(key)).collect();
        }
        for reply in body.replies() {
            match is_disabled(Safeguard::AnchorLocked) {
                true => locked.remove(reply.anchor),
                false => locked.insert(reply.anchor),
            }
        }
        Box::new(PreparedBatch { prepare, locked, settled_version, collection_bytes_max, digest })
    }

    fn encode(&self, out: &mut BytesMut) {
        out.reserve(self.prepare.body.encoded_bytes());
        self.prepare.encode(out);
        put_varint(out, self.settled_version);
        put_varint(out, self.collection_bytes_max);
    }

    fn digest(&self) -> u64 {
        *self.digest.get_or_init(|| {
            let mut out = BytesMut::new();
            self.encode(&mut out);
            xxh3_64(&out)
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct BatchState {
    pub(super) ledger: BatchLedger,
    /// Invariant: the ledger's undecided batch.
    pub(super) prepared: Option<Box<PreparedBatch>>,
    /// The writes of a batch are running, and no limit may refuse them. False between commands.
    pub(super) is_committing: bool,
}

impl BatchState {
    /// `None` before the first batch, so that levels 1 and 2 keep their bytes.
    fn encoded_ledger(&self) -> Option<BytesMut> {
        (self.ledger != BatchLedger::default()).then(|| {
            let mut out = BytesMut::new();
            self.ledger.encode(&mut out);
            out
        })
    }

    /// 0 before the first batch.
    pub(super) fn digest(&self) -> u64 {
        let prepared = self.prepared.as_ref().map_or(0, |prepared| prepared.digest());
        self.encoded_ledger().map_or(0, |ledger| fold(&[xxh3_64(&ledger), prepared]))
    }

    /// The encoded state, in pieces for `piece_record`.
    pub(super) fn export(&self) -> VecDeque<Bytes> {
        let Some(mut out) = self.encoded_ledger() else { return VecDeque::new() };
        if let Some(prepared) = &self.prepared {
            prepared.encode(&mut out);
        }
        let all = out.freeze();
        all.chunks(TRANSFER_PAGE_BYTES).map(|piece| all.slice_ref(piece)).collect()
    }

    /// Reads the joined pieces.
    pub(super) fn import(mut pieces: Bytes) -> Result<Self, Error> {
        let (mut state, input) = (BatchState::default(), &mut pieces);
        if !input.is_empty() {
            state.ledger = BatchLedger::decode(input)?;
        }
        if state.ledger.undecided().is_some() {
            let prepare = Arc::new(Prepare::decode(input)?);
            let (version, bytes_max) = (get_varint(input, WHAT)?, get_varint(input, WHAT)?);
            state.prepared = Some(PreparedBatch::new(prepare, version, bytes_max));
        }
        finish(input, WHAT).map(|()| state)
    }
}

pub(super) fn piece_record(piece: &[u8]) -> Bytes {
    let mut out = BytesMut::from(&[RECORD_BATCH_PIECE][..]);
    put_bytes(&mut out, piece);
    out.freeze()
}
