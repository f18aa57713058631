//! Why bytes are not read as a value.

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
}

pub(super) fn intact(condition: bool) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(Error::Damaged) }
}

pub(super) fn within(size: usize, size_max: usize) -> Result<(), Error> {
    if size <= size_max { Ok(()) } else { Err(Error::TooLarge) }
}
