//! `resp.cross_shard`: which requests take effect at one point in time, although they could be split by shard.

use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{CallEffect, Command, TransactionStep};
use raftcache_service::{Operation, ShardSpan};

use crate::front_end::FrontEnd;
use crate::resp::resp_options::CrossShardMode;
use crate::safeguards::FrontSafeguards as _;

impl FrontEnd {
    /// The operations on all keys follow the setting in every protocol. So does a batch of gRPC or HTTP that writes.
    ///
    /// Below level 6, a batch under its caller's request id stays split by shard. An older coordinator would tell only one
    /// shard of the id, and a split retry would apply twice on the others (INV-6).
    #[inline]
    pub(crate) fn span_of(
        &self,
        operation: &Operation,
        asked: ShardSpan,
        has_request_id: bool,
    ) -> ShardSpan {
        match (operation, asked) {
            (
                Operation::Flush { .. } | Operation::Size { .. } | Operation::Keys(_),
                ShardSpan::Needed,
            ) => self.command_span(),
            (Operation::Multi(batch), ShardSpan::Needed)
                if !self.is_resp
                    && (!has_request_id || self.service.level().has_ordered_pipelines())
                    && batch.is_pipeline()
                    && batch.steps.iter().any(|step| step.write().is_some())
                    && self.orders_pipelines() =>
            {
                ShardSpan::Whole
            }
            _ => asked,
        }
    }

    /// The span of an operation on all keys, or of a command with a step for each of its keys.
    pub(crate) fn command_span(&self) -> ShardSpan {
        match self.limits.resp.cross_shard {
            CrossShardMode::PerShard => ShardSpan::Needed,
            _ => ShardSpan::Whole,
        }
    }

    /// The span of a pipeline's steps. `has_split_command`: one of its commands [`has_several_slots`].
    pub(crate) fn pipeline_span(
        &self,
        steps: &[TransactionStep],
        has_split_command: bool,
    ) -> ShardSpan {
        match self.orders_pipelines() || has_split_command || steps.iter().any(writes_collection) {
            true => self.command_span(),
            false => ShardSpan::Needed,
        }
    }

    fn orders_pipelines(&self) -> bool {
        match self.limits.resp.cross_shard {
            CrossShardMode::Auto => {
                self.service.level().has_ordered_pipelines()
                    && !is_disabled(Safeguard::OrderedPipelines)
            }
            mode => mode == CrossShardMode::Ordered,
        }
    }
}

fn writes_collection(step: &TransactionStep) -> bool {
    matches!(step.write(), Some(Command::Call(call)) if call.effect != CallEffect::Strings)
}

/// Whether the steps of one command may be split by shard.
pub(crate) fn has_several_slots(steps: &[TransactionStep]) -> bool {
    let mut slots = steps.iter().filter_map(TransactionStep::key).map(|key| slot_of(key));
    steps.len() > 1 && slots.next().is_some_and(|first| slots.any(|slot| slot != first))
}
