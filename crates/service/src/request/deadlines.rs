//! How a default deadline grows. A deadline that the caller has set never does.
//!
//! A request first gets time for its own size and scripts. If its deadline still passes during long work at its shard,
//! it gets the rest up to `clients.deadline_max` at once. So it is sent again at most once for that reason. A Redis
//! client also gets the rest while every shard has a quorum.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::{Command, ShardOp, TransactionStep};

use crate::request::{Caller, Operation, Request};

/// A slow cluster takes a second for this many bytes, and for this many steps.
const BYTES_PER_SECOND: usize = 2 << 20;
const STEPS_PER_SECOND: usize = 16 << 10;
/// The time for the rest of a request, after it has waited for a shard in vain.
const RENEWAL: Duration = Duration::from_secs(5);

/// The operation of a request of `bytes`, and its caller with time for it.
#[inline]
pub(crate) fn split_request(
    request: Request,
    bytes: usize,
    limits: &Limits,
    reaches_closed: bool,
) -> (Operation, Caller) {
    let operation = request.operation;
    let mut caller = Caller {
        request_id: request.request_id,
        part: 0,
        deadline: request.deadline,
        extension_s: request.extension_s,
        span: request.span,
        trace: request.trace,
        is_redis: request.is_redis,
        recipient: request.recipient,
        budget: request.budget,
        reaches_closed,
    };
    let seconds = allowance_s(&operation, bytes, limits);
    if seconds > 0 {
        caller.extend_by(seconds);
    }
    (operation, caller)
}

/// The seconds that an operation of `bytes` needs beyond a small one.
#[inline]
fn allowance_s(operation: &Operation, bytes: usize, limits: &Limits) -> u64 {
    let is_script =
        |step: &TransactionStep| matches!(step, TransactionStep::Write(Command::Script(_)));
    let (steps, has_script) = match operation {
        Operation::Shard(ShardOp::Write(write)) => (0, matches!(write.command, Command::Script(_))),
        // A script in a pipeline relies on the extension, which spares every pipeline this search.
        Operation::Multi(multi) => {
            let has_script = (!multi.is_pipeline() || multi.steps.len() == 1)
                && multi.steps.iter().any(is_script);
            (multi.steps.len(), has_script)
        }
        _ => (0, false),
    };
    let script_s = if has_script { limits.script_time_max.as_secs() } else { 0 };
    (bytes / BYTES_PER_SECOND + steps / STEPS_PER_SECOND) as u64 + script_s
}

impl Caller {
    /// Moves the deadline, as far as the caller allows.
    #[cold]
    fn extend_by(&mut self, seconds: u64) {
        let seconds = u16::try_from(seconds).unwrap_or(u16::MAX).min(self.extension_s);
        self.deadline += Duration::from_secs(seconds.into());
        self.extension_s -= seconds;
    }

    /// The caller with its last deadline, if the present one has passed and `has_cause` says that it may grow.
    #[cold]
    pub(crate) fn extended(&self, has_cause: impl FnOnce() -> bool) -> Option<Box<Caller>> {
        let is_due = self.extension_s > 0 && now() >= self.deadline;
        let last = (is_due && has_cause()).then(|| self.with_last_deadline())?;
        (now() < last.deadline).then(|| Box::new(last))
    }

    /// The caller for the commands that did not need the shard for which their pipeline has waited.
    #[cold]
    pub(crate) fn renewed(&self) -> Box<Caller> {
        let mut caller = Box::new(self.clone());
        caller.extend_by((now() + RENEWAL).saturating_duration_since(self.deadline).as_secs());
        caller
    }

    pub(crate) fn with_last_deadline(&self) -> Caller {
        let mut caller = self.clone();
        if let Some(client) = self.presence() {
            // An earlier part of the request may have waited for room, with only its own deadline standing still.
            caller.deadline = caller.deadline.max(client.waited_until());
        }
        caller.extend_by(u64::MAX);
        caller
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fake::set;

    #[tokio::test(start_paused = true)]
    async fn only_a_default_deadline_grows_with_size() {
        let seconds = |extension_s, bytes| {
            let request = Request { extension_s, ..set("a", 5_000) };
            let (_, caller) = split_request(request, bytes, &Limits::default(), false);
            (caller.deadline - now()).as_secs()
        };
        assert_eq!(seconds(55, 1 << 20), 5);
        assert_eq!(seconds(55, 64 << 20), 37);
        assert_eq!(seconds(55, 128 << 20), 60);
        assert_eq!(seconds(0, 128 << 20), 5);
    }
}
