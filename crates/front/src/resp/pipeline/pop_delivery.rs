//! Watches the socket while a request with pops runs (docs/adr/0023-blocking.md).
//!
//! Telling a half-close, as of `nc -N`, from a close takes 100 ms, which delays the replies of non-blocking pops.
//! Attempts go on after a close within `HALF_CLOSE_GRACE`, or if the pop is pipelined with other writes to its shard.
//! The elements are then put back. A close behind more than 64 KiB of later commands is not seen.

use std::pin::{Pin, pin};
use std::time::Duration;

use raftcache_base::caller::delivery::Delivery;
use raftcache_base::runtime::clock::now;
use raftcache_core::redis::blocking_command::may_wait;
use raftcache_core::redis::command_table::row_of;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{Command, ShardOp, Write};
use raftcache_service::Operation;

use crate::resp::pipeline::reply_sink::ReplySink;
use crate::safeguards::FrontSafeguards as _;

/// A client that half-closes does so at once, and still wants its pops. One whose input ends later than this into a
/// request has given up.
const HALF_CLOSE_GRACE: Duration = Duration::from_millis(250);

pub(super) fn is_blocking(operation: &Operation) -> bool {
    let Operation::Shard(ShardOp::Write(Write { command, .. })) = operation else { return false };
    match command {
        Command::Call(call) => row_of(call.id).is_some_and(|row| may_wait(row, &call.args)),
        Command::Lock(lock) => lock.is_revocable(),
        _ => false,
    }
}

/// Awaits `request`. `None` if its pops have lapsed, or the client of a blocking command has left: as in Redis, a
/// half-close counts as that. Sets `has_left` if another client has given up.
pub(super) async fn deliver<F: Future<Output: Send> + Send>(
    sink: &mut impl ReplySink,
    request: Pin<&mut F>,
    delivery: Delivery,
    is_blocking: bool,
    has_left: &mut bool,
) -> Option<F::Output> {
    // These pops may have to wait for the room that the earlier ones take in their shard.
    sink.on_replies_put();
    let grace_ends = now() + HALF_CLOSE_GRACE;
    let leases = delivery.begin_leases();
    let mut request = pin!(async move {
        let result = request.await;
        leases.await;
        result
    });
    let result = tokio::select! {
        biased;
        () = sink.closed() => None,
        result = request.as_mut() => Some(result),
    };
    let has_input_ended = result.is_none();
    let result = match result {
        Some(result) => result,
        None if is_blocking => return None,
        None => {
            if now() >= grace_ends {
                delivery.stop_attempts();
                *has_left = true;
            }
            sink.write_during(request).await
        }
    };
    if delivery.has_lapsed() {
        return None;
    }
    if has_input_ended && delivery.has_pops() {
        sink.confirm_unless_reset(delivery);
    } else if delivery.awaits_write() && !is_disabled(Safeguard::ConfirmAfterWrite) {
        sink.confirm_when_written(delivery);
    } else {
        delivery.confirm();
    }
    Some(result)
}
