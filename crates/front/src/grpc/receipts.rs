//! Receipts of `Call`: how a caller acknowledges the reply of a pop (docs/reference/http.md#run-redis-commands-over-http-and-grpc).
//!
//! A receipt holds the size of the reply above the 16 bits of its slot, so any node can take it. A false one frees nothing
//! but the same user's reply to the request id that comes with it.

use prost::Message as _;
use raftcache_base::caller::delivery::Delivery;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_client::pb;
use raftcache_core::redis::{command_table, pops};
use raftcache_core::types::reply::packed_resp::INLINE_BYTES_MAX;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Error, RespValue, SLOTS, Slot};
use tonic::metadata::MetadataMap;

use super::commands::generic_call::{check, response};
use super::library_retries::CallAttempt;
use crate::front_end::{FrontEnd, RequestContext};
use crate::generic_call::{self, GenericCall};
use crate::validate::invalid;

/// The metadata of a receipt. A new field would break the Rust programs that build or match the messages of `Call`.
pub(super) const RECEIPT: &str = "raftcache-receipt";

/// Runs a command and issues its receipt, or takes a receipt back.
pub(super) async fn serve_call(
    front: &FrontEnd,
    message: pb::CallRequest,
    (metadata, attempt): (&MetadataMap, &mut CallAttempt<'_>),
    call: RequestContext<'_>,
    budget: &ReplyBudget,
    unsent: &mut Option<Delivery>,
) -> Result<(pb::CallResponse, Option<u64>), Error> {
    let request = check(message);
    if let Some(receipt) = metadata.get(RECEIPT) {
        let user = call.unchecked_sender().unwrap_or_default().user(front.service.auth()).await?;
        let GenericCall { args, request_id, .. } = request?;
        let receipt = receipt.to_str().ok().and_then(parse_receipt).filter(|_| args.is_empty());
        let Some(((slot, bytes), request_id)) = receipt.zip(request_id) else {
            return Err(invalid(
                RECEIPT,
                "must be that of a response, with its request_id and no args",
            ));
        };
        let id = user.map_or(request_id.id, |user| user.scope(request_id.id));
        front.service.acknowledge_reply(id, slot, bytes);
        return Ok((response(RespValue::OK), None));
    }
    // Only the caller's own request id can come back with a receipt.
    let slot = request.as_ref().ok().and_then(slot_of_pop);
    let request = request.and_then(|request| attempt.admit_call(request));
    let response = response(generic_call::run(front, request, call, budget, unsent).await?);
    let receipt = slot.and_then(|slot| {
        // A shorter reply is remembered without a pin.
        let bytes = response.encoded_len();
        (bytes >= INLINE_BYTES_MAX).then_some((bytes as u64) << 16 | u64::from(slot.0))
    });
    Ok((response, receipt))
}

/// The slot and the bytes of the reply.
fn parse_receipt(text: &str) -> Option<(Slot, usize)> {
    let receipt: u64 = text.parse().ok()?;
    let slot = Slot(receipt as u16);
    (slot.0 < SLOTS).then_some((slot, (receipt >> 16) as usize))
}

fn slot_of_pop(request: &GenericCall) -> Option<Slot> {
    request.request_id?;
    let row = command_table::resolve(&request.args)?.ok().filter(|row| pops::may_pop(row))?;
    // A script is routed by its first key that is not empty, and without one to slot 0.
    let key = row.keys_of(&request.args).find(|key| !key.is_empty());
    Some(key.map_or(Slot(0), |key| slot_of(key)))
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::{Consistency, RequestId};

    use super::*;

    #[test]
    fn a_receipt_names_the_slot_that_routes_its_script() {
        let slot = |line: &'static str| {
            slot_of_pop(&GenericCall {
                args: line.split(',').map(bytes::Bytes::from).collect(),
                request_id: Some(RequestId { session: 1, sequence: 1 }.into()),
                consistency: Consistency::Linearizable,
                database: Default::default(),
            })
        };
        assert_eq!(slot("eval,return 1,2,,jobs"), Some(slot_of(b"jobs")));
        assert_eq!(slot("eval,return 1,0,jobs"), Some(Slot(0)));
        assert_eq!(slot("rpush,jobs,a"), None);
    }
}
