//! The command that makes a group record its change feed.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::commands::body::CommandBody;
use crate::types::limits::FEED_LEASE_MS;
use crate::types::wire::{self, get_u8, get_varint, put_varint};

/// How much a group records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum FeedMode {
    /// Every change, with the values of strings.
    Changes,
    /// Also the contents of collections.
    Replication,
}

/// Record the entries after this one, for some time. It never shortens an earlier lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordFeed {
    pub mode: FeedMode,
    /// Milliseconds of log time.
    pub lease_ms: u64,
}

impl RecordFeed {
    pub fn new(mode: FeedMode) -> Self {
        RecordFeed { mode, lease_ms: FEED_LEASE_MS }
    }
}

impl CommandBody for RecordFeed {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(u8::from(self.mode == FeedMode::Replication));
        put_varint(out, self.lease_ms);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let what = "feed lease";
        let mode = match get_u8(input, what)? {
            0 => FeedMode::Changes,
            1 => FeedMode::Replication,
            tag => return Err(wire::Error::Tag { what, tag: tag.into() }),
        };
        Ok(RecordFeed { mode, lease_ms: get_varint(input, what)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Command;

    #[test]
    fn golden_bytes() {
        let command =
            Command::RecordFeed(RecordFeed { mode: FeedMode::Replication, lease_ms: 300 });
        let mut out = BytesMut::new();
        command.encode(&mut out);
        assert_eq!(wire::hex(&out), "2901ac02");
        assert_eq!(Command::decode(&mut out.freeze()), Ok(command));
    }
}
