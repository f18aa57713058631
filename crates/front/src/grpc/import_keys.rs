//! `AdminService.ImportKeys`.

use raftcache_admin_model::SOURCE_POLICY_METADATA;
use raftcache_base::runtime::clock::{Clock as _, Instant, SystemClock};
use raftcache_client::pb;
use raftcache_core::shard::pieces::CollectionPiece;
use raftcache_core::types::commands::SourcePolicy;
use raftcache_core::types::database::DATABASES;
use raftcache_core::types::limits::{ORDINARY_ENTRY_STEPS_MAX, TTL_MS_MAX};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Database, Error};
use raftcache_service::{Admin, ImportBatch, ImportEffect, ImportForm, ImportWrite};
use tonic::metadata::MetadataMap;

use super::{error_status, fields};
use crate::front_end::FrontEnd;
use crate::validate::invalid;

/// # Errors
/// If the request is refused as a whole.
pub(super) async fn run(
    front: &FrontEnd,
    admin: &dyn Admin,
    request: pb::ImportKeysRequest,
    metadata: &MetadataMap,
    deadline: Instant,
) -> Result<pb::ImportKeysResponse, Error> {
    let table = front.table();
    let effects = admin.import_keys(check(request, metadata)?, deadline).await?;
    let result = |effect| {
        let written = pb::ImportKeyResult::default();
        match effect {
            Ok(ImportEffect::Written) => written,
            Ok(ImportEffect::Present) => pb::ImportKeyResult { present: true, ..written },
            Ok(ImportEffect::NeedsPiece(next_piece)) => {
                pb::ImportKeyResult { incomplete: true, next_piece, ..written }
            }
            Err(error) => pb::ImportKeyResult {
                failure: Some(error_status::failure(&error, &table)),
                ..written
            },
        }
    };
    Ok(pb::ImportKeysResponse {
        results: effects.into_iter().map(result).collect(),
        now_unix_ms: SystemClock.wall_ms(),
        value_bytes_max: front.limits_in_force().string_max() as u64,
    })
}

fn check(request: pb::ImportKeysRequest, metadata: &MetadataMap) -> Result<ImportBatch, Error> {
    let policy = match metadata.get(SOURCE_POLICY_METADATA) {
        None => SourcePolicy::default(),
        Some(name) => name
            .to_str()
            .ok()
            .and_then(SourcePolicy::of_name)
            .ok_or_else(|| invalid(SOURCE_POLICY_METADATA, "must be a maxmemory-policy"))?,
    };
    let pb::ImportKeysRequest { entries, replace_strings, request_id, now_unix_ms } = request;
    if entries.len() > ORDINARY_ENTRY_STEPS_MAX {
        let problem = format!("are {}, at most {ORDINARY_ENTRY_STEPS_MAX}", entries.len());
        return Err(invalid("entries", problem));
    }
    let writes = entries.into_iter().map(|entry| check_entry(entry, replace_strings, policy));
    Ok(ImportBatch {
        writes: writes.collect::<Result<_, _>>()?,
        request_id: fields::request_id(request_id)?,
        now_unix_ms: (now_unix_ms != 0).then_some(now_unix_ms),
    })
}

fn check_entry(
    entry: pb::ImportKeyEntry,
    replaces: bool,
    policy: SourcePolicy,
) -> Result<ImportWrite, Error> {
    let pb::ImportKeyEntry { database, key, value, expire_at_ms, piece, staging_key } = entry;
    let database = Database::new(database)
        .ok_or_else(|| invalid("database", format!("is {database}, at most {}", DATABASES - 1)))?;
    if expire_at_ms > TTL_MS_MAX {
        return Err(invalid("expire_at_ms", format!("is {expire_at_ms}, at most {TTL_MS_MAX}")));
    }
    if piece {
        CollectionPiece::decode(value.clone())
            .and_then(|decoded| decoded.validate())
            .map_err(|error| invalid("value", format!("is no piece: {error}")))?;
    }
    let (is_staged, key) = (!staging_key.is_empty(), database.stored_key(key));
    let form = match is_staged.then(|| database.stored_key(staging_key)) {
        None if piece => ImportForm::Piece,
        None => ImportForm::String { replaces },
        Some(staging_key)
            if piece && staging_key != key && slot_of(&staging_key) == slot_of(&key) =>
        {
            ImportForm::ReplacingPiece { staging_key }
        }
        Some(_) => {
            return Err(invalid("staging_key", "needs a piece, and another key of its slot"));
        }
    };
    let expire_at_ms = (expire_at_ms != 0).then_some(expire_at_ms);
    Ok(ImportWrite {
        key,
        value,
        form,
        expire_at_ms,
        is_kept: policy.keeps(expire_at_ms.is_some()),
    })
}
