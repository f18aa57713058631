//! Control of the kernel's page cache. Only Linux lets a program drop a file's pages.

use std::fs::File;
use std::io;

/// Asks that reads and writes of `file` go to the device, and returns whether they will. They must then be aligned.
#[cfg(target_os = "linux")]
pub(crate) fn bypass(file: &File) -> io::Result<bool> {
    use rustix::fs::{Advice, OFlags, fadvise, fcntl_setfl};
    let is_direct = fcntl_setfl(file, OFlags::DIRECT).is_ok();
    if !is_direct {
        fadvise(file, 0, None, Advice::Random)?;
    }
    Ok(is_direct)
}

#[cfg(target_vendor = "apple")]
pub(crate) fn bypass(file: &File) -> io::Result<bool> {
    Ok(rustix::fs::fcntl_nocache(file, true).is_ok())
}

#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
pub(crate) fn bypass(_file: &File) -> io::Result<bool> {
    Ok(false)
}

/// Drops the clean pages of `file`.
#[cfg(target_os = "linux")]
pub(crate) fn drop_pages(file: &File) -> io::Result<()> {
    Ok(rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn drop_pages(_file: &File) -> io::Result<()> {
    Ok(())
}
