//! The keys that a script has read, for client-side caching. They travel on its first reply, behind its messages.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::types::RespValue;
use crate::types::limits::{REPLY_ELEMENT_BYTES, SCRIPT_READS_BYTES_MAX};

/// Collects them for the scripts of one request.
#[derive(Default)]
pub(crate) struct ScriptReads {
    /// The keys that the current script has read; `None` if it reports none.
    keys: Option<BTreeSet<Bytes>>,
    /// Reply bytes of the keys that were collected for all scripts of the request.
    bytes: usize,
}

impl ScriptReads {
    pub(crate) fn begin_script(&mut self, reports_reads: bool) {
        self.keys = reports_reads.then(BTreeSet::new);
    }

    pub(crate) fn add<'a>(&mut self, read: impl Iterator<Item = &'a Bytes>) {
        let Some(keys) = &mut self.keys else { return };
        for key in read.filter(|key| keys.insert((*key).clone())) {
            self.bytes += REPLY_ELEMENT_BYTES + key.len();
        }
        if self.bytes > SCRIPT_READS_BYTES_MAX {
            self.keys = None;
        }
    }

    /// Adds the current script's keys to a reply of `attach_messages`.
    pub(crate) fn attach(&mut self, reply: RespValue) -> RespValue {
        let Some(keys) = self.keys.take() else { return reply };
        let mut fields = match reply {
            RespValue::Push(fields) => fields,
            reply => vec![reply],
        };
        fields.insert(
            fields.len() - 1,
            RespValue::Set(keys.into_iter().map(RespValue::Bulk).collect()),
        );
        RespValue::Push(fields)
    }
}

/// The keys that a reply carries. `None` if they are unknown: the reply is that of a retry, or they were too many.
pub fn attached_reads(reply: &RespValue) -> Option<impl Iterator<Item = &Bytes>> {
    let RespValue::Push(fields) = reply else { return None };
    let [.., RespValue::Set(keys), _] = &fields[..] else { return None };
    Some(keys.iter().filter_map(|key| match key {
        RespValue::Bulk(key) => Some(key),
        _ => None,
    }))
}
