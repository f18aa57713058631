//! Reads keys from a master, together with the offset that their values include.

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_core::rdb::{self, ModuleId, RdbType};
use redis::Value;

use super::followed_keys::SourceKey;
use super::master_link::{ReplicationPoint, info_field};
use crate::exit::Error;
use crate::redis_import::parse_number;
use crate::redis_import::rdb_file::{RdbKey, check_type_known};
use crate::redis_server::connection::{
    RedisConnection, UNEXPECTED, array, bulk, command, error_text, integer,
};

/// The source's memory for the keys of one read.
const REREAD_BYTES_MAX: i64 = 16 << 20;

pub(super) struct RereadKey {
    pub offset: u64,
    /// `None` if the key is absent.
    pub found: Option<RdbKey>,
}

/// The first keys that fit one read. At least two, because both keys of an `LMOVE` need the same offset.
async fn within_size<'k>(
    master: &mut RedisConnection,
    keys: &'k [SourceKey],
) -> anyhow::Result<&'k [SourceKey]> {
    let asks = keys.iter().flat_map(|key| {
        [command!["SELECT", key.database.to_string()], command!["MEMORY", "USAGE", key.name]]
    });
    let (replies, mut bytes) = (master.pipeline(&Vec::from_iter(asks)).await?, 0_i64);
    let fitting = replies.as_chunks::<2>().0.iter().take_while(|replies| {
        bytes = bytes.saturating_add(match replies[1] {
            Value::Nil => 0,
            Value::Int(size) => size,
            _ => REREAD_BYTES_MAX,
        });
        bytes <= REREAD_BYTES_MAX
    });
    Ok(&keys[..fitting.count().max(2).min(keys.len())])
}

/// One result for each of the first keys, which are sorted.
///
/// # Errors
/// `Unavailable` unless the server is the master of `history`.
pub(super) async fn reread(
    master: &mut RedisConnection,
    keys: &[SourceKey],
    history: &str,
    is_cluster: bool,
) -> anyhow::Result<Vec<RereadKey>> {
    let keys = within_size(master, keys).await?;
    let groups = keys.chunk_by(|a, b| !is_cluster || (a.database, a.slot) == (b.database, b.slot));
    let (mut commands, mut ends) = (Vec::new(), Vec::new());
    for group in groups.clone() {
        commands.extend([command!["MULTI"], command!["INFO", "replication"]]);
        for SourceKey { database, name, .. } in group {
            commands.extend([command!["SELECT", database.to_string()], command!["TIME"]]);
            commands.extend([command!["PTTL", name], command!["DUMP", name]]);
        }
        ends.push(commands.len());
        commands.push(command!["EXEC"]);
    }
    let replies = master.pipeline(&commands).await?;
    if let Some(error) = replies.iter().find_map(error_text) {
        let problem =
            format!("cannot read keys such as \"{}\" again: {error}", keys[0].name.escape_ascii());
        let is_final = ["ERR", "NOPERM", "NOAUTH"].iter().any(|start| error.starts_with(start));
        bail!(if is_final { Error::Denied(problem) } else { Error::Unavailable(problem) });
    }
    let mut results = Vec::new();
    for (group, end) in groups.zip(ends) {
        let (info, reads) = array(&replies[end])?.split_first().context(UNEXPECTED)?;
        let info = String::from_utf8_lossy(&bulk(info)?).into_owned();
        let point = ReplicationPoint::of_info(&info)?;
        ensure!(
            point.history == history && info_field(&info, "role") == Some("master"),
            Error::Unavailable("the source's master has changed".to_owned())
        );
        ensure!(reads.len() == 4 * group.len(), UNEXPECTED);
        for (key, read) in group.iter().zip(reads.chunks(4)) {
            results.push(RereadKey { offset: point.offset, found: key_of(key, read)? });
        }
    }
    Ok(results)
}

fn key_of(key: &SourceKey, replies: &[Value]) -> anyhow::Result<Option<RdbKey>> {
    let [Value::Okay, time, ttl_ms, payload] = replies else { bail!(UNEXPECTED) };
    if *payload == Value::Nil {
        return Ok(None);
    }
    let [seconds, micros] = array(time)? else { bail!(UNEXPECTED) };
    let number = |reply| parse_number::<u64>(&bulk(reply)?).context(UNEXPECTED);
    let now_ms = number(seconds)?.saturating_mul(1_000).saturating_add(number(micros)? / 1_000);
    let expire_at_ms = u64::try_from(integer(ttl_ms)?).ok().map(|ms| now_ms.saturating_add(ms));
    let value = value_of(&bulk(payload)?).map_err(|error| format!("{error:#}"));
    Ok(Some(RdbKey { database: key.database, key: key.name.clone(), expire_at_ms, value }))
}

fn value_of(payload: &Bytes) -> anyhow::Result<(RdbType, Bytes)> {
    let (body, version) = rdb::unseal(payload)?;
    let (layout, value) = body.split_first().ok_or(rdb::Error::Damaged)?;
    check_type_known(*layout, version)?;
    let layout = match ModuleId::of_value(*layout, value) {
        Some(id) => id
            .layout()
            .with_context(|| format!("the module type {} is not supported", id.name()))?,
        None => RdbType::new(*layout, version)?,
    };
    Ok((layout, payload.slice_ref(value)))
}
