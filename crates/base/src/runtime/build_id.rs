//! Tells builds of one version apart, by the hash that the linker writes into the program. That needs neither git nor a
//! build script, and `strip` keeps it.

use std::fs::File;
use std::sync::LazyLock;

use object::elf::{ELF_NOTE_GNU, FileHeader64, NT_GNU_BUILD_ID};
use object::read::elf::{FileHeader as _, ProgramHeader as _};
use object::{Endianness, ReadCache};

/// Still opens the running program after an upgrade has replaced its file.
pub const PROGRAM: &str = "/proc/self/exe";
const SHOWN_BYTES: usize = 6;

/// The first digits of the GNU build id, as `file` prints it. `None` outside Linux, or if the linker wrote none.
pub fn build_id() -> Option<&'static str> {
    static ID: LazyLock<Option<String>> = LazyLock::new(|| read(PROGRAM));
    ID.as_deref()
}

fn read(path: &str) -> Option<String> {
    let data = ReadCache::new(File::open(path).ok()?);
    let header = FileHeader64::<Endianness>::parse(&data).ok()?;
    let endian = header.endian().ok()?;
    for segment in header.program_headers(endian, &data).ok()? {
        let Some(mut notes) = segment.notes(endian, &data).ok()? else { continue };
        while let Some(note) = notes.next().ok()? {
            if note.name() == ELF_NOTE_GNU && note.n_type(endian) == NT_GNU_BUILD_ID {
                let id = note.desc();
                return Some(hex::encode(&id[..id.len().min(SHOWN_BYTES)]));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn each_program_has_its_own_id() {
        assert_eq!(build_id().unwrap().len(), 2 * SHOWN_BYTES);
        assert_ne!(read("/bin/sh").as_deref(), build_id());
        assert_eq!(read("/dev/null"), None);
    }
}
