//! Commands on a whole group.

use bytes::{Bytes, BytesMut};

use super::body::{CommandBody, OVERHEAD_BYTES};
use crate::types::limits::VERSION_IMPORTED_MAX;
use crate::types::wire::{self, get_varint, put_varint};
use crate::types::{Level, SlotSet, Version};

/// Change the byte limit of the group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SetLimit {
    /// New limit in logical bytes.
    pub bytes_max: u64,
}

/// Raise the group's level. Proposed only after every node has a build and a data directory of that level.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SetLevel {
    pub level: Level,
}

/// Raise the group's version counter before a backup with higher versions is restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RaiseVersions {
    /// The next version is above this one.
    pub above: Version,
}

/// Remove every key of some slots. Refused as a whole if the group does not own all of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Flush {
    pub slots: SlotSet,
}

impl Flush {
    pub fn all() -> Self {
        Flush { slots: SlotSet::all() }
    }
}

impl CommandBody for SetLimit {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.bytes_max);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(SetLimit { bytes_max: get_varint(input, "limit")? })
    }
}

impl CommandBody for SetLevel {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.level.0.into());
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(SetLevel { level: Level::decode(get_varint(input, "level")?)? })
    }
}

impl CommandBody for RaiseVersions {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.above.0);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        const WHAT: &str = "version";
        match get_varint(input, WHAT)? {
            above if above <= VERSION_IMPORTED_MAX => Ok(RaiseVersions { above: Version(above) }),
            _ => Err(wire::Error::Malformed { what: WHAT }),
        }
    }
}

impl CommandBody for Flush {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.slots.encoded_bytes()
    }

    fn encode(&self, out: &mut BytesMut) {
        self.slots.encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(Flush { slots: SlotSet::decode(input)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Found by `tests/fuzz/guided`: the next write had no version.
    #[test]
    fn a_group_never_comes_to_the_end_of_its_versions() {
        let raised = |above| {
            let mut bytes = BytesMut::new();
            RaiseVersions { above: Version(above) }.encode(&mut bytes);
            RaiseVersions::decode(&mut bytes.freeze())
        };
        assert!(raised(VERSION_IMPORTED_MAX).is_ok());
        assert!(raised(VERSION_IMPORTED_MAX + 1).is_err() && raised(u64::MAX).is_err());
    }
}
