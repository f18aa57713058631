//! A listening Unix socket, and its file.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::Access;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketType};
use tokio::net::{TcpStream, UnixListener, UnixSocket};

/// The address of every client of the socket, for limits and logs. No TCP client has port 0.
pub(crate) const UNIX_PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

#[derive(Clone, Debug, Default)]
pub struct SocketFile {
    pub path: PathBuf,
    pub mode: u32,
}

impl SocketFile {
    /// The address of its clients, as Redis lists it.
    pub(crate) fn client_address(&self) -> String {
        format!("{}:0", self.path.display())
    }
}

/// Dropping it removes the file.
#[derive(Debug)]
pub struct UnixPort {
    listener: UnixListener,
    pub(crate) file: SocketFile,
    /// Tells the file from one that another process has put in its place.
    device_and_inode: (u64, u64),
}

/// Checks that a socket can be created at `path`, where an earlier process may have left its own.
///
/// # Errors
/// The directory is missing or read-only, the file is no socket, or a process listens on it.
pub fn check_free(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    rustix::fs::access(dir, Access::WRITE_OK).map_err(|error| {
        io::Error::new(error.kind(), format!("the directory {}: {error}", dir.display()))
    })?;
    let Some(file) = if_found(fs::symlink_metadata(path))? else { return Ok(()) };
    if !file.file_type().is_socket() {
        return Err(io::Error::new(ErrorKind::AlreadyExists, "the file exists, and is no socket"));
    }
    let probe = rustix::net::socket(AddressFamily::UNIX, SocketType::STREAM, None)?;
    // Or a paused process with a full backlog would hold this one.
    rustix::io::ioctl_fionbio(&probe, true)?;
    match rustix::net::connect(&probe, &SocketAddrUnix::new(path)?) {
        Err(Errno::CONNREFUSED | Errno::NOENT) => Ok(()),
        Ok(()) | Err(Errno::AGAIN) => {
            Err(io::Error::new(ErrorKind::AddrInUse, "another process listens on it"))
        }
        Err(error) => Err(error.into()),
    }
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn device_and_inode(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|file| (file.dev(), file.ino()))
}

impl UnixPort {
    /// # Errors
    /// Fails as [`check_free`] does, or if the system refuses the socket.
    pub fn listen(file: SocketFile, backlog: u32) -> io::Result<Self> {
        check_free(&file.path)?;
        if_found(fs::remove_file(&file.path))?;
        let socket = UnixSocket::new_stream()?;
        socket.bind(&file.path)?;
        // Before `listen`, so that nobody connects under the mode that the umask gave.
        fs::set_permissions(&file.path, Permissions::from_mode(file.mode))?;
        let device_and_inode = device_and_inode(&file.path)?;
        Ok(UnixPort { listener: socket.listen(backlog)?, file, device_and_inode })
    }

    /// Returns the connection in the type of a TCP one. Both are read, written and shut down by the same system calls,
    /// so no request pays for a second kind of stream. Asking it for an address or a TCP option fails.
    pub(super) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, _) = self.listener.accept().await?;
        let descriptor = OwnedFd::from(stream.into_std()?);
        Ok((TcpStream::from_std(descriptor.into())?, UNIX_PEER))
    }
}

impl Drop for UnixPort {
    fn drop(&mut self) {
        let path = &self.file.path;
        if device_and_inode(path).is_ok_and(|found| found == self.device_and_inode)
            && let Err(error) = fs::remove_file(path)
        {
            tracing::warn!(%error, path = %path.display(), "cannot remove the Unix socket");
        }
    }
}
