//! Why bytes are not read as a value, or a value is not written.

use crate::bloom;

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("the checksum is wrong")]
    Footer,
    #[error("the data is damaged")]
    Damaged,
    #[error("the data exceeds a limit")]
    TooLarge,
    /// Valid in Redis, perhaps, but raftcache cannot hold it.
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    #[error(
        "the document is not valid JSON, or is deeper than {} levels",
        raftcache_json::DEPTH_MAX
    )]
    InvalidDocument,
    #[error("BF.LOADCHUNK has not loaded the whole filter")]
    UnfinishedFilter,
}

impl Error {
    pub const MODULE_DATA: Self = Error::Unsupported("the data of a module");
}

impl From<bloom::Error> for Error {
    fn from(error: bloom::Error) -> Self {
        match error {
            bloom::Error::Unsupported(what) => Error::Unsupported(what),
            bloom::Error::Loading => Error::UnfinishedFilter,
            _ => Error::Damaged,
        }
    }
}

pub(super) fn intact(condition: bool) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(Error::Damaged) }
}

pub(super) fn within(size: usize, size_max: usize) -> Result<(), Error> {
    if size <= size_max { Ok(()) } else { Err(Error::TooLarge) }
}
