//! `resp.cross_shard`: which requests take effect at one point in time, although they could be split by shard.

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{CallEffect, Command, TransactionStep};
use raftcache_service::{Operation, ShardSpan};

use crate::front_end::FrontEnd;
use crate::resp::resp_options::CrossShardMode;

impl FrontEnd {
    /// A flush follows the setting in every protocol.
    #[inline]
    pub(crate) fn span_of(&self, operation: &Operation, asked: ShardSpan) -> ShardSpan {
        match (operation, asked) {
            (Operation::Flush { .. }, ShardSpan::Needed) => self.command_span(),
            _ => asked,
        }
    }

    /// The span of a flush, or of a command with a step for each of its keys.
    pub(crate) fn command_span(&self) -> ShardSpan {
        match self.limits.resp.cross_shard {
            CrossShardMode::Auto if is_upgraded(&self.table()) => ShardSpan::Needed,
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
        let is_ordered = self.limits.resp.cross_shard == CrossShardMode::Ordered;
        match is_ordered || has_split_command || steps.iter().any(writes_collection) {
            true => self.command_span(),
            false => ShardSpan::Needed,
        }
    }
}

/// Whether a shard is older than level 3. The cluster's applications then keep the speed that they had.
fn is_upgraded(table: &RoutingTable) -> bool {
    table.shards.values().any(|shard| !shard.genesis.level.has_cross_shard_commits())
}

fn writes_collection(step: &TransactionStep) -> bool {
    matches!(step.write(), Some(Command::Call(call)) if call.effect != CallEffect::Strings)
}

/// Whether the steps of one command may be split by shard.
pub(crate) fn has_several_slots(steps: &[TransactionStep]) -> bool {
    let mut slots = steps.iter().filter_map(TransactionStep::key).map(|key| slot_of(key));
    steps.len() > 1 && slots.next().is_some_and(|first| slots.any(|slot| slot != first))
}
