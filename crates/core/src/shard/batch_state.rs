//! A shard's replicated state of cross-shard batches, and its form in snapshots and digests.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::batch_ledger::CommitLedger;
use super::digest::fold;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::batch_commit::CommitId;
use crate::types::commands::Prepare;
use crate::types::commands::fields::get_count;
use crate::types::limits::TRANSFER_PAGE_BYTES;
use crate::types::slot::slot_of;
use crate::types::wire::{Error, finish, get_varint, put_bytes, put_varint};
use crate::types::{Command, SlotSet};

/// Tag of a piece of the encoded state among the records of a snapshot.
pub(super) const RECORD_BATCH_PIECE: u8 = 41;
const WHAT: &str = "prepared batch";

/// How far a committed batch has come with a swap of databases.
#[derive(Clone, Copy, Debug)]
pub(super) struct SwapProgress {
    /// The index of the swap among the batch's writes. The earlier ones have run.
    pub(super) write: usize,
    /// The first position of the keyspace that was not visited.
    pub(super) position: u32,
    /// Keys with a higher version have moved already.
    pub(super) began_version: u64,
}

#[derive(Debug)]
pub(super) struct PreparedCommit {
    pub(super) prepare: Arc<Prepare>,
    pub(super) locked: SlotSet,
    /// The shard's last version before the reserved ones.
    pub(super) settled_version: u64,
    /// The limit that the overlay had. A new lock lowers that of the shard.
    pub(super) collection_bytes_max: u64,
    /// By this much `Machine::extend_locks` has extended the locks of keys since.
    pub(super) guessed_ms: u64,
    /// `None` until the batch is decided.
    pub(super) progress: Option<SwapProgress>,
    /// The encoded `prepare` and its hash. Few batches stay long enough to need them.
    encoded: OnceLock<(Bytes, u64)>,
    /// The keys of its writes, once they are needed; `None` with a flush or a swap.
    used_keys: OnceLock<Option<BTreeSet<Bytes>>>,
}

impl PreparedCommit {
    pub(super) fn new(
        prepare: Arc<Prepare>,
        settled_version: u64,
        collection_bytes_max: u64,
    ) -> Self {
        let (body, encoded) = (&prepare.body, OnceLock::new());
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
        PreparedCommit {
            prepare,
            locked,
            settled_version,
            collection_bytes_max,
            guessed_ms: 0,
            progress: None,
            encoded,
            used_keys: OnceLock::new(),
        }
    }

    /// Whether one of its writes may read or change the key.
    pub(super) fn uses(&self, key: &[u8]) -> bool {
        let commands = || self.prepare.body.writes().map(|write| &write.command);
        let keys = self.used_keys.get_or_init(|| {
            let all_have_keys = commands().all(|command| command.key().is_some());
            all_have_keys.then(|| commands().flat_map(Command::keys).cloned().collect())
        });
        keys.as_ref().is_none_or(|keys| keys.contains(key))
    }

    /// Keeps the bytes that `prepare` was decoded from. Its values share them, and a snapshot then copies nothing under the
    /// machine's lock.
    pub(super) fn keep_encoded(&self, bytes: Bytes) {
        self.encoded.get_or_init(|| with_hash(bytes));
    }

    fn encoded(&self) -> &(Bytes, u64) {
        self.encoded.get_or_init(|| {
            let mut out = BytesMut::new();
            self.prepare.encode(&mut out);
            with_hash(out.freeze())
        })
    }
}

fn with_hash(bytes: Bytes) -> (Bytes, u64) {
    let hash = xxh3_64(&bytes);
    (bytes, hash)
}

#[derive(Debug, Default)]
pub(super) struct CommitState {
    pub(super) ledger: CommitLedger,
    /// Invariant: the ledger's undecided batches in its order, with disjoint locks; or only a committed one with `progress`.
    pub(super) prepared: Vec<PreparedCommit>,
    /// The writes of a batch are running, and no limit may refuse them. False between commands.
    pub(super) is_committing: bool,
}

impl CommitState {
    pub(super) fn get(&self, batch: CommitId) -> Option<&PreparedCommit> {
        self.prepared.iter().find(|one| one.prepare.batch == batch)
    }

    pub(super) fn take(&mut self, batch: CommitId) -> Option<PreparedCommit> {
        let at = self.prepared.iter().position(|one| one.prepare.batch == batch)?;
        Some(self.prepared.remove(at))
    }

    /// All but the `Prepare` records. `None` before the first batch, so that levels 1 and 2 keep their bytes.
    fn encoded_head(&self) -> Option<Bytes> {
        (self.ledger != CommitLedger::default()).then(|| {
            let mut out = BytesMut::new();
            self.ledger.encode(&mut out);
            for prepared in &self.prepared {
                put_varint(&mut out, prepared.settled_version);
                put_varint(&mut out, prepared.collection_bytes_max);
                put_varint(&mut out, prepared.guessed_ms);
                if let Some(SwapProgress { write, position, began_version }) = prepared.progress {
                    for number in [write as u64, position.into(), began_version] {
                        put_varint(&mut out, number);
                    }
                }
            }
            out.freeze()
        })
    }

    /// 0 before the first batch.
    pub(super) fn digest(&self) -> u64 {
        let prepared = self.prepared.iter().map(|one| one.encoded().1).fold(0, u64::wrapping_add);
        self.encoded_head().map_or(0, |head| fold(&[xxh3_64(&head), prepared]))
    }

    /// The encoded state, in pieces for `piece_record`.
    pub(super) fn export(&self) -> VecDeque<Bytes> {
        let mut pieces = VecDeque::from_iter(self.encoded_head());
        for prepared in &self.prepared {
            let all = &prepared.encoded().0;
            pieces.extend(all.chunks(TRANSFER_PAGE_BYTES).map(|piece| all.slice_ref(piece)));
        }
        pieces
    }

    /// Reads the joined pieces.
    pub(super) fn import(mut pieces: Bytes) -> Result<Self, Error> {
        let (mut state, input) = (CommitState::default(), &mut pieces);
        if !input.is_empty() {
            state.ledger = CommitLedger::decode(input)?;
        }
        let undecided = state.ledger.undecided().len();
        let mut heads = Vec::new();
        for _ in 0..undecided.max(usize::from(!input.is_empty())) {
            let (version, bytes_max) = (get_varint(input, WHAT)?, get_varint(input, WHAT)?);
            let guessed_ms = get_varint(input, WHAT)?;
            let progress = match undecided {
                1.. => None,
                0 => Some(SwapProgress {
                    write: get_count(input, WHAT, u32::MAX as usize)?,
                    position: get_count(input, WHAT, u32::MAX as usize)? as u32,
                    began_version: get_varint(input, WHAT)?,
                }),
            };
            heads.push((version, bytes_max, guessed_ms, progress));
        }
        for (version, bytes_max, guessed_ms, progress) in heads {
            let encoded = input.clone();
            let mut prepared =
                PreparedCommit::new(Arc::new(Prepare::decode(input)?), version, bytes_max);
            (prepared.guessed_ms, prepared.progress) = (guessed_ms, progress);
            prepared.keep_encoded(encoded.slice(..encoded.len() - input.len()));
            state.prepared.push(prepared);
        }
        finish(input, WHAT).map(|()| state)
    }
}

pub(super) fn piece_record(piece: &[u8]) -> Bytes {
    let mut out = BytesMut::from(&[RECORD_BATCH_PIECE][..]);
    put_bytes(&mut out, piece);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::batch_commit::{CommitDecision, Participant};
    use crate::types::commands::PrepareBody;
    use crate::types::{Generation, RoutingEpoch, ShardId, Slot, wire};

    #[test]
    fn golden_bytes() {
        let [earlier, batch] = [1, 2].map(|counter| CommitId { seed: 1, counter });
        let participants =
            Vec::from([4, 5].map(|n| Participant { shard: ShardId(n), generation: Generation(1) }));
        let mut ledger = CommitLedger::default();
        ledger.prepare(earlier, &participants, &[], None).unwrap();
        assert!(ledger.finish(earlier, CommitDecision::Commit { witness: None }));
        ledger.prepare(batch, &participants, &[], None).unwrap();
        ledger.record_losses(batch, &[ShardId(5)]);
        let body = PrepareBody {
            after_index: 7,
            log_time_ms: 8,
            last_version: 9,
            slots: [Slot(5)].into_iter().collect(),
            growth_bytes: 10,
            growth_keys: 11,
            is_long: true,
            ..PrepareBody::default()
        };
        let prepare = Prepare { batch, participants, epoch: RoutingEpoch(3), body };
        let mut prepared = PreparedCommit::new(Arc::new(prepare), 6, 12);
        prepared.guessed_ms = 13;
        let state = CommitState { ledger, prepared: vec![prepared], is_committing: false };
        let golden = [
            "2943 02 0401ID01 0501ID01 01 ID02 0204010501 0105 060c0d",
            "2922 ID02 0204010501 03 07080009 010500 0a0b01 00",
        ];
        let seed = format!("01{}", "00".repeat(15));
        let pieces = Vec::from(state.export());
        assert_eq!(
            Vec::from_iter(pieces.iter().map(|piece| wire::hex(&piece_record(piece)))),
            golden.map(|text| text.replace("ID", &seed).replace(' ', ""))
        );
        assert_eq!(CommitState::import(pieces.concat().into()).unwrap().export(), pieces);
    }
}
