//! The snapshot of a shard in format 3. Its file has checked the checksums and the order of the chunks.
//!
//! ```text
//! chunk = magic u32 | format u8 | tag u64 | sequence u32 | last u8 | header (in the first) | records | crc32c u32
//! ```

use anyhow::{Context as _, ensure};
use bytes::{Buf as _, Bytes};
use raftcache_core::types::Value;
use raftcache_core::types::wire::{Error, get_bytes, get_u8, get_u32, get_u64, get_u128};
use raftcache_storage::snapshot::files::SnapshotFile;

use super::log_entry::{WRITES_MAX, get_kind, get_list, get_option, number, unknown};
use super::request_memory::{OldSession, REQUESTS_MAX};
use super::shard_state::{OldEntry, REMOVAL_BUCKETS, Role, ShardState};

const MAGIC_AND_FORMAT: &[u8] = b"RCSN\x02";
const FRAME_BYTES: usize = 18;
const CRC_BYTES: usize = 4;
const WHAT: &str = "snapshot";

/// Loads a snapshot into an empty state.
pub(super) fn load(state: &mut ShardState, mut file: SnapshotFile) -> anyhow::Result<()> {
    let (mut totals, mut is_complete) = (None, false);
    while let Some(chunk) = file.next_chunk()? {
        let is_chunk =
            chunk.len() >= FRAME_BYTES + CRC_BYTES && chunk.starts_with(MAGIC_AND_FORMAT);
        ensure!(is_chunk, "a chunk has an unknown format");
        is_complete = chunk[FRAME_BYTES - 1] != 0;
        let input = &mut chunk.slice(FRAME_BYTES..chunk.len() - CRC_BYTES);
        if totals.is_none() {
            totals = Some(load_header(state, input)?);
        }
        while !input.is_empty() {
            load_record(state, input)?;
        }
    }
    let totals = totals.filter(|_| is_complete).context("chunks are missing")?;
    let sessions: usize = state.requests.iter().map(|memory| memory.len()).sum();
    let found = [state.keys.len() as u64, state.keys.bytes, sessions as u64];
    ensure!(found == totals, "keys, bytes and sessions are {found:?}, not {totals:?}");
    Ok(())
}

/// Returns the numbers of keys, bytes and sessions.
fn load_header(state: &mut ShardState, input: &mut Bytes) -> anyhow::Result<[u64; 3]> {
    let mut next = || get_u64(input, WHAT);
    (state.log_time_ms, state.bytes_max) = (next()?, next()?);
    let hash_seed = next()?;
    state.tick = next()?;
    let totals = [next()?, next()?, next()?];
    state.age_ms = next()?;
    for memory in &mut state.requests {
        memory.forgotten_ms = next()?;
    }
    let _digest = next()?;
    let owned = state.owned.to_bytes();
    ensure!(
        hash_seed == state.hash_seed && input.starts_with(&owned),
        "it belongs to another shard or generation"
    );
    input.advance(owned.len());
    Ok(totals)
}

fn load_record(state: &mut ShardState, input: &mut Bytes) -> Result<(), Error> {
    match get_u8(input, WHAT)? {
        tag @ (1 | 3 | 4) => {
            let (kind, deadline_ms) = (get_kind(input)?, get_u64(input, WHAT)?);
            let (version, mark) = (number(input)?, number(input)?);
            let (key, data) = (get_bytes(input, "key")?, get_bytes(input, "value")?);
            let role = match tag {
                1 => Role::Plain,
                3 => Role::Lock,
                _ => {
                    Role::Filled { soft_ms: get_u64(input, WHAT)?, cost_ms: get_u32(input, WHAT)? }
                }
            };
            state.link(
                &key,
                OldEntry { value: Value { data, kind }, deadline_ms, version, role },
                mark,
            );
        }
        2 => {
            let memory = state.requests.get_mut(usize::from(get_u8(input, WHAT)?));
            let memory = memory.ok_or(Error::Malformed { what: "session" })?;
            memory.insert(get_u128(input, "id")?, get_session(input)?);
        }
        5 => {
            let pair = |input: &mut Bytes| Ok((number(input)?, number(input)?));
            for (bucket, version) in get_list(input, REMOVAL_BUCKETS + 1, pair)? {
                let place = usize::try_from(bucket).ok().and_then(|at| state.removals.get_mut(at));
                *place.ok_or(Error::Malformed { what: "removals" })? = version;
            }
        }
        tag => return Err(unknown("snapshot record", tag)),
    }
    Ok(())
}

fn get_session(input: &mut Bytes) -> Result<OldSession, Error> {
    let (_used_version, used_age_ms) = (number(input)?, number(input)?);
    let (forgotten_below, forgotten_ms) = (number(input)?, number(input)?);
    let requests = get_list(input, REQUESTS_MAX, |input| {
        let name = (number(input)?, number(input)?);
        let slots = get_list(input, 3 * WRITES_MAX, |input| {
            Ok(u16::from_le_bytes([get_u8(input, WHAT)?, get_u8(input, WHAT)?]))
        })?;
        if skip_remembered(input)? {
            let _version = number(input)?;
        }
        Ok((name, slots))
    })?;
    let requests = requests.into_iter().collect();
    Ok(OldSession { used_age_ms, forgotten_below, forgotten_ms, requests })
}

/// Returns whether the reply carries values: a version then follows it.
fn skip_remembered(input: &mut Bytes) -> Result<bool, Error> {
    match get_u8(input, WHAT)? {
        // These two tags are swapped outside a transaction.
        7 => skip_reply(8, input),
        8 => skip_reply(7, input),
        23 => {
            let steps =
                get_list(input, WRITES_MAX, |input| skip_reply(get_u8(input, WHAT)?, input));
            Ok(!steps?.is_empty())
        }
        tag => skip_reply(tag, input),
    }
}

fn skip_reply(tag: u8, input: &mut Bytes) -> Result<bool, Error> {
    match tag {
        3 | 4 | 6 | 9..=13 | 26 | 28 => {}
        1 | 2 | 5 | 7 | 27 => _ = number(input)?,
        8 | 14 | 22 | 29 | 30 | 32 => _ = (number(input)?, number(input)?),
        15 => return number(input).and_then(|_| skip_found(input)),
        16..=18 => return skip_found(input),
        19 | 24 => _ = (number(input)?, get_option(input)?),
        20 => _ = (number(input)?, get_u64(input, WHAT)?),
        21 => return number(input).and_then(|_| Ok(!get_bytes(input, WHAT)?.is_empty())),
        // The answer to a read in a transaction: a value, metadata, or the wrong kind.
        25 => match get_u8(input, WHAT)? {
            1 => return skip_found(input),
            2 if get_u8(input, WHAT)? != 0 => {
                _ = (number(input)?, number(input)?, get_option(input)?, get_option(input)?);
            }
            2 | 5 => {}
            tag => return Err(unknown("answer", tag)),
        },
        31 => _ = get_option(input)?,
        tag => return Err(unknown("reply", tag)),
    }
    Ok(false)
}

fn skip_found(input: &mut Bytes) -> Result<bool, Error> {
    if get_u8(input, WHAT)? == 0 {
        return Ok(false);
    }
    let (_version, _ttl_ms) = (number(input)?, get_option(input)?);
    Ok(!get_bytes(input, WHAT)?.is_empty())
}
