//! The messages of `AdminService.Restore`, `RestorePieces` and `RestoreCheck`.

use raftcache_admin_model::{
    CLOSED_METADATA, DATABASE_METADATA, GENERATION_METADATA, KEPT_METADATA, REPLACE_METADATA,
    REQUEST_ID_METADATA,
};
use raftcache_client::pb;
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::shard::pieces::CollectionPiece;
use raftcache_core::types::database::DATABASES;
use raftcache_core::types::limits::ORDINARY_ENTRY_STEPS_MAX;
use raftcache_core::types::{
    CallerRequestId, Database, Error, SLOTS, Sent, Value, ValueKind, compression,
};
use raftcache_service::{Import, Imported};
use tonic::metadata::MetadataMap;

use crate::validate::{self, invalid};

/// The generation that a restore has filled, if the metadata of `ShardRecover` names one.
pub(super) fn generation(metadata: &MetadataMap) -> Result<Option<u32>, Error> {
    let parse = |value: &tonic::metadata::AsciiMetadataValue| {
        let number = value.to_str().ok().and_then(|text| text.parse().ok());
        number.ok_or_else(|| invalid(GENERATION_METADATA, "is no number"))
    };
    metadata.get(GENERATION_METADATA).map(parse).transpose()
}

/// The database of a request's keys; 0 unless its metadata names one.
///
/// # Errors
/// `InvalidArgument` if there is no such database.
pub(super) fn database(metadata: &MetadataMap) -> Result<Database, Error> {
    let Some(given) = metadata.get(DATABASE_METADATA) else { return Ok(Database::ZERO) };
    let number = given.to_str().ok().and_then(|text| text.parse::<u8>().ok());
    number.and_then(Database::new).ok_or_else(|| {
        invalid(DATABASE_METADATA, format!("must be a number from 0 to {}", DATABASES - 1))
    })
}

/// Checks a request as a whole. The service refuses a bad entry alone.
///
/// # Errors
/// `InvalidArgument` with the field and its limit.
pub(super) fn check(request: pb::RestoreRequest, metadata: &MetadataMap) -> Result<Import, Error> {
    let (database, replaces) = (database(metadata)?, metadata.contains_key(REPLACE_METADATA));
    let pb::RestoreRequest { entries, now_unix_ms } = request;
    if entries.len() > ORDINARY_ENTRY_STEPS_MAX {
        let problem = format!("are {}, at most {ORDINARY_ENTRY_STEPS_MAX}", entries.len());
        return Err(invalid("entries", problem));
    }
    if now_unix_ms == 0 {
        return Err(invalid("now_unix_ms", "is required"));
    }
    let kept = metadata.get(KEPT_METADATA).map(|digits| digits.as_bytes());
    if kept.is_some_and(|digits| {
        digits.len() != entries.len() || digits.iter().any(|digit| !b"01".contains(digit))
    }) {
        return Err(invalid(KEPT_METADATA, "must have the digit 0 or 1 for each entry"));
    }
    let is_kept = |at: usize| kept.is_some_and(|digits| digits[at] == b'1');
    let entries =
        entries.into_iter().enumerate().map(|(at, message)| entry(message, database, is_kept(at)));
    let reaches_closed = metadata.contains_key(CLOSED_METADATA);
    Ok(Import {
        entries: entries.collect(),
        now_unix_ms,
        replaces,
        reaches_closed,
        request_id: None,
    })
}

/// # Errors
/// `InvalidArgument` with the field and its limit.
pub(super) fn check_counts(request: &pb::RestoreCheckRequest) -> Result<(), Error> {
    let too_many = |field, count, most| Err(invalid(field, format!("are {count}, at most {most}")));
    match (request.slot_bytes.len(), request.keys.len()) {
        (1.., 1..) => Err(invalid("keys", "must be empty where slot_bytes are given")),
        (slots, _) if slots > usize::from(SLOTS) => {
            too_many("slot_bytes", slots, usize::from(SLOTS))
        }
        (_, 1..) if !request.slot_keys.is_empty() => {
            Err(invalid("keys", "must be empty where slot_keys are given"))
        }
        _ if request.slot_keys.len() > usize::from(SLOTS) => {
            too_many("slot_keys", request.slot_keys.len(), usize::from(SLOTS))
        }
        (_, keys) if keys > ORDINARY_ENTRY_STEPS_MAX => {
            too_many("keys", keys, ORDINARY_ENTRY_STEPS_MAX)
        }
        _ => Ok(()),
    }
}

/// Checks a restore request whose values are pieces of collections, or compressed strings.
///
/// # Errors
/// Fails as `check` does. Also `InvalidArgument` for a malformed piece or request id.
pub(super) fn check_pieces(
    request: pb::RestoreRequest,
    metadata: &MetadataMap,
) -> Result<Import, Error> {
    let mut import = check(request, metadata)?;
    for (at, entry) in import.entries.iter_mut().enumerate() {
        // The service checks the payload.
        if compression::header(&entry.value.data).is_ok() {
            entry.value.kind = entry.value.kind.compressed();
            continue;
        }
        CollectionPiece::decode(entry.value.data.clone())
            .and_then(|piece| piece.validate())
            .map_err(|error| invalid("entries", format!("value {at} is no piece: {error}")))?;
        entry.form = ExportedForm::Piece;
    }
    if let Some(given) = metadata.get(REQUEST_ID_METADATA) {
        if import.entries.iter().any(|entry| entry.form != ExportedForm::Piece) {
            return Err(invalid(REQUEST_ID_METADATA, "is only allowed for collections"));
        }
        let id = given.to_str().ok().and_then(request_id);
        let malformed = || invalid(REQUEST_ID_METADATA, "must be SESSION SEQUENCE [AGE_MS]");
        import.request_id = Some(id.ok_or_else(malformed)?);
    }
    Ok(import)
}

fn request_id(text: &str) -> Option<CallerRequestId> {
    let mut words = text.splitn(3, ' ');
    let session = words.next()?.parse::<u128>().ok()?.to_be_bytes();
    let id = validate::request_id(&session, words.next()?.parse().ok()?).ok()?;
    let sent = match words.next() {
        Some(ms) => Sent::Before { ms: ms.parse().ok()? },
        None => Sent::First,
    };
    Some(CallerRequestId { id, sent, fingerprint: None })
}

pub(super) fn pieces_response(imported: Imported) -> pb::RestorePiecesResponse {
    let (incomplete, next_pieces) = imported.incomplete.iter().copied().unzip();
    pb::RestorePiecesResponse { counts: Some(response(imported)), incomplete, next_pieces }
}

fn entry(message: pb::RestoreEntry, database: Database, is_kept: bool) -> ExportedEntry {
    let kind = if message.text { ValueKind::Text } else { ValueKind::Bytes };
    let time = |at_ms: u64| (at_ms != 0).then_some(at_ms);
    ExportedEntry {
        key: database.stored_key(message.key),
        value: Value { data: message.value, kind },
        form: ExportedForm::String,
        expire_at_ms: time(message.expire_at_ms),
        stale_at_ms: time(message.stale_at_ms),
        cost_ms: message.cost_ms,
        is_kept,
    }
}

pub(super) fn response(imported: Imported) -> pb::RestoreResponse {
    let text = |error: Option<Error>| error.map(|error| error.to_string()).unwrap_or_default();
    pb::RestoreResponse {
        written: imported.written,
        present: imported.present,
        present_at: imported.present_at,
        forgotten_at: imported.forgotten_at,
        refused: imported.refused,
        refusal: text(imported.refusal),
        unfinished: imported.unfinished,
        unfinished_because: text(imported.unfinished_because),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metadata_names_the_database() {
        let named = |text: &'static str| {
            let mut metadata = MetadataMap::new();
            metadata.insert(DATABASE_METADATA, text.parse().unwrap());
            database(&metadata).map(Database::number)
        };
        assert_eq!(database(&MetadataMap::new()), Ok(Database::ZERO));
        assert_eq!((named("0"), named("15")), (Ok(0), Ok(15)));
        let refused = named("16").unwrap_err().to_string();
        assert_eq!(refused, "raftcache-database: must be a number from 0 to 15");
    }

    #[test]
    fn a_request_id_has_an_age_only_in_a_retry() {
        let sent = |text| request_id(text).map(|id| (id.id.session, id.id.sequence, id.sent));
        assert_eq!(sent("7 1"), Some((7, 1, Sent::First)));
        assert_eq!(sent("7 1 200"), Some((7, 1, Sent::Before { ms: 200 })));
        assert_eq!(["", "7", "0 1", "7 x", "7 1 2 3"].map(sent), [None; 5]);
    }

    #[test]
    fn pieces_need_a_valid_encoding() {
        let entries = vec![pb::RestoreEntry { value: "\0text".into(), ..Default::default() }];
        let request = pb::RestoreRequest { entries, now_unix_ms: 1 };
        let refusal = check_pieces(request, &MetadataMap::new()).unwrap_err().to_string();
        assert!(refusal.starts_with("entries: value 0 is no piece"));
    }

    #[test]
    fn a_bad_request_is_refused_by_field() {
        let checked = |count, now_unix_ms| {
            let entries = vec![pb::RestoreEntry::default(); count];
            check(pb::RestoreRequest { entries, now_unix_ms }, &MetadataMap::new())
                .map_err(|error| error.to_string())
        };
        assert_eq!(checked(1_024, 1).unwrap().entries.len(), 1_024);
        assert_eq!(checked(1_025, 1).unwrap_err(), "entries: are 1025, at most 1024");
        assert_eq!(checked(1, 0).unwrap_err(), "now_unix_ms: is required");
        let counted = |slots, keys| {
            let request = pb::RestoreCheckRequest {
                slot_bytes: vec![0; slots],
                slot_keys: vec![0; slots],
                keys: vec!["k".into(); keys],
            };
            check_counts(&request).map_err(|error| error.to_string())
        };
        assert_eq!((counted(16_384, 0), counted(0, 1_024)), (Ok(()), Ok(())));
        assert_eq!(counted(16_385, 0).unwrap_err(), "slot_bytes: are 16385, at most 16384");
        assert_eq!(counted(0, 1_025).unwrap_err(), "keys: are 1025, at most 1024");
        assert!(counted(1, 1).is_err());
    }
}
