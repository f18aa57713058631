//! The server commands of a transaction that has committed.

use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::plan::lowering::PendingReply;
use raftcache_core::types::{Reason, RespValue};

use super::Pipeline;
use super::nested::{self, NestedOutput};
use super::reply_sink::ReplySink;
use crate::resp::session::Nested;
use crate::resp::transaction::LateCommand;

/// The server commands of a transaction may return this much even if the node's reply budget is exhausted.
const REPLY_BYTES_MIN: usize = 64 * 1024;

impl<O: ReplySink> Pipeline<'_, O> {
    /// Runs the commands in order, and answers `EXEC`. `replies` has a placeholder for each of them.
    pub(super) async fn run_after_commit(
        &mut self,
        late: Vec<LateCommand>,
        replies: Vec<RespValue>,
    ) {
        let count = replies.len();
        let database = self.session.database;
        let held = self.activity.map(|activity| activity.replies().hold(0));
        let mut output = NestedOutput::default();
        let mut late = late.into_iter().peekable();
        self.session.nested = Nested::Transaction;
        // `CLIENT INFO` among them shows the transaction.
        self.session.registration.client.update(|state| state.queued = Some(count));
        for (place, reply) in replies.into_iter().enumerate() {
            let Some(command) = late.next_if(|command| command.place == place) else {
                output.replies.push(reply);
                continue;
            };
            self.run_late(command, &mut output).await;
            if let Some(held) = &held {
                held.resize(output.bytes);
            }
        }
        self.session.nested = Nested::No;
        self.session.publish_queued();
        self.session.select(database);
        // As in Redis, `SUBSCRIBE a b` has two replies, so the last ones follow the array.
        let surplus = output.replies.split_off(count.min(output.replies.len()));
        self.enqueue(PendingReply::Ready(RespValue::Array(output.replies)));
        for reply in surplus {
            self.enqueue(PendingReply::Ready(reply));
        }
        Box::pin(self.flush()).await;
        for push in output.pushes {
            self.sink.put_push(push, self.session.protocol);
        }
        self.sink.charge();
    }

    async fn run_late(&mut self, command: LateCommand, output: &mut NestedOutput) {
        let LateCommand { row, args, database, .. } = command;
        // An earlier command may have changed the user, or its rights.
        let auth = self.resp.front.service.auth();
        self.session.login.renew(auth, self.activity).await;
        let refusal = self.late_refusal(output.bytes);
        if let Some(error) = refusal.or_else(|| self.session.login.check(auth, row, &args, true)) {
            self.session.usage.of(row.name).failed += 1;
            output.replies.push(error);
            return;
        }
        self.session.select(database);
        let run = nested::run(self.resp, self.session, self.activity, (row, args), output);
        self.sink.write_during(run).await;
        // A transaction may have a million commands that never wait.
        tokio::task::coop::consume_budget().await;
    }

    /// The error for a command that does not run, after earlier ones have returned `reply_bytes` (INV-8).
    fn late_refusal(&self, reply_bytes: usize) -> Option<RespValue> {
        let bytes_max = self.resp.front.limits.resp.output_size_max;
        let client = &self.session.registration.client;
        let may_finish =
            || client.inspect(|state| state.is_draining) && !self.resp.cancel.is_cancelled();
        if client.closing.is_cancelled() && !may_finish() {
            Some(error_reply(&Reason::Stopping.into()))
        } else if reply_bytes > bytes_max {
            Some(RespValue::error(format!(
                "ERR not run: earlier server commands returned over {bytes_max} bytes (resp.output_size_max)"
            )))
        } else if reply_bytes > REPLY_BYTES_MIN
            && self.activity.is_some_and(|activity| !activity.replies().has_capacity())
        {
            Some(RespValue::error("OOM not run: unsent replies fill clients.replies_size_max"))
        } else {
            None
        }
    }
}
