//! A TCP connection with or without TLS.

use std::io::{self, IoSlice, Write};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use super::x509::CertificateInfo;

/// The first bytes of every TLS client: a handshake record, major version 3 (RFC 8446, section 5.1).
pub const TLS_PREFIX: [u8; 2] = [0x16, 3];

/// With TLS a successful write may leave up to 64 KiB in a buffer, so a writer must poll the flush to its end.
#[derive(Debug)]
pub enum MaybeTls {
    Plain(TcpStream),
    Tls(Box<TlsStream<BufReader<TcpStream>>>),
    /// A client of the simulation.
    #[cfg(any(test, feature = "testing"))]
    Memory(tokio::io::DuplexStream),
}

impl From<TcpStream> for MaybeTls {
    fn from(socket: TcpStream) -> Self {
        MaybeTls::Plain(socket)
    }
}

impl MaybeTls {
    /// `None` only in the simulation.
    pub fn tcp(&self) -> Option<&TcpStream> {
        match self {
            MaybeTls::Plain(socket) => Some(socket),
            MaybeTls::Tls(stream) => Some(stream.get_ref().0.get_ref()),
            #[cfg(any(test, feature = "testing"))]
            MaybeTls::Memory(_) => None,
        }
    }

    #[inline]
    pub fn is_tls(&self) -> bool {
        matches!(self, MaybeTls::Tls(_))
    }

    /// Writes without waiting for the kernel to call the socket writable, which Linux does only once a third of the send
    /// buffer is free. `None` if the socket takes nothing. The next ordinary write reports a failure.
    pub fn write_if_any_room(&mut self, data: &[u8]) -> Option<usize> {
        let written = match self {
            MaybeTls::Plain(socket) => UnpolledSocket(socket).write(data),
            MaybeTls::Tls(stream) => {
                let TlsStream::Server(stream) = &mut **stream else { return None };
                let (socket, session) = stream.get_mut();
                session.write_tls(&mut UnpolledSocket(socket.get_ref())).ok()?;
                session.writer().write(data)
            }
            #[cfg(any(test, feature = "testing"))]
            MaybeTls::Memory(_) => return None,
        };
        written.ok().filter(|bytes| *bytes > 0)
    }

    /// The verified certificate of the other side, if it showed one.
    pub fn peer_certificate(&self) -> io::Result<Option<CertificateInfo>> {
        let MaybeTls::Tls(stream) = self else { return Ok(None) };
        let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let info = leaf.map(|der| CertificateInfo::parse(der)).transpose();
        info.map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
    }
}

/// Writes past tokio, which makes no system call while it takes the socket for full.
struct UnpolledSocket<'a>(&'a TcpStream);

impl Write for UnpolledSocket<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        Ok(rustix::io::write(self.0, data)?)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(rustix::io::writev(self.0, parts)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits for the first byte, and leaves it in the socket. No plaintext protocol of a node starts as TLS does.
pub async fn starts_tls(socket: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    match socket.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0] == TLS_PREFIX[0]),
    }
}

/// Closes this side, and discards input until the other side closes too. Closing with unread input would reset the
/// connection, and the other side could lose the last bytes.
pub async fn close_gracefully(mut stream: MaybeTls) {
    let mut rest = vec![0; 8 * 1024];
    if stream.shutdown().await.is_ok() {
        while stream.read(&mut rest).await.is_ok_and(|read| read > 0) {}
    }
}

impl AsyncRead for MaybeTls {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            MaybeTls::Plain(socket) => Pin::new(socket).poll_read(cx, buf),
            MaybeTls::Tls(stream) => Pin::new(stream).poll_read(cx, buf).map(|read| match read {
                // Many clients close without `close_notify`. Each protocol detects a truncated message itself.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
                read => read,
            }),
            #[cfg(any(test, feature = "testing"))]
            MaybeTls::Memory(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

macro_rules! delegate {
    ($stream:ident.$method:ident($($argument:ident),*)) => {
        match $stream.get_mut() {
            MaybeTls::Plain(socket) => Pin::new(socket).$method($($argument),*),
            MaybeTls::Tls(stream) => Pin::new(stream).$method($($argument),*),
            #[cfg(any(test, feature = "testing"))]
            MaybeTls::Memory(stream) => Pin::new(stream).$method($($argument),*),
        }
    };
}

impl AsyncWrite for MaybeTls {
    #[inline]
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        delegate!(self.poll_write(cx, data))
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        delegate!(self.poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_shutdown(cx))
    }
}
