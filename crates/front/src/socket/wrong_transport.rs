//! Tells a plaintext client at a TLS port what is wrong, in its own protocol, and the reverse.

use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::BufMut as _;
use raftcache_base::runtime::log_limit::LogLimit;
use raftcache_base::tls::{ClientProtocol, close_gracefully};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::http2_input::{END_STREAM_AND_HEADERS, HEAD_BYTES, HEADERS, PREFACE, SETTINGS, frame};

const NEEDS_TLS: &str = "this port requires TLS: connect with --tls, rediss:// or https://";
/// The most that is read in search of a gRPC client's first request.
const READ_BYTES_MAX: u64 = 16 * 1024;

// RFC 9113, section 6.
const GOAWAY: u8 = 7;
const ACK: u8 = 1;

/// Answers the first request with an error, and closes. The caller bounds the time.
pub(super) async fn refuse_plaintext(
    mut socket: TcpStream,
    protocol: ClientProtocol,
) -> io::Result<()> {
    let reply = if protocol == ClientProtocol::Resp {
        format!("-ERR {NEEDS_TLS}\r\n").into_bytes()
    } else if socket.read_u16().await?.to_be_bytes() == PREFACE[..2] {
        socket.read_exact(&mut [0; PREFACE.len() - 2]).await?;
        socket
            .write_all(&[frame(SETTINGS, 0, 0, &[]), frame(SETTINGS, ACK, 0, &[])].concat())
            .await?;
        grpc_error(first_stream(&mut socket).await?)
    } else {
        let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close";
        format!("{head}\r\ncontent-length: {}\r\n\r\n{NEEDS_TLS}\n", NEEDS_TLS.len() + 1)
            .into_bytes()
    };
    socket.write_all(&reply).await?;
    close_gracefully(socket.into()).await;
    Ok(())
}

/// Skips frames up to the first request, and returns its stream id.
async fn first_stream(socket: &mut TcpStream) -> io::Result<u32> {
    let mut input = socket.take(READ_BYTES_MAX);
    loop {
        let mut head = [0; HEAD_BYTES];
        input.read_exact(&mut head).await?;
        let [high, middle, low, kind, _flags, stream @ ..] = head;
        if kind == HEADERS {
            return Ok(u32::from_be_bytes(stream));
        }
        let length = u32::from_be_bytes([0, high, middle, low]);
        tokio::io::copy(&mut (&mut input).take(length.into()), &mut tokio::io::sink()).await?;
    }
}

/// The status FAILED_PRECONDITION for `stream`, and the end of the connection.
fn grpc_error(stream: u32) -> Vec<u8> {
    let headers = [
        (":status", "200"),
        ("content-type", "application/grpc"),
        ("grpc-status", "9"),
        ("grpc-message", NEEDS_TLS),
    ];
    let mut block = Vec::new();
    for (name, value) in headers {
        // A literal without indexing (RFC 7541, section 6.2.2), with lengths of one byte.
        const { assert!(NEEDS_TLS.len() < 127) };
        block.put_u8(0);
        for text in [name, value] {
            block.put_uint(text.len() as u64, 1);
            block.put_slice(text.as_bytes());
        }
    }
    let goaway = [&stream.to_be_bytes(), &[0; 4], NEEDS_TLS.as_bytes()].concat();
    [frame(HEADERS, END_STREAM_AND_HEADERS, stream, &block), frame(GOAWAY, 0, 0, &goaway)].concat()
}

/// Answers a TLS hello at a plaintext port, and returns the error that ends the connection. TLS has no alert for
/// this case, but TLS libraries report a plaintext reply as such.
#[cold]
pub(super) fn refuse_tls(socket: &TcpStream) -> io::Error {
    static WARNED: LazyLock<LogLimit<Option<u16>>> =
        LazyLock::new(|| LogLimit::new(Duration::from_secs(60)));
    let port = socket.local_addr().ok().map(|address| address.port());
    if WARNED.allows(port) {
        let client = socket.peer_addr().ok().map(tracing::field::display);
        tracing::warn!(port, client, "a client uses TLS, but this port does not: see tls.cert");
    }
    // Reads the rest of the hello, if there is any: unread input would reset the connection.
    drop(socket.try_read(&mut [0; 4096]));
    socket.try_write(b"-ERR this port does not use TLS\r\n").err().unwrap_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, "a TLS client at a plaintext port")
    })
}
