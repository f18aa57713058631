//! Writes the headers of a gRPC reply together with its trailers.
//!
//! A gRPC library retries a call only until its reply's headers have come (gRFC A6). h2 sends the headers of all ready
//! replies first, and flushes at each message of 256 bytes or more. A node that died between two such writes would leave
//! calls that no library retries. So a flush waits while h2 still has the end of a reply.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};
use tonic::transport::server::Connected;

use super::connection::Connection;
use super::http2_input::{END_STREAM, HEAD_BYTES, HEADERS, payload_bytes};
use super::tracking::ConnectionHandle;

/// Replies that are ready together leave in several writes beyond this size.
const BUFFER_BYTES: usize = 32 * 1024;

/// The connection of a gRPC client.
pub struct WholeReplies {
    connection: BufWriter<Connection>,
    frames: WrittenFrames,
}

/// Follows the frames that h2 writes (RFC 9113, section 4.1).
#[derive(Default)]
struct WrittenFrames {
    head: [u8; HEAD_BYTES],
    /// The bytes of `head` that have passed.
    head_bytes: usize,
    /// Bytes until the next head.
    payload_left: usize,
    /// The streams whose headers have passed, and not yet their trailers.
    open: VecDeque<[u8; 4]>,
}

impl WrittenFrames {
    fn follow(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let payload = self.payload_left.min(bytes.len());
            let head = (HEAD_BYTES - self.head_bytes).min(bytes.len() - payload);
            self.payload_left -= payload;
            self.head[self.head_bytes..][..head].copy_from_slice(&bytes[payload..][..head]);
            self.head_bytes += head;
            bytes = &bytes[payload + head..];
            if self.head_bytes == HEAD_BYTES {
                self.on_head();
            }
        }
    }

    fn on_head(&mut self) {
        let [_, _, _, kind, flags, stream @ ..] = self.head;
        self.head_bytes = 0;
        self.payload_left = payload_bytes(self.head);
        if kind != HEADERS {
            return;
        }
        if flags & END_STREAM == 0 {
            self.open.push_back(stream);
        } else if let Some(at) = self.open.iter().position(|open| *open == stream) {
            self.open.remove(at);
        }
    }
}

impl WholeReplies {
    pub(super) fn new(connection: Connection) -> Self {
        let connection = BufWriter::with_capacity(BUFFER_BYTES, connection);
        WholeReplies { connection, frames: WrittenFrames::default() }
    }
}

impl Connected for WholeReplies {
    type ConnectInfo = ConnectionHandle;

    fn connect_info(&self) -> ConnectionHandle {
        self.connection.get_ref().handle()
    }
}

impl AsyncRead for WholeReplies {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // h2 reads again after it has written all that it can. The rest are streams, or wait for the client's window.
        self.frames.open.clear();
        Pin::new(&mut self.connection).poll_read(cx, buf)
    }
}

impl AsyncWrite for WholeReplies {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.connection.get_mut().before_write()?;
        let written = ready!(Pin::new(&mut self.connection).poll_write_vectored(cx, parts))?;
        let mut left = written;
        for part in parts {
            let taken = left.min(part.len());
            self.frames.follow(&part[..taken]);
            left -= taken;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.frames.open.is_empty() {
            return Pin::new(&mut self.connection).poll_flush(cx);
        }
        // h2 goes on only after a flush. It reads and flushes again at each poll.
        cx.waker().wake_by_ref();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::socket::http2_input::frame;
    use crate::socket::tests::connect;

    const DATA: u8 = 0;

    /// Two replies as h2 orders them, and an error without headers. A message looks like headers.
    fn parts() -> [Vec<u8>; 7] {
        let message = frame(HEADERS, 0, 9, &[0; 300]);
        [
            frame(HEADERS, 0, 1, b"a"),
            frame(HEADERS, 0, 3, b""),
            frame(HEADERS, END_STREAM, 5, b"error"),
            frame(DATA, 0, 1, &message),
            frame(DATA, 0, 3, &message),
            frame(HEADERS, END_STREAM, 3, b"ok"),
            frame(HEADERS, END_STREAM, 1, b"ok"),
        ]
    }

    #[test]
    fn open_replies_are_found_in_writes_of_any_size() {
        let unfinished = parts()[..6].concat();
        for size in 1..=unfinished.len() {
            let mut frames = WrittenFrames::default();
            unfinished.chunks(size).for_each(|write| frames.follow(write));
            assert_eq!(frames.open, [1_u32.to_be_bytes()], "writes of {size} bytes");
        }
    }

    #[tokio::test]
    async fn replies_leave_with_their_last_trailers() {
        let (connection, mut client) = connect().await;
        let (mut server, mut held) = (WholeReplies::new(connection), 0);
        for part in parts() {
            assert_eq!(server.connection.buffer().len(), held);
            server.write_all(&part).await.unwrap();
            server.flush().await.unwrap();
            held += part.len();
        }
        let mut received = vec![0; held];
        client.read_exact(&mut received).await.unwrap();
        assert_eq!(received, parts().concat());
    }

    #[tokio::test]
    async fn the_headers_of_a_stream_leave_at_the_next_poll() {
        let (connection, mut client) = connect().await;
        let (mut server, [headers, ..]) = (WholeReplies::new(connection), parts());
        server.write_all(&headers).await.unwrap();
        assert!(server.read_u8().now_or_never().is_none());
        server.flush().await.unwrap();
        let mut received = vec![0; headers.len()];
        client.read_exact(&mut received).await.unwrap();
        assert_eq!(received, headers);
    }
}
