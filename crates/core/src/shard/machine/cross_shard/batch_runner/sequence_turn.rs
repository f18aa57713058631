//! A sequence in a batch. Each item runs as a request without an id, and then the anchor admits the reply of them all.

use std::collections::BTreeMap;

use super::{CrossRequest, RequestTurn};
use crate::redis::pubsub::without_messages;
use crate::shard::machine::cross_shard::overlay_links::OverlayLinks;
use crate::shard::machine::cross_shard::overlay_message::ShardEffects;
use crate::shard::machine::scripts::prefix::{ItemRunner, run_prefix};
use crate::types::script::Interpreter;
use crate::types::{Command, Postponed, Refusal, Reply, ShardId, Transaction};

impl RequestTurn<'_, '_> {
    /// `earlier` is the reply in a run that this one replaces. The batch has run since `began_us`.
    pub(super) fn run_sequence(
        &mut self,
        sequence: &Transaction,
        earlier: Option<&Reply>,
        began_us: u64,
        interpreter: &mut dyn Interpreter,
    ) -> Result<Reply, Refusal> {
        if let (_, Some(remembered)) = self.open()? {
            return self.repeat(remembered);
        }
        self.links.end_request(true);
        let at_anchor = std::mem::take(&mut self.links.current);
        let mut items = HeldItems {
            links: self.links,
            interpreter,
            before: self.shards,
            effects: BTreeMap::new(),
            expected_growth: self.expected_growth,
            has_popped: false,
            began_us,
        };
        let reply = run_prefix(sequence, earlier, &mut items)?;
        let HeldItems { mut effects, has_popped, .. } = items;
        self.links.current = at_anchor;
        self.links.current.has_popped = has_popped;
        let anchors = std::mem::take(&mut self.anchors);
        let mut last = RequestTurn { links: self.links, shards: &mut effects, anchors, ..*self };
        if let Err(refusal) = last.admit(Some(&without_messages(&reply))) {
            // INV-6: no item takes effect without the reply. The overlays have kept them, so nothing more may run there.
            self.links.is_full = true;
            return Err(match refusal {
                Refusal::Postponed(Postponed::Silent(_) | Postponed::Broken) => refusal,
                _ => Refusal::Postponed(Postponed::NextEntry),
            });
        }
        for (shard, own) in effects {
            self.shards.entry(shard).or_default().append(own);
        }
        Ok(reply)
    }
}

struct HeldItems<'a, 'b> {
    links: &'a mut OverlayLinks<'b>,
    interpreter: &'a mut dyn Interpreter,
    /// The effects of the batch's earlier requests.
    before: &'a BTreeMap<ShardId, ShardEffects>,
    /// The effects of the items so far.
    effects: BTreeMap<ShardId, ShardEffects>,
    /// Logical bytes that all items together are expected to add to one shard.
    expected_growth: u64,
    has_popped: bool,
    began_us: u64,
}

impl HeldItems<'_, '_> {
    /// The most logical bytes that the items have added to one shard.
    fn growth(&self) -> u64 {
        let added = self.effects.iter().map(|(shard, after)| {
            let before = self.before.get(shard).map_or(0, |before| before.body.growth_bytes);
            after.body.growth_bytes.saturating_sub(before)
        });
        added.max().unwrap_or(0)
    }
}

impl ItemRunner for HeldItems<'_, '_> {
    fn run_item(&mut self, item: Command, reply_bytes_max: usize) -> Result<Reply, Refusal> {
        let request = CrossRequest { write: item.into(), growth: 0, may_predate_loss: false };
        let expected_growth = self.expected_growth.saturating_sub(self.growth());
        let mut turn = RequestTurn::new(self.links, &mut self.effects, &request);
        turn.expected_growth = expected_growth;
        turn.reply_bytes_max = reply_bytes_max;
        let result = turn.run(None, self.interpreter);
        self.links.end_request(result.is_ok());
        self.has_popped |= result.is_ok() && self.links.current.has_popped;
        result
    }

    fn is_full(&self) -> bool {
        self.links.is_full
    }

    fn ran_us(&self) -> u64 {
        self.links.env.now_us().saturating_sub(self.began_us + self.links.waited_us)
    }

    fn on_postponed(&mut self, cause: &Postponed) {
        match &mut self.links.speculation {
            Some(speculation) => speculation.on_postponed(cause),
            None => self.links.env.on_postponed(cause),
        }
    }
}
