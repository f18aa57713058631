//! Keeps cached data on disk private.

use rustix::fs::Mode;

/// Only the owner may use the files and directories that this process creates from now on. The mask also covers the
/// log engines, which take no mode.
pub(crate) fn make_new_files_private() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}
