//! Uploads and downloads of one object, with a few blocks in memory.

use std::collections::VecDeque;
use std::io;

use bytes::{Buf as _, Bytes};
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::path::Path;
use object_store::{GetOptions, GetRange, MultipartId, ObjectStore as _, ObjectStoreExt as _};
use raftcache_storage::disk::FileReader;

use super::NewFile;
use super::s3_client::{S3Client, S3Request};

/// Bytes of one request. S3 wants at least 5 MiB in each block of an upload but the last.
const BLOCK_BYTES: usize = 8 << 20;
/// S3 takes 10,000 blocks, so their size doubles after this many. An object may then have 484 GiB.
const BLOCKS_PER_DOUBLING: usize = 2_000;
const IN_FLIGHT_MAX: usize = 3;

#[derive(Debug)]
pub(super) struct S3Upload {
    client: S3Client,
    path: Path,
    block: Vec<u8>,
    /// Set from the first full block until the commit.
    multipart: Option<MultipartId>,
    in_flight: VecDeque<S3Request<PartId>>,
    sent: Vec<PartId>,
}

impl S3Upload {
    pub(super) fn new(client: S3Client, path: Path) -> Self {
        let (block, in_flight, sent) = Default::default();
        S3Upload { client, path, block, multipart: None, in_flight, sent }
    }

    fn block_index(&self) -> usize {
        self.sent.len() + self.in_flight.len()
    }

    fn send_block(&mut self) -> io::Result<()> {
        let path = self.path.clone();
        let id = match self.multipart.clone() {
            Some(id) => id,
            None => {
                self.client.start(|s3| async move { s3.create_multipart(&path).await }).wait()?
            }
        };
        self.multipart = Some(id.clone());
        self.wait_until(IN_FLIGHT_MAX - 1)?;
        let (path, index) = (self.path.clone(), self.block_index());
        let block = std::mem::take(&mut self.block).into();
        let request =
            self.client.start(|s3| async move { s3.put_part(&path, &id, index, block).await });
        self.in_flight.push_back(request);
        Ok(())
    }

    fn wait_until(&mut self, in_flight: usize) -> io::Result<()> {
        while self.in_flight.len() > in_flight
            && let Some(request) = self.in_flight.pop_front()
        {
            self.sent.push(request.wait()?);
        }
        Ok(())
    }
}

impl NewFile for S3Upload {
    fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let room =
                (BLOCK_BYTES << (self.block_index() / BLOCKS_PER_DOUBLING)) - self.block.len();
            if room == 0 {
                self.send_block()?;
                continue;
            }
            let (taken, rest) = bytes.split_at(room.min(bytes.len()));
            self.block.reserve_exact(room);
            self.block.extend_from_slice(taken);
            bytes = rest;
        }
        Ok(())
    }

    fn commit(mut self: Box<Self>) -> io::Result<()> {
        let path = self.path.clone();
        let Some(id) = self.multipart.clone() else {
            let block = std::mem::take(&mut self.block).into();
            return self
                .client
                .start(|s3| async move { s3.put(&path, block).await })
                .wait()
                .map(drop);
        };
        self.send_block()?;
        self.wait_until(0)?;
        let sent = std::mem::take(&mut self.sent);
        self.client
            .start(|s3| async move { s3.complete_multipart(&path, &id, sent).await })
            .wait()?;
        self.multipart = None;
        Ok(())
    }
}

impl Drop for S3Upload {
    fn drop(&mut self) {
        let (Some(id), path) = (self.multipart.take(), self.path.clone()) else { return };
        // A block that arrives after the abort would stay.
        self.in_flight.drain(..).for_each(|request| drop(request.wait()));
        let abort = self.client.start(|s3| async move { s3.abort_multipart(&path, &id).await });
        if let Err(error) = abort.wait() {
            eprintln!(
                "warning: the unfinished upload of {} stays in the bucket: {error}",
                self.path
            );
        }
    }
}

#[derive(Debug)]
pub(super) struct S3Download {
    client: S3Client,
    path: Path,
    len: u64,
    /// Kept, because a snapshot's reader returns to it from the trailer.
    first_block: Bytes,
    /// The unread rest of the current block.
    block: Bytes,
    /// The blocks that follow it.
    ahead: VecDeque<S3Request<Bytes>>,
    /// The offset after the last of them.
    requested_to: u64,
}

impl S3Download {
    /// A small object is read in one request, so a manifest that is being replaced is never torn. Without a `size`,
    /// another request asks for that first.
    pub(super) fn open(client: &S3Client, path: Path, size: Option<u64>) -> S3Request<Self> {
        let own = client.clone();
        client.start(|s3| async move {
            let size = match size {
                Some(size) => size,
                None => s3.head(&path).await?.size,
            };
            // An empty object has no range.
            let range = Some(GetRange::Bounded(0..BLOCK_BYTES as u64));
            let range = range.filter(|_| size > BLOCK_BYTES as u64);
            let reply = s3.get_opts(&path, GetOptions { range, ..GetOptions::default() }).await?;
            let (len, first_block) = (reply.meta.size, reply.bytes().await?);
            let (block, requested_to) = (first_block.clone(), first_block.len() as u64);
            let ahead = VecDeque::new();
            Ok(S3Download { client: own, path, len, first_block, block, ahead, requested_to })
        })
    }

    /// The most bytes that `open` holds.
    pub(super) fn opened_bytes(size: Option<u64>) -> u64 {
        size.unwrap_or(u64::MAX).min(BLOCK_BYTES as u64)
    }

    fn next_block(&mut self) -> io::Result<Bytes> {
        while self.ahead.len() < IN_FLIGHT_MAX && self.requested_to < self.len {
            let range = self.requested_to..self.len.min(self.requested_to + BLOCK_BYTES as u64);
            self.requested_to = range.end;
            let path = self.path.clone();
            self.ahead
                .push_back(self.client.start(|s3| async move { s3.get_range(&path, range).await }));
        }
        self.ahead.pop_front().ok_or(io::ErrorKind::UnexpectedEof)?.wait()
    }
}

impl FileReader for S3Download {
    fn read_exact(&mut self, mut buffer: &mut [u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            if self.block.is_empty() {
                self.block = self.next_block()?;
            }
            let len = self.block.len().min(buffer.len());
            self.block.copy_to_slice(&mut buffer[..len]);
            buffer = &mut buffer[len..];
        }
        Ok(())
    }

    fn seek(&mut self, offset: u64) -> io::Result<()> {
        let cached = self.first_block.len() as u64;
        self.block = self.first_block.slice(offset.min(cached) as usize..);
        self.requested_to = offset.max(cached);
        self.ahead.clear();
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.len)
    }
}
