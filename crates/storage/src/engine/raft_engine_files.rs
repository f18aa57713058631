//! Validates the fields that raft-engine 0.4.2 trusts without a checksum, before it opens its files.
//!
//! ```text
//! file   magic 53 bytes, version u64 BE, alignment u64 BE, batches
//! batch  length u56 BE, compression u8, offset of the items u64 BE, rest
//! ```
//!
//! A corrupt alignment makes raft-engine allocate an arbitrary size, which aborts the process. So can the length
//! that it reads from a block wrongly flagged as compressed. raft-engine checks all other fields itself.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

const MAGIC: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5";
const VERSION: u64 = 2;
/// Our configuration uses neither alignment nor compression.
const ALIGNMENT: u64 = 0;
const COMPRESSED: u64 = 1;
/// Bytes of a batch's header, which its length includes.
const BATCH_HEADER: usize = 16;

/// Why a file must not be opened.
pub(crate) type Finding = String;

/// A partial batch at the end of a file, left by a killed process; raft-engine truncates it. Preallocated zeros do
/// not count.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TornTail {
    pub(crate) path: PathBuf,
    /// Offset of the partial batch.
    pub(crate) at: u64,
}

/// Fills `buf`; false if the file ends before.
fn fill(file: &mut impl Read, buf: &mut [u8]) -> io::Result<bool> {
    match file.read_exact(buf) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether only zeros follow.
fn is_zero(mut file: impl Read) -> io::Result<bool> {
    let mut piece = vec![0; 64 * 1024];
    loop {
        match file.read(&mut piece)? {
            0 => return Ok(true),
            read if piece[..read].iter().any(|byte| *byte != 0) => return Ok(false),
            _ => {}
        }
    }
}

fn check_file(path: &Path) -> io::Result<Result<Option<TornTail>, Finding>> {
    let file = File::open(path)?;
    let bytes = file.metadata()?.len();
    let mut file = BufReader::with_capacity(64 * 1024, file);
    let mut magic = [0; MAGIC.len()];
    let mut numbers = [[0; 8]; 2];
    // raft-engine itself handles a file with another magic or a short header.
    if !fill(&mut file, &mut magic)? || magic != MAGIC {
        return Ok(Ok(None));
    }
    for number in &mut numbers {
        if !fill(&mut file, number)? {
            return Ok(Ok(None));
        }
    }
    let [version, alignment] = numbers.map(u64::from_be_bytes);
    if (version, alignment) != (VERSION, ALIGNMENT) {
        return Ok(Err(format!("version {version}, alignment {alignment}")));
    }
    let mut at = (MAGIC.len() + 16) as u64;
    let mut header = [0; BATCH_HEADER];
    while bytes - at >= BATCH_HEADER as u64 && fill(&mut file, &mut header)? {
        let (word, _) = header.split_at(8);
        let word = word.try_into().map_or(0, u64::from_be_bytes);
        let (length, compression) = (word >> 8, word & 0xff);
        if length < BATCH_HEADER as u64 || length > bytes - at {
            // A broken batch, or the trailing zeros: raft-engine stops here too.
            let zero = header == [0; BATCH_HEADER] && is_zero(&mut file)?;
            return Ok(Ok((!zero).then(|| TornTail { path: path.to_owned(), at })));
        }
        if compression == COMPRESSED {
            return Ok(Err(format!("a compressed batch at {at}")));
        }
        at += length;
        let rest = i64::try_from(length).map_err(io::Error::other)? - BATCH_HEADER as i64;
        file.seek_relative(rest)?;
    }
    // The rest is shorter than a header.
    let zero = is_zero(&mut file)?;
    Ok(Ok((!zero).then(|| TornTail { path: path.to_owned(), at })))
}

/// Checks all files in `dir`, if it exists. Returns those that end in a partial batch.
pub(crate) fn check(dir: &Path) -> io::Result<Result<Vec<TornTail>, Finding>> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Ok(Vec::new())),
        Err(error) => return Err(error),
    };
    let mut torn = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "raftlog" || end == "rewrite") {
            match check_file(&path)? {
                Ok(end) => torn.extend(end),
                Err(finding) => return Ok(Err(format!("{}: {finding}", path.display()))),
            }
        }
    }
    Ok(Ok(torn))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(version: u64, alignment: u64, batches: &[(u64, u64)]) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(version.to_be_bytes());
        bytes.extend(alignment.to_be_bytes());
        for (length, compression) in batches {
            bytes.extend((length << 8 | compression).to_be_bytes());
            bytes.extend(vec![0xff; *length as usize - 8]);
        }
        bytes
    }

    #[test]
    fn only_what_it_would_believe_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(check(&dir.path().join("none")).unwrap(), Ok(Vec::new()));
        let path = dir.path().join("0000000000000001.raftlog");
        let look = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            check(dir.path()).unwrap()
        };
        let whole = file(VERSION, 0, &[(40, 0), (99, 0), (16, 0)]);
        assert_eq!(look(&whole), Ok(Vec::new()));
        let ends = [69, 109, 208, 224];
        for cut in 0..whole.len() {
            let at = ends.into_iter().rfind(|end| *end <= cut);
            // Six zeros begin the length of a batch: by them alone it cannot be told from room.
            let at = at.filter(|at| cut - at > 6);
            let torn = at.map(|at| TornTail { path: path.clone(), at: at as u64 });
            let expected: Vec<TornTail> = torn.into_iter().collect();
            assert_eq!(look(&whole[..cut]), Ok(expected), "{cut}: it handles a torn end itself");
        }
        let zeros = [&whole[..], &[0; 5000]].concat();
        assert_eq!(look(&zeros), Ok(Vec::new()), "room that was allocated ahead");
        let begun = [&whole[..], &[0; 300], &[1], &[0; 100]].concat();
        assert_eq!(look(&begun), Ok(vec![TornTail { path: path.clone(), at: 224 }]));
        look(&file(VERSION, 1 << 58, &[(40, 0)])).unwrap_err();
        look(&file(1, 0, &[(40, 0)])).unwrap_err();
        let finding = look(&file(VERSION, 0, &[(40, 0), (99, 1)])).unwrap_err();
        assert!(finding.contains("compressed batch at 109"), "{finding}");
    }
}
