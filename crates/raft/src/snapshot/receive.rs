//! Receives a snapshot in chunks: each is checked, restored and written as it arrives, so that
//! nothing is held twice. One transfer at a time; a newer one replaces it. A transfer outlasts its connection, and a
//! repeated frame gets its answer again.
//!
//! If the present machine is large, the chunks are only checked and written, and `replace` loads the file.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use openraft::Raft;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task;
use raftcache_base::transport::PeerRefusal;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::LogKey;
use raftcache_storage::health::Reporter;
use raftcache_storage::snapshot::files::{self, SnapshotEpoch, SnapshotFiles, SnapshotWriter};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use crate::apply::applied_machine::SharedMachine;
use crate::apply::deferred_drop::drop_elsewhere;
use crate::apply::state_machine::{Restorer, StateMachine};
use crate::apply::state_store::StateStore;
use crate::formats::frame_codec::{decode, encode};
use crate::log::store::LogStore;
use crate::network::NetworkContext;
use crate::replica::ReplicaDeps;
use crate::replication::copies::Copies;
use crate::safeguards::RaftSafeguards as _;
use crate::snapshot::data::{SnapshotData, SnapshotOf};
use crate::snapshot::install::{follows, log_time_grows};
use crate::snapshot::meta::encode_meta;
use crate::snapshot::send::{RESUME_WITHIN, SnapshotFrame, decode_frame};
use crate::tier::cold_streams::{new_restorer, spill};
use crate::tier::residency::Residency;
use crate::types::{SnapshotMeta, TypeConfig, Vote, term_of};

struct Incoming<M: StateMachine> {
    id: u64,
    next: u64,
    received_bytes: u64,
    advanced_at: Instant,
    vote: Vote,
    meta: SnapshotMeta,
    /// `None` if two machines would exceed the budget.
    restorer: Option<M::Restorer>,
    writer: SnapshotWriter,
}

struct ReceiverState<M: StateMachine> {
    incoming: Option<Incoming<M>>,
    /// The id of the transfer that has just been installed, and the answer to its `End`.
    installed: Option<(u64, Bytes)>,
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
    state: Arc<Mutex<ReceiverState<M>>>,
    copies: Arc<Copies>,
    /// A snapshot is being installed.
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
        context: &NetworkContext,
    ) -> Self {
        let ReplicaDeps { files, storage, residency, .. } = deps.clone();
        SnapshotReceiver {
            key,
            life,
            files,
            machine,
            log: context.log.clone(),
            storage,
            residency,
            state: Arc::new(Mutex::new(ReceiverState { incoming: None, installed: None })),
            copies: Arc::clone(&context.copies),
            installs: AtomicBool::new(false),
        }
    }

    /// True while a snapshot is being installed: the log may be cut already.
    pub(crate) fn installs(&self) -> bool {
        self.installs.load(Ordering::Acquire)
    }

    /// Frees the memory and the file of a transfer whose leader was deposed or has given up: its end may never come,
    /// nor another transfer in its place (INV-8).
    pub(crate) fn drop_abandoned(&self) {
        // While a frame is served the transfer is not broken off.
        let Ok(mut state) = self.state.try_lock() else { return };
        let Some(transfer) = &state.incoming else { return };
        let is_outvoted = self.log.votes_above(&transfer.vote);
        if is_outvoted || now() - transfer.advanced_at > 2 * RESUME_WITHIN {
            self.discard(state.incoming.take(), is_outvoted);
        }
    }

    fn discard(&self, transfer: Option<Incoming<M>>, is_outvoted: bool) {
        let Some(transfer) = transfer else { return };
        if is_outvoted {
            self.copies.on_restart(self.key, transfer.received_bytes, &"the leader has changed");
        }
        drop_elsewhere(&self.files, Some(Box::new(transfer)));
    }

    /// Reports a failed write and refuses the frame; the leader starts again later.
    fn not_written(&self, error: &files::Error) -> PeerRefusal {
        self.storage
            .report_transient("snapshot", &format!("snapshot received for {}: {error}", self.key));
        refuse(error)
    }

    /// Serves one frame. The work runs in a task, because a lost connection drops this call.
    pub(crate) async fn handle(
        self: &Arc<Self>,
        raft: &Raft<TypeConfig, StateStore<M>>,
        stopped: &CancellationToken,
        payload: Bytes,
    ) -> Result<Bytes, PeerRefusal> {
        let frame = decode_frame(payload).map_err(refuse)?;
        let mut state = Arc::clone(&self.state).lock_owned().await;
        let (this, raft, stopped) = (Arc::clone(self), raft.clone(), stopped.clone());
        let served = task::spawn("snapshot frame", async move {
            stopped.run_until_cancelled(Box::pin(this.serve(&raft, &mut state, frame))).await
        });
        match served.await {
            Ok(Some(Some(answer))) => answer,
            _ => Err(refuse("the replica has stopped")),
        }
    }

    async fn serve(
        &self,
        raft: &Raft<TypeConfig, StateStore<M>>,
        state: &mut ReceiverState<M>,
        (id, sequence, frame): (u64, u64, SnapshotFrame),
    ) -> Result<Bytes, PeerRefusal> {
        let ReceiverState { incoming, installed } = state;
        if incoming.as_ref().is_some_and(|present| present.id == id && sequence < present.next) {
            return Ok(Bytes::new());
        }
        match frame {
            SnapshotFrame::Begin { vote, meta } => {
                if incoming.as_ref().is_some_and(|present| present.vote > vote) {
                    return Err(refuse("a newer leader's transfer is under way"));
                }
                let is_outvoted = incoming.as_ref().is_some_and(|present| present.vote != vote);
                let begun = self.begin(id, vote, &meta).await?;
                self.discard(incoming.replace(begun), is_outvoted);
                *installed = None;
                Ok(Bytes::new())
            }
            SnapshotFrame::Chunk(chunk) => {
                let transfer = take_current(incoming, id, sequence)?;
                *incoming = Some(self.chunk(transfer, chunk).await?);
                Ok(Bytes::new())
            }
            SnapshotFrame::End => {
                if let Some((_, answer)) = installed.as_ref().filter(|(of, _)| *of == id) {
                    return Ok(answer.clone());
                }
                let transfer = take_current(incoming, id, sequence)?;
                let answer = self.install(raft, transfer).await?;
                *installed = Some((id, answer.clone()));
                Ok(answer)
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
        Ok(Incoming {
            id,
            next: 1,
            received_bytes: 0,
            advanced_at: now(),
            vote,
            meta,
            restorer,
            writer,
        })
    }

    async fn chunk(
        &self,
        mut transfer: Incoming<M>,
        chunk: Bytes,
    ) -> Result<Incoming<M>, PeerRefusal> {
        transfer.received_bytes += chunk.len() as u64;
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
        transfer.advanced_at = now();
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
        // It takes time for each key, in which the node's other groups would miss their heartbeats.
        let restorer = transfer.restorer.map(Box::new);
        let finish = move || restorer.map(|restorer| restorer.finish().map(Box::new));
        let mut machine = self.files.offload(finish).await.transpose().map_err(refuse)?;
        self.machine.free().await;
        if let Some(machine) = machine.as_mut().filter(|_| is_disabled(Safeguard::TakeOverLast)) {
            machine.take_over(&self.machine.read().machine);
        }
        if let Err(refusal) = self.check_grows(&transfer.meta, &transfer.vote, machine.as_deref()) {
            self.files.offload(move || drop(machine)).await;
            return Err(refusal);
        }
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
/// came late) is refused and leaves the present one alone. So does a frame that follows a lost one.
fn take_current<M: StateMachine>(
    incoming: &mut Option<Incoming<M>>,
    id: u64,
    sequence: u64,
) -> Result<Incoming<M>, PeerRefusal> {
    match incoming.as_ref().map(|present| (present.id, present.next)) {
        Some((present, _)) if present != id => {
            Err(refuse(format_args!("transfer {id:x} was replaced by {present:x}")))
        }
        Some((_, next)) if next != sequence => {
            Err(refuse(format_args!("frame {sequence} where {next} belongs")))
        }
        _ => incoming.take().ok_or_else(|| refuse("no transfer under way")),
    }
}
