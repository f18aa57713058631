//! Receives a snapshot in chunks: each is checked, restored and written as it arrives, so that
//! nothing is held twice. One transfer at a time; a newer one replaces it.
//!
//! If the present machine is large, the chunks are only checked and written, and `replace` loads the file.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use openraft::Raft;
use raftcache_base::transport::PeerRefusal;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::LogKey;
use raftcache_storage::health::Reporter;
use raftcache_storage::snapshot::files::{self, SnapshotEpoch, SnapshotFiles, SnapshotWriter};
use tokio::sync::Mutex;

use crate::apply::applied_machine::SharedMachine;
use crate::apply::deferred_drop::drop_elsewhere;
use crate::apply::state_machine::{Restorer, StateMachine};
use crate::apply::state_store::StateStore;
use crate::formats::frame_codec::{decode, encode};
use crate::log::store::LogStore;
use crate::replica::ReplicaDeps;
use crate::snapshot::data::{SnapshotData, SnapshotOf};
use crate::snapshot::install::{follows, log_time_grows};
use crate::snapshot::meta::encode_meta;
use crate::snapshot::send::{SnapshotFrame, decode_frame};
use crate::tier::cold_streams::{new_restorer, spill};
use crate::tier::residency::Residency;
use crate::types::{SnapshotMeta, TypeConfig, Vote, term_of};

struct Incoming<M: StateMachine> {
    id: u64,
    next: u64,
    vote: Vote,
    meta: SnapshotMeta,
    /// `None` if two machines would exceed the budget.
    restorer: Option<M::Restorer>,
    writer: SnapshotWriter,
}

/// The receiving side of one replica.
pub struct SnapshotReceiver<M: StateMachine> {
    key: LogKey,
    life: SnapshotEpoch,
    files: Arc<SnapshotFiles>,
    machine: SharedMachine<M>,
    log: LogStore,
    storage: Reporter,
    residency: Option<Arc<Residency>>,
    /// A tokio lock: it is held while a chunk is written, and it is fair, so frames that arrived in
    /// order are handled in order.
    incoming: Mutex<Option<Incoming<M>>>,
    /// A snapshot is being installed. Stays true if the call was dropped meanwhile: openraft goes on.
    installs: AtomicBool,
}

fn refuse(what: impl std::fmt::Display) -> PeerRefusal {
    PeerRefusal(format!("snapshot: {what}"))
}

impl<M: StateMachine> SnapshotReceiver<M> {
    pub(crate) fn new(
        (key, life): (LogKey, SnapshotEpoch),
        deps: &ReplicaDeps,
        machine: SharedMachine<M>,
        log: LogStore,
    ) -> Self {
        let ReplicaDeps { files, storage, residency, .. } = deps.clone();
        let (incoming, installs) = (Mutex::new(None), AtomicBool::new(false));
        SnapshotReceiver { key, life, files, machine, log, storage, residency, incoming, installs }
    }

    /// True while a snapshot is being installed: the log may be cut already.
    pub(crate) fn installs(&self) -> bool {
        self.installs.load(Ordering::Acquire)
    }

    /// Frees the memory and the file of a transfer whose leader was deposed: its end may never come, nor another
    /// transfer in its place (INV-8).
    pub(crate) fn drop_outvoted(&self) {
        // While a frame is served the transfer is not broken off.
        let Ok(mut incoming) = self.incoming.try_lock() else { return };
        let outvoted = incoming.take_if(|transfer| self.log.votes_above(&transfer.vote));
        drop_elsewhere(&self.files, outvoted.map(|transfer| Box::new(transfer) as Box<dyn Send>));
    }

    /// Reports a failed write and refuses the frame; the leader starts again later.
    fn not_written(&self, error: &files::Error) -> PeerRefusal {
        self.storage
            .report_transient("snapshot", &format!("snapshot received for {}: {error}", self.key));
        refuse(error)
    }

    /// Serves one frame.
    pub(crate) async fn handle(
        &self,
        raft: &Raft<TypeConfig, StateStore<M>>,
        payload: Bytes,
    ) -> Result<Bytes, PeerRefusal> {
        let (id, sequence, frame) = decode_frame(payload).map_err(refuse)?;
        let mut incoming = self.incoming.lock().await;
        match frame {
            SnapshotFrame::Begin { vote, meta } => {
                if incoming.as_ref().is_some_and(|transfer| transfer.vote > vote) {
                    return Err(refuse("a newer leader's transfer is under way"));
                }
                *incoming = Some(self.begin(id, vote, &meta).await?);
                Ok(Bytes::new())
            }
            SnapshotFrame::Chunk(chunk) => {
                let transfer = take_current(&mut incoming, id, sequence)?;
                *incoming = Some(self.chunk(transfer, chunk).await?);
                Ok(Bytes::new())
            }
            SnapshotFrame::End => {
                let transfer = take_current(&mut incoming, id, sequence)?;
                self.install(raft, transfer).await
            }
        }
    }

    async fn begin(&self, id: u64, vote: Vote, meta: &[u8]) -> Result<Incoming<M>, PeerRefusal> {
        let meta = decode(meta, "snapshot metadata").map_err(refuse)?;
        let (files, key, life) = (Arc::clone(&self.files), self.key, self.life);
        let begun = self.files.offload(move || files.begin(key, life, "received")).await;
        let writer = begun.map_err(|error| self.not_written(&error))?;
        let budget = self.log.snapshot_memory_bytes();
        let fits = budget.is_none_or(|budget| self.machine.live_bytes() <= budget);
        let restorer = fits.then(|| new_restorer(self.residency.as_ref()));
        Ok(Incoming { id, next: 1, vote, meta, restorer, writer })
    }

    async fn chunk(
        &self,
        mut transfer: Incoming<M>,
        chunk: Bytes,
    ) -> Result<Incoming<M>, PeerRefusal> {
        let kept = self.files.offload(move || {
            let written = transfer.writer.append_chunk(chunk.clone());
            let restored = match &mut transfer.restorer {
                Some(restorer) => restorer.push(chunk),
                None => <M::Restorer as Restorer>::check(chunk),
            };
            transfer.next += 1;
            (written, restored, transfer)
        });
        let (written, restored, mut transfer) = kept.await;
        written.map_err(|error| self.not_written(&error))?;
        restored.map_err(refuse)?;
        let values = transfer.restorer.as_mut().map(Restorer::take_new_values);
        spill(self.residency.as_ref(), values.unwrap_or_default()).await.map_err(refuse)?;
        Ok(transfer)
    }

    /// Refuses snapshots that would make openraft panic and that no leader of this group sends: one from beyond its
    /// leader's term, or one that contradicts the entries committed here.
    fn check_grows(
        &self,
        meta: &SnapshotMeta,
        vote: &Vote,
        machine: Option<&M>,
    ) -> Result<(), PeerRefusal> {
        let last = meta.last_log_id.ok_or_else(|| refuse("it holds nothing"))?;
        let term = vote.leader_id.term;
        if term_of(&last) > term {
            return Err(refuse(format_args!("{last} is beyond its leader's term {term}")));
        }
        let committed = self.log.committed();
        let state = self.machine.read();
        follows(committed.max(state.applied), last).map_err(refuse)?;
        if let Some(machine) = machine.filter(|_| Some(last) > state.applied) {
            log_time_grows(&state.machine, machine).map_err(refuse)?;
        }
        Ok(())
    }

    async fn install(
        &self,
        raft: &Raft<TypeConfig, StateStore<M>>,
        transfer: Incoming<M>,
    ) -> Result<Bytes, PeerRefusal> {
        self.machine.free().await;
        let machine = transfer.restorer.map(|restorer| restorer.finish().map(Box::new));
        let mut machine = machine.transpose().map_err(refuse)?;
        if let Some(machine) = machine.as_mut().filter(|_| is_disabled(Safeguard::TakeOverLast)) {
            machine.take_over(&self.machine.read().machine);
        }
        self.check_grows(&transfer.meta, &transfer.vote, machine.as_deref())?;
        // All writes that need disk space come before the call to openraft, which stops the replica for good if an
        // install fails.
        let (mut writer, meta) = (Box::new(transfer.writer), encode_meta(&transfer.meta));
        let seal = move || -> Result<SnapshotData<M>, files::Error> {
            writer.seal(meta)?;
            Ok(match machine {
                Some(machine) => SnapshotData::Received { writer, machine },
                None => SnapshotData::Verified { file: Box::new(writer.open_verified()?), writer },
            })
        };
        let snapshot = self.files.offload(seal).await.map_err(|error| self.not_written(&error))?;
        let snapshot = SnapshotOf::<M> { meta: transfer.meta, snapshot };
        self.installs.store(true, Ordering::Release);
        let response = raft.install_full_snapshot(transfer.vote, snapshot).await;
        self.installs.store(false, Ordering::Release);
        Ok(encode(&response.map_err(refuse)?))
    }
}

/// The transfer that a frame belongs to. A frame of another transfer (an older leader's, or one that
/// came late) is refused and leaves the present one alone; one out of its sequence ends it.
fn take_current<M: StateMachine>(
    incoming: &mut Option<Incoming<M>>,
    id: u64,
    sequence: u64,
) -> Result<Incoming<M>, PeerRefusal> {
    match incoming.as_ref() {
        None => return Err(refuse("no transfer under way")),
        Some(present) if present.id != id => {
            let present = present.id;
            return Err(refuse(format_args!("transfer {id:x} was replaced by {present:x}")));
        }
        Some(_) => {}
    }
    let transfer = incoming.take().expect("looked at above");
    if transfer.next != sequence {
        let next = transfer.next;
        return Err(refuse(format_args!("frame {sequence} where {next} belongs")));
    }
    Ok(transfer)
}
