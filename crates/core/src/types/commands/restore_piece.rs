//! Restores a collection from a backup or from a replica that was set aside (docs/adr/0027-backups.md).

use bytes::{Bytes, BytesMut};

use super::body::CommandBody;
use super::fields::{Expiry, Limits, get_bounded, get_key, invalid, put_bounded, put_key};
use crate::types::limits::TRANSFER_RECORD_BYTES_MAX;
use crate::types::{Error, wire};

/// One piece of a collection. The key appears with the last piece, and only if it is absent.
///
/// The reply is `Set` once the key is stored, `ConditionFailed` if it exists, and otherwise `Integer` with the number
/// of the piece that the shard needs next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestorePiece {
    pub key: Bytes,
    /// An encoded `shard::pieces::CollectionPiece`.
    pub piece: Bytes,
    pub expiry: Expiry,
    /// If the pieces make a string, it is kept.
    pub is_kept: bool,
}

impl CommandBody for RestorePiece {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.piece.len()
    }

    fn check(&self, limits: &Limits) -> Result<(), Error> {
        if self.piece.len() > TRANSFER_RECORD_BYTES_MAX {
            let bytes = self.piece.len();
            return invalid("value", format!("{bytes} bytes, at most {TRANSFER_RECORD_BYTES_MAX}"));
        }
        limits.check_expiry(self.expiry)
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        put_bounded(out, &self.piece, TRANSFER_RECORD_BYTES_MAX);
        self.expiry.encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(RestorePiece {
            key: get_key(input)?,
            piece: get_bounded(input, "piece", TRANSFER_RECORD_BYTES_MAX)?,
            expiry: Expiry::decode(input)?,
            is_kept: false,
        })
    }
}
