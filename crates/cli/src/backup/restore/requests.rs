//! Sends one batch of a restore, and counts its answer.

use std::collections::VecDeque;
use std::time::Duration;

use raftcache_admin_model::{
    CLOSED_METADATA, DATABASE_METADATA, KEPT_METADATA, REPLACE_METADATA, REQUEST_ID_METADATA,
    StatusPage,
};
use raftcache_client::pb;
use raftcache_client::pb::request_id::Sent;
use raftcache_client::shared::sessions::Ticket;
use raftcache_core::shard::machine::ExportedEntry;
use raftcache_core::types::database::client_key;
use raftcache_core::types::{Database, ValueKind};
use tonic::{Code, Request, Status};

use super::totals::Restored;
use crate::backup::connections::{NodeConnection, describe};
use crate::backup::part_batches::{Entries, request_kind};
use crate::cluster_clock;

/// Deadline of one request. The node retries within it, and then says which entries are left.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The metadata of every batch.
#[derive(Clone, Copy, Default)]
pub(super) struct ImportMode {
    pub replace: bool,
    pub reaches_closed: bool,
}

/// The entries of one request.
#[derive(Debug)]
pub(super) struct Batch {
    pub entries: Entries,
    /// Only for queues: a batch that is sent again must refill no queue that workers have emptied (INV-6).
    pub id: Option<Ticket>,
}

impl Batch {
    pub fn new(entries: Entries) -> Self {
        Batch { entries, id: None }
    }

    fn halves(mut entries: Entries) -> impl Iterator<Item = Self> {
        let second = entries.split_off(entries.len() / 2);
        [entries, second].into_iter().filter(|half| !half.is_empty()).map(Batch::new)
    }
}

/// The entries of an answered request that are not counted yet.
#[derive(Default, PartialEq, Debug)]
pub(super) struct Uncounted {
    pub present: Entries,
    /// The node cannot tell whether these were written.
    pub in_doubt: Entries,
    /// Why the request failed.
    pub failure: Option<String>,
}

/// Counts the answer to a request. Adds the entries that have to be sent again to `retries`.
pub(super) fn count(
    restored: &mut Restored,
    Batch { entries, id }: Batch,
    answer: Result<pb::RestoreResponse, Status>,
    retries: &mut VecDeque<Batch>,
) -> Uncounted {
    match answer {
        Ok(mut answer) => {
            // A node of 0.1.5 does not tell which keys exist, so the comparison counts all.
            if answer.present > 0 && answer.present_at.is_empty() {
                let positions = 0..entries.len() as u32;
                let finished = positions.filter(|at| !answer.unfinished.contains(at)).collect();
                match answer.written + answer.refused {
                    0 => answer.present_at = finished,
                    _ => answer.forgotten_at = finished,
                }
                (answer.written, answer.refused) = (0, 0);
            }
            restored.written += answer.written;
            if answer.refused > 0 {
                restored.refused += answer.refused;
                restored.why = Some(answer.refusal);
            }
            let pick = |positions: &[u32]| -> Entries {
                positions.iter().filter_map(|at| entries.get(*at as usize)).cloned().collect()
            };
            let failure = Some(answer.unfinished_because).filter(|why| !why.is_empty());
            match failure {
                Some(_) => retries.push_back(Batch::new(pick(&answer.unfinished))),
                None => retries.extend(Batch::halves(pick(&answer.unfinished))),
            }
            Uncounted {
                present: pick(&answer.present_at),
                in_doubt: pick(&answer.forgotten_at),
                failure,
            }
        }
        // The message is longer than the node's `clients.message_max`.
        Err(status) if status.code() == Code::OutOfRange => {
            if entries.len() > 1 {
                retries.extend(Batch::halves(entries));
            } else {
                restored.lose(format!("{} (clients.message_max)", status.message()));
            }
            Uncounted::default()
        }
        Err(status) => {
            retries.push_back(Batch { entries, id });
            Uncounted { failure: Some(describe(&status)), ..Uncounted::default() }
        }
    }
}

/// Tries an empty request, to skip a node that cannot restore now.
pub(super) async fn accepts_restore(
    node: NodeConnection,
    _: StatusPage,
) -> Result<NodeConnection, String> {
    match send(node.clone(), Batch::new(Vec::new()), ImportMode::default()).await.2 {
        Ok(_) => Ok(node),
        // Every node would deny it. The next call ends the command with that error.
        Err(status) if status.code() == Code::PermissionDenied => Ok(node),
        Err(status) => Err(describe(&status)),
    }
}

/// A request whose keys belong to this database.
pub(in crate::backup) fn request_in<T>(database: Database, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(REQUEST_TIMEOUT);
    if database != Database::ZERO {
        request.metadata_mut().insert(DATABASE_METADATA, u16::from(database.number()).into());
    }
    request
}

/// Returns the node's address and the batch with the answer: the counts, and the pieces that are needed next.
pub(super) async fn send(
    node: NodeConnection,
    Batch { entries, mut id }: Batch,
    mode: ImportMode,
) -> (String, Batch, Result<(pb::RestoreResponse, Vec<u64>), Status>) {
    let now_unix_ms = cluster_clock::now_ms();
    let message =
        pb::RestoreRequest { entries: entries.iter().map(message).collect(), now_unix_ms };
    let (database, is_string) = entries.first().map_or((Database::ZERO, true), request_kind);
    let mut request = request_in(database, message);
    if let Some(id) = &mut id {
        let text = id_text(&id.attempt()).parse().expect("digits are ASCII");
        request.metadata_mut().insert(REQUEST_ID_METADATA, text);
    }
    if mode.replace {
        request.metadata_mut().insert(REPLACE_METADATA, 1_u16.into());
    }
    if mode.reaches_closed {
        request.metadata_mut().insert(CLOSED_METADATA, 1_u16.into());
    }
    if entries.iter().any(|entry| entry.is_kept) {
        let digits =
            String::from_iter(entries.iter().map(|entry| if entry.is_kept { '1' } else { '0' }));
        request.metadata_mut().insert(KEPT_METADATA, digits.parse().expect("digits are ASCII"));
    }
    let answer = if is_string {
        node.admin().restore(request).await.map(|answer| (answer.into_inner(), Vec::new()))
    } else {
        node.admin().restore_pieces(request).await.and_then(|answer| {
            let pb::RestorePiecesResponse { counts, next_pieces, .. } = answer.into_inner();
            Ok((counts.ok_or_else(|| Status::internal("the answer has no counts"))?, next_pieces))
        })
    };
    (node.addr, Batch { entries, id }, answer)
}

/// The value of `REQUEST_ID_METADATA`.
fn id_text(id: &pb::RequestId) -> String {
    let session = u128::from_be_bytes(id.session[..].try_into().expect("a session has 16 bytes"));
    match id.sent {
        Some(Sent::SentBeforeMs(age_ms)) => format!("{session} {} {age_ms}", id.sequence),
        _ => format!("{session} {}", id.sequence),
    }
}

fn message(entry: &ExportedEntry) -> pb::RestoreEntry {
    pb::RestoreEntry {
        key: entry.key.slice_ref(client_key(&entry.key)),
        text: entry.value.kind.plain() == ValueKind::Text,
        value: entry.value.data.clone(),
        expire_at_ms: entry.expire_at_ms.unwrap_or(0),
        stale_at_ms: entry.stale_at_ms.unwrap_or(0),
        cost_ms: entry.cost_ms,
    }
}

#[cfg(test)]
mod tests {
    use raftcache_client::shared::sessions::Sessions;
    use raftcache_core::shard::machine::ExportedForm;

    use super::*;

    fn entries(numbers: &[u32]) -> Entries {
        let entry = |n: &u32| ExportedEntry {
            key: n.to_string().into(),
            value: raftcache_core::types::Value { data: "v".into(), kind: ValueKind::Text },
            form: ExportedForm::String,
            expire_at_ms: None,
            stale_at_ms: None,
            cost_ms: 0,
            is_kept: false,
        };
        numbers.iter().map(entry).collect()
    }

    #[test]
    fn every_entry_is_counted_or_sent_again() {
        let (mut restored, mut retries) = (Restored::default(), VecDeque::new());
        let partly = pb::RestoreResponse {
            written: 1,
            present: 1,
            present_at: vec![2],
            unfinished: vec![1, 3],
            unfinished_because: "overloaded".to_owned(),
            ..Default::default()
        };
        let of_old_node = pb::RestoreResponse { present_at: Vec::new(), ..partly.clone() };
        let split = pb::RestoreResponse {
            unfinished: vec![0, 1],
            forgotten_at: vec![2],
            ..Default::default()
        };
        let (sessions, too_long) = (Sessions::default(), || Err(Status::out_of_range("too long")));
        for (sent, answer, present, in_doubt, failure) in [
            (&[0, 1, 2, 3][..], Ok(partly), &[2][..], &[][..], Some("overloaded")),
            (&[0, 1, 2, 3], Ok(of_old_node), &[], &[0, 2], Some("overloaded")),
            (&[0, 1, 2], Ok(split), &[], &[2], None),
            (&[5, 6, 7], too_long(), &[], &[], None),
            (&[8], too_long(), &[], &[], None),
            (&[4], Err(Status::unavailable("reset")), &[], &[], Some("reset")),
        ] {
            let (present, in_doubt) = (entries(present), entries(in_doubt));
            let left = Uncounted { present, in_doubt, failure: failure.map(str::to_owned) };
            let batch = Batch { entries: entries(sent), id: sessions.take() };
            assert_eq!(count(&mut restored, batch, answer, &mut retries), left);
        }
        let sequence = |id: Ticket| id.id().sequence;
        let mut retries =
            Vec::from_iter(retries.into_iter().map(|it| (it.entries, it.id.map(sequence))));
        assert_eq!(retries.pop(), Some((entries(&[4]), Some(6))));
        let others = [&[1, 3][..], &[1, 3], &[0], &[1], &[5], &[6, 7]];
        assert_eq!(retries, others.map(|numbers| (entries(numbers), None)));
        assert_eq!((restored.written, restored.refused), (1, 1));
        assert!(restored.text().ends_with("1 are LOST: too long (clients.message_max)\n"));
    }
}
