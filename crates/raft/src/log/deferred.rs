//! Keeps entries that wait for apply within the log's memory budget (INV-8).
//!
//! openraft loads 1,024 committed entries or more ahead of apply, whatever their size, and they cannot spill from
//! there. So it gets placeholders for large and spilled entries, and apply reads each from the log in its turn. The
//! entry is still there: a committed entry is never truncated, and a purge waits for a snapshot that comes after this
//! apply.

use std::io;

use bytes::Bytes;
use openraft::EntryPayload;

use crate::log::entry_codec::entry_bytes;
use crate::log::spilled_run::SpilledRun;
use crate::log::store::LogStore;
use crate::types::{Entry, LogId, Payload, log_id};

/// An entry up to this size needs no placeholder, which saves a second look-up.
const DIRECT_BYTES_MAX: u64 = 512;

fn placeholder(log_id: LogId) -> Entry {
    Entry { log_id, payload: EntryPayload::Normal(Payload(Bytes::new())) }
}

pub(crate) fn is_placeholder(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(payload) if payload.0.is_empty())
}

/// The entries of `runs` and then `resident`, in the form that openraft may hold.
pub(super) fn defer(runs: Vec<SpilledRun>, resident: Vec<Entry>) -> impl Iterator<Item = Entry> {
    let spilled = runs.into_iter().flat_map(|SpilledRun { term, indexes, .. }| {
        indexes.map(move |index| placeholder(log_id(term, index)))
    });
    spilled.chain(resident.into_iter().map(|entry| {
        if entry_bytes(&entry) <= DIRECT_BYTES_MAX { entry } else { placeholder(entry.log_id) }
    }))
}

/// Reads the entries behind placeholders. In the log's order, it reads each spilled run once.
#[derive(Default)]
pub(crate) struct DeferredReader {
    rest_of_run: std::vec::IntoIter<Entry>,
}

impl DeferredReader {
    pub(crate) async fn read(&mut self, log: &LogStore, id: LogId) -> io::Result<Entry> {
        if let Some(entry) = self.rest_of_run.find(|entry| entry.log_id == id) {
            return Ok(entry);
        }
        // Without a budget, the log returns one resident entry or one run.
        self.rest_of_run = log.read(id.index..u64::MAX, 0).await?.into_iter();
        let entry = self.rest_of_run.next().filter(|entry| entry.log_id == id);
        entry.ok_or_else(|| io::Error::other(format!("the committed entry {id} is not in the log")))
    }
}
