//! Sends a snapshot file in chunks, a few in flight: the receiver's answers are the back-pressure.
//!
//! A frame without an answer is sent again, so a transfer outlasts a pause or a lost connection. A refusal ends the
//! transfer, and openraft begins another.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use openraft::errors::{StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{self, FrameKind};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::limits::SNAPSHOT_CHUNKS_IN_FLIGHT_MAX;
use raftcache_core::types::{LogKey, NodeId, ReplicaId, wire};
use raftcache_storage::snapshot::files::{SnapshotFile, SnapshotFiles};

use crate::formats::frame_codec::{addressed, decode};
use crate::network::NetworkContext;
use crate::replication::copies::CopyProgress;
use crate::runtime::random_u64;
use crate::safeguards::RaftSafeguards as _;
use crate::snapshot::meta::encode_meta;
use crate::types::{SnapshotMeta, TypeConfig, Vote};

/// Longest wait for the answer to a chunk: a lost one is noticed long before the transfer's end,
/// whose answer comes after the snapshot is installed.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(5);
/// The slowest load that is waited for. A peer may load the file only after the last chunk.
const LOAD_BYTES_PER_SECOND_MIN: u64 = 4 << 20;
/// How long a frame is sent again. The leader keeps the file and the log after it meanwhile (INV-8).
pub(crate) const RESUME_WITHIN: Duration = Duration::from_secs(120);
const RESEND_PAUSE: Duration = Duration::from_millis(100);

const BEGIN: u8 = 0;
const CHUNK: u8 = 1;
const END: u8 = 2;

/// One frame of a transfer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotFrame {
    /// Starts a transfer.
    Begin {
        /// Vote of the sending leader.
        vote: Vote,
        /// Encoded metadata.
        meta: Bytes,
    },
    Chunk(Bytes),
    /// All chunks were sent: install.
    End,
}

/// Encodes a frame of transfer `id`, the `sequence`-th.
pub fn encode_frame(id: u64, sequence: u64, frame: &SnapshotFrame) -> Bytes {
    let body = match frame {
        SnapshotFrame::Begin { meta, .. } => meta.len(),
        SnapshotFrame::Chunk(chunk) => chunk.len(),
        SnapshotFrame::End => 0,
    };
    let mut out = BytesMut::with_capacity(64 + body);
    out.put_u64_le(id);
    wire::put_varint(&mut out, sequence);
    match frame {
        SnapshotFrame::Begin { vote, meta } => {
            out.put_u8(BEGIN);
            crate::log::entry_codec::put_vote(&mut out, vote);
            out.put_slice(meta);
        }
        SnapshotFrame::Chunk(chunk) => {
            out.put_u8(CHUNK);
            out.put_slice(chunk);
        }
        SnapshotFrame::End => out.put_u8(END),
    }
    out.freeze()
}

/// Decodes a frame: transfer id, sequence and content.
pub fn decode_frame(mut input: Bytes) -> Result<(u64, u64, SnapshotFrame), wire::Error> {
    let id = wire::get_u64(&mut input, "transfer id")?;
    let sequence = wire::get_varint(&mut input, "transfer sequence")?;
    let frame = match wire::get_u8(&mut input, "snapshot frame")? {
        BEGIN => {
            let vote = crate::log::entry_codec::get_vote(&mut input)?;
            SnapshotFrame::Begin { vote, meta: input }
        }
        CHUNK => SnapshotFrame::Chunk(input),
        END => {
            wire::finish(&input, "snapshot end")?;
            SnapshotFrame::End
        }
        tag => return Err(wire::Error::Tag { what: "snapshot frame", tag: tag.into() }),
    };
    Ok((id, sequence, frame))
}

type Streaming<T> = Result<T, StreamingError<TypeConfig>>;

type FrameCall = BoxFuture<'static, Result<Bytes, transport::Error>>;

/// Why the receiver needs another transfer.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Peer(#[from] transport::Error),
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    #[error("more was written during the copy than the leader's log keeps")]
    Outdated,
}

/// Sends a stored snapshot and waits until the peer has installed or refused it.
pub async fn send_snapshot(
    context: NetworkContext,
    to: (NodeId, ReplicaId),
    vote: Vote,
    meta: &SnapshotMeta,
    file: SnapshotFile,
    timeout: Duration,
) -> Streaming<SnapshotResponse<TypeConfig>> {
    let mut transfer = Transfer {
        replica: LogKey { group: context.group, replica: to.1 },
        context,
        id: random_u64(),
        index: meta.last_log_id.map_or(0, |id| id.index),
        sequence: 0,
        timeout: timeout + Duration::from_secs(file.len / LOAD_BYTES_PER_SECOND_MIN),
        unanswered: VecDeque::new(),
        calls: VecDeque::new(),
        answered_at: None,
        progress: CopyProgress { to: to.0, total_bytes: file.len, ..CopyProgress::default() },
    };
    transfer.send(&SnapshotFrame::Begin { vote, meta: encode_meta(meta) });
    let answer = transfer.send_file(file).await.map_err(|error| {
        transfer.report_restart(&error);
        if let Error::Unreadable(error) = &error {
            tracing::error!(group = %transfer.context.group, %error, "snapshot not readable");
            transfer.context.builds.on_read_failed(error);
        }
        StreamingError::<TypeConfig>::Unreachable(Unreachable::new(&error))
    })?;
    if transfer.is_outdated() {
        transfer.report_restart(&Error::Outdated);
    }
    decode(&answer, "snapshot response")
        .map_err(|e| StreamingError::Unreachable(Unreachable::new(&e)))
}

async fn read_chunk(
    files: &SnapshotFiles,
    mut reader: SnapshotFile,
) -> io::Result<(Option<Bytes>, SnapshotFile)> {
    files.offload(move || Ok((reader.next_chunk()?, reader))).await
}

struct UnansweredFrame {
    payload: Bytes,
    chunk_bytes: u64,
    timeout: Duration,
}

struct Transfer {
    context: NetworkContext,
    /// The receiver.
    replica: LogKey,
    id: u64,
    /// The snapshot's last log index.
    index: u64,
    sequence: u64,
    timeout: Duration,
    unanswered: VecDeque<UnansweredFrame>,
    /// One for each unanswered frame.
    calls: VecDeque<FrameCall>,
    /// The time of the last answer. Before the first there is nothing to resume: the receiver may be down for long.
    answered_at: Option<Instant>,
    progress: CopyProgress,
}

impl Transfer {
    /// Returns the answer to `End`.
    async fn send_file(&mut self, mut file: SnapshotFile) -> Result<Bytes, Error> {
        while let (Some(chunk), rest) = read_chunk(&self.context.files, file).await? {
            file = rest;
            self.context.send_rate.pass(chunk.len()).await;
            self.send(&SnapshotFrame::Chunk(chunk));
            while self.calls.len() >= SNAPSHOT_CHUNKS_IN_FLIGHT_MAX {
                self.next_answer().await?;
            }
        }
        while !self.calls.is_empty() {
            self.next_answer().await?;
        }
        self.send(&SnapshotFrame::End);
        self.next_answer().await
    }

    fn send(&mut self, frame: &SnapshotFrame) {
        let payload = addressed(self.replica.replica, &encode_frame(self.id, self.sequence, frame));
        self.sequence += 1;
        let (chunk_bytes, timeout) = match frame {
            SnapshotFrame::Begin { .. } => (0, CHUNK_TIMEOUT),
            SnapshotFrame::Chunk(chunk) => (chunk.len() as u64, CHUNK_TIMEOUT),
            SnapshotFrame::End => (0, self.timeout),
        };
        let frame = UnansweredFrame { payload, chunk_bytes, timeout };
        self.calls.push_back(self.call(&frame));
        self.unanswered.push_back(frame);
    }

    fn call(&self, frame: &UnansweredFrame) -> FrameCall {
        let (node, group) = (self.progress.to, self.replica.group);
        let (payload, deadline) = (frame.payload.clone(), now() + frame.timeout);
        self.context.transport.call(node, group, FrameKind::Snapshot, payload, deadline)
    }

    /// Waits for the answer to the oldest frame.
    async fn next_answer(&mut self) -> Result<Bytes, Error> {
        let oldest = self.unanswered.pop_front().zip(self.calls.pop_front());
        let (frame, call) = oldest.expect("a frame is in flight");
        let answer = match call.await {
            Ok(answer) => {
                self.progress.elapsed += self.answered_at.map_or(Duration::ZERO, |at| now() - at);
                answer
            }
            Err(error) => self.resume(&frame, error).await?,
        };
        self.answered_at = Some(now());
        self.progress.done_bytes += frame.chunk_bytes;
        self.publish(false);
        Ok(answer)
    }

    /// Repeats `frame` alone until it is answered, and then sends the later frames again.
    async fn resume(
        &mut self,
        frame: &UnansweredFrame,
        mut error: transport::Error,
    ) -> Result<Bytes, Error> {
        self.calls.clear();
        let resumes = self.answered_at.is_some() && !is_disabled(Safeguard::ResumeCopy);
        let deadline = now() + RESUME_WITHIN;
        while resumes && now() < deadline && !matches!(error, transport::Error::Refused { .. }) {
            if self.is_outdated() {
                return Err(Error::Outdated);
            }
            self.publish(true);
            tokio::time::sleep(RESEND_PAUSE).await;
            let call = self.call(frame);
            match call.await {
                Ok(answer) => {
                    self.calls = self.unanswered.iter().map(|later| self.call(later)).collect();
                    return Ok(answer);
                }
                Err(next) => error = next,
            }
        }
        Err(error.into())
    }

    /// Whether entries after the snapshot are purged.
    fn is_outdated(&self) -> bool {
        self.context.log.purged_index() > self.index
    }

    fn publish(&self, is_interrupted: bool) {
        let progress = CopyProgress { is_interrupted, ..self.progress };
        self.context.copies.sending.lock().insert(self.id, progress);
    }

    fn report_restart(&self, why: &Error) {
        if self.answered_at.is_some() {
            self.context.copies.on_restart(self.replica, self.progress.done_bytes, why);
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.context.copies.sending.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These bytes belong to level 1.
    #[test]
    fn golden_bytes() {
        let (vote, meta) = (Vote::new_committed(4, ReplicaId(2)), Bytes::from_static(b"m"));
        let frames = [
            (SnapshotFrame::Begin { vote, meta }, "000402016d"),
            (SnapshotFrame::Chunk(Bytes::from_static(b"c")), "0163"),
            (SnapshotFrame::End, "02"),
        ];
        for (frame, golden) in frames {
            let bytes = encode_frame(7, 300, &frame);
            assert_eq!(wire::hex(&bytes), format!("0700000000000000ac02{golden}"));
            assert_eq!(decode_frame(bytes), Ok((7, 300, frame)));
        }
    }
}
