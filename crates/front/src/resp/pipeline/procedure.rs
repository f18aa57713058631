//! `KEYS` and `RANDOMKEY`, which do more with the keys that the service finds than to render them.

use bytes::Bytes;
use raftcache_base::auth::User;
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
use raftcache_service::{KeysRequest, Operation, Response, ScanRequest, ShardSpan};

use crate::access::Authorization;
use crate::front_end::{FrontEnd, RequestContext};
use crate::resp::shared::Resp;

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
            let request = listing(&resp.front, &call, scope, pattern, consistency);
            keys(resp, (call, budget), request).await
        }
        Procedure::RandomKey { scope, consistency } => {
            random_key(&resp.front, (call, budget), scope, consistency).await
        }
    };
    done.inspect_err(|error| budget.refused(error)).unwrap_or_else(|error| error_reply(&error))
}

fn listing(
    front: &FrontEnd,
    call: &RequestContext<'_>,
    scope: KeyScope,
    pattern: Option<Bytes>,
    consistency: Consistency,
) -> Box<KeysRequest> {
    let user = match call.authorization {
        Authorization::Checked(user) => user.and_then(User::for_scripts),
        Authorization::Header(_) => None,
    };
    let bytes_max = front.limits.resp.keys_size_max;
    Box::new(KeysRequest { scope, pattern, consistency, bytes_max, user })
}

async fn keys(
    resp: &Resp,
    (mut call, budget): (RequestContext<'_>, &ReplyBudget),
    request: Box<KeysRequest>,
) -> Result<RespValue, Error> {
    let listed = scanned(&resp.front, (&mut call, budget), Operation::Keys(request)).await;
    let (_, mut found) = listed.inspect_err(|error| {
        if error.exceeded == Some(LimitSetting::RespKeys) {
            resp.metrics.refused.with_label_values(&["resp_keys"]).inc();
        }
    })?;
    let is_heavy = found.len() > SORTED_IN_PLACE_MAX;
    let sort = move || {
        // A key may be found twice when slots move meanwhile, and KEYS answers each once.
        found.sort_unstable();
        found.dedup();
        RespValue::Array(found.into_iter().map(RespValue::Bulk).collect())
    };
    Ok(heavy::run_if(is_heavy, sort).await)
}

/// Begins at a random position and goes round once. That can miss a key which is renamed meanwhile, so a listing confirms
/// that there is none.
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
            count: count.min(front.limits.commands.scan_keys_max),
            key_type: None,
            pattern: None,
            consistency,
        };
        let (next, keys) = scanned(front, (&mut call, budget), Operation::Scan(scan)).await?;
        if !keys.is_empty() {
            return Ok(any_of(keys));
        }
        cursor = next;
        // Most keys may be those of other users or databases.
        count = SCAN_KEYS_MAX.min(2 * count);
        rounds += usize::from(next == 0);
    }
    if call.span == ShardSpan::Never || front.command_span() != ShardSpan::Whole {
        return Ok(RespValue::Null);
    }
    let mut all = listing(front, &call, scope, None, consistency);
    if let Some(user) = &mut all.user {
        // The user needs only the right to `RANDOMKEY`.
        user.rules = [&user.rules[..], b" +keys"].concat().into();
    }
    Ok(any_of(scanned(front, (&mut call, budget), Operation::Keys(all)).await?.1))
}

fn any_of(mut keys: Vec<Bytes>) -> RespValue {
    match keys.len() {
        0 => RespValue::Null,
        count => RespValue::Bulk(keys.swap_remove(rand::random_range(0..count))),
    }
}

async fn scanned(
    front: &FrontEnd,
    (call, budget): (&mut RequestContext<'_>, &ReplyBudget),
    operation: Operation,
) -> Result<(u64, Vec<Bytes>), Error> {
    let scanned = front.run(OperationKind::Scan, Ok((operation, None)), *call, budget).await;
    // The next scan has waited for this one, not for the node. The deadline stays.
    call.arrived = now();
    call.continues = true;
    match scanned? {
        Response::Scanned { cursor, keys } => Ok((cursor, keys)),
        _ => Err(ShardAnswer::mismatch()),
    }
}
