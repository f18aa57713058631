//! Receipts of `Call`: how a caller acknowledges the reply of a pop (docs/reference/call.md).
//!
//! A receipt holds the size of the reply above the 16 bits of its slot, so any node can take it. A false one frees nothing
//! but the reply to the request id that comes with it.

use prost::Message as _;
use raftcache_core::redis::{command_table, pops};
use raftcache_core::types::packed_resp::INLINE_BYTES_MAX;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Error, RespValue, SLOTS, Slot};

use super::commands::generic_call::{check, response};
use crate::front::front_end::{Call, FrontEnd};
use crate::front::generic_call::{self, GenericCall};
use crate::front::validate::invalid;
use crate::pb;
use crate::reply_budget::ReplyBudget;
use crate::service::Execute;

/// Runs a command and issues its receipt, or takes a receipt back.
pub(super) async fn serve_call<S: Execute>(
    front: &FrontEnd<S>,
    message: pb::CallRequest,
    call: Call<'_>,
    budget: &ReplyBudget,
) -> Result<pb::CallResponse, Error> {
    let (receipt, request) = (message.receipt, check(message));
    if receipt != 0 {
        call.unchecked_sender().unwrap_or_default().user(front.service.auth()).await?;
        let GenericCall { args, request_id, .. } = request?;
        let (slot, bytes) = (Slot(receipt as u16), (receipt >> 16) as usize);
        let Some(request_id) = request_id.filter(|_| args.is_empty() && slot.0 < SLOTS) else {
            return Err(invalid(
                "receipt",
                "must be that of a response, with its request_id and no args",
            ));
        };
        front.service.acknowledge_reply(request_id.id, slot, bytes);
        return Ok(response(RespValue::OK));
    }
    let slot = request.as_ref().ok().and_then(slot_of_pop);
    let mut response = response(generic_call::run(front, request, call, budget).await?);
    // A shorter reply is remembered without a pin.
    if let Some(slot) = slot
        && let bytes @ INLINE_BYTES_MAX.. = response.encoded_len()
    {
        response.receipt = (bytes as u64) << 16 | u64::from(slot.0);
    }
    Ok(response)
}

fn slot_of_pop(request: &GenericCall) -> Option<Slot> {
    request.request_id?;
    let row = command_table::resolve(&request.args)?.ok().filter(|row| pops::may_pop(row))?;
    row.keys_of(&request.args).next().map(|key| slot_of(key))
}
