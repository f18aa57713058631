//! The cluster level: one number for every format and every rule of apply (docs/adr/0018-levels.md).

use std::fmt;

use serde::{Deserialize, Serialize};

use super::error::{Error, Reason};
use super::wire;

/// A set of formats and rules. A build reads and applies every level up to `Level::MAX`, and writes the cluster's.
///
/// The value may be above `Level::MAX` where it describes another node's build.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Level(pub u8);

impl Level {
    /// Released and pinned by fixtures: nothing about it may change.
    pub const ONE: Level = Level(1);
    /// Released and pinned, as level 1 is.
    pub const TWO: Level = Level(2);
    /// Released and pinned, as level 1 is.
    pub const THREE: Level = Level(3);
    /// The open level: new commands, rules and formats belong to it.
    pub const FOUR: Level = Level(4);
    /// The highest level of this build.
    pub const MAX: Level = Level::FOUR;

    /// Reads the level of a record.
    ///
    /// # Errors
    /// If this build does not have that level.
    pub fn decode(number: u64) -> Result<Level, wire::Error> {
        let number = u8::try_from(number).map_err(|_| wire::Error::Malformed { what: "level" })?;
        wire::check_format("the level", number, Level::ONE.0..=Level::MAX.0)?;
        Ok(Level(number))
    }

    /// Checks that a cluster at this level has a feature of level `needed`.
    ///
    /// # Errors
    /// `LevelTooLow`.
    pub fn allows(self, needed: Level) -> Result<(), Error> {
        if needed <= self {
            Ok(())
        } else {
            Err(Reason::LevelTooLow { needed, level: self }.into())
        }
    }
}

/// A record or a peer that states no level has level 1.
impl Default for Level {
    fn default() -> Self {
        Level::ONE
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "level {}", self.0)
    }
}
