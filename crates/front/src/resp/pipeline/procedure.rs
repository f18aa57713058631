//! Commands that take several operations one after the other.

use bytes::Bytes;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::heavy;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::plan::Procedure;
use raftcache_core::shard::keyspace::{slot_position, slot_position_last};
use raftcache_core::types::RespValue;
use raftcache_core::types::limits::SCAN_KEYS_MAX;
use raftcache_core::types::{
    Consistency, Error, KeyScope, LimitSetting, OperationKind, SLOTS, ShardAnswer, Slot,
};
use raftcache_service::{Operation, Response, ScanRequest};

use crate::front_end::{FrontEnd, RequestContext};
use crate::resp::shared::Resp;
use crate::validate;

/// What a key counts for in an answer of `KEYS` besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 32;
/// More keys take milliseconds to sort, so `KEYS` sorts them outside the runtime.
const SORTED_IN_PLACE_MAX: usize = 8 * 1024;

/// Keys among which `RANDOMKEY` chooses: those that follow a random position. A single one would come
/// up as often as the gap before it is wide.
const RANDOM_AMONG: u32 = 16;

/// Runs a procedure until it finishes or the call's deadline passes.
pub(in crate::resp) async fn run(
    procedure: Procedure,
    resp: &Resp,
    call: RequestContext<'_>,
    budget: &ReplyBudget,
) -> RespValue {
    let done = match procedure {
        Procedure::Keys { scope, pattern, consistency } => {
            keys(resp, (call, budget), scope, pattern, consistency).await
        }
        Procedure::RandomKey { scope, consistency } => {
            random_key(&resp.front, (call, budget), scope, consistency).await
        }
    };
    done.inspect_err(|error| budget.refused(error)).unwrap_or_else(|error| error_reply(&error))
}

async fn keys(
    resp: &Resp,
    (mut call, budget): (RequestContext<'_>, &ReplyBudget),
    scope: KeyScope,
    pattern: Option<Bytes>,
    consistency: Consistency,
) -> Result<RespValue, Error> {
    let (mut found, mut bytes, mut cursor) = (Vec::new(), 0, 0);
    loop {
        let pattern = pattern.clone();
        let scan = ScanRequest {
            scope: scope.clone(),
            cursor,
            count: SCAN_KEYS_MAX,
            key_type: None,
            pattern,
            consistency,
        };
        let (next, keys) = scanned(&resp.front, (&mut call, budget), scan).await?;
        bytes += keys.iter().map(|key| key.len() + KEY_OVERHEAD_BYTES).sum::<usize>();
        let bytes_max = resp.front.limits.resp.keys_size_max;
        if bytes > bytes_max {
            resp.metrics.refused.with_label_values(&["resp_keys"]).inc();
            let most = format!(
                "matches more than {bytes_max} bytes of keys (resp.keys_size_max); use SCAN"
            );
            return Err(validate::invalid("pattern", most).exceeding(LimitSetting::RespKeys));
        }
        found.extend(keys);
        if next == 0 {
            break;
        }
        cursor = next;
    }
    let is_heavy = found.len() > SORTED_IN_PLACE_MAX;
    let sort = move || {
        // A key may be found twice when slots move meanwhile, and KEYS answers each once.
        found.sort_unstable();
        found.dedup();
        RespValue::Array(found.into_iter().map(RespValue::Bulk).collect())
    };
    Ok(heavy::run_if(is_heavy, sort).await)
}

/// Begins at a random position and goes round once, so that it finds a key if there is one.
async fn random_key(
    front: &FrontEnd,
    (mut call, budget): (RequestContext<'_>, &ReplyBudget),
    scope: KeyScope,
    consistency: Consistency,
) -> Result<RespValue, Error> {
    let slot = Slot(rand::random_range(0..SLOTS));
    let position = rand::random_range(slot_position(slot)..=slot_position_last(slot));
    let mut cursor = u64::from(position);
    let mut rounds = usize::from(cursor == 0);
    let mut count = RANDOM_AMONG;
    while rounds < 2 {
        let scan = ScanRequest {
            scope: scope.clone(),
            cursor,
            count,
            key_type: None,
            pattern: None,
            consistency,
        };
        let (next, mut keys) = scanned(front, (&mut call, budget), scan).await?;
        if !keys.is_empty() {
            let key = keys.swap_remove(rand::random_range(0..keys.len()));
            return Ok(RespValue::Bulk(key));
        }
        cursor = next;
        // Most keys may be those of other users or databases.
        count = SCAN_KEYS_MAX.min(2 * count);
        rounds += usize::from(next == 0);
    }
    Ok(RespValue::Null)
}

async fn scanned(
    front: &FrontEnd,
    (call, budget): (&mut RequestContext<'_>, &ReplyBudget),
    mut scan: ScanRequest,
) -> Result<(u64, Vec<Bytes>), Error> {
    scan.count = scan.count.min(front.limits.commands.scan_keys_max);
    let checked = Ok((Operation::Scan(scan), None));
    let scanned = front.run(OperationKind::Scan, checked, *call, budget).await;
    // The next scan has waited for this one, not for the node. The deadline stays.
    call.arrived = now();
    call.continues = true;
    match scanned? {
        Response::Scanned { cursor, keys } => Ok((cursor, keys)),
        _ => Err(ShardAnswer::mismatch()),
    }
}
