//! The `CONFIG SET` of a pipeline.

use std::time::Duration;

use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::machine::Order;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::types::RespValue;

use super::Pipeline;
use super::reply_sink::ReplySink;
use crate::access::audit;
use crate::admin::order_event::OrderSummary;
use crate::admin::order_wording::Summarize as _;
use crate::resp::server::{self, ConfigChange};

impl<O: ReplySink> Pipeline<'_, O> {
    /// The eviction settings go first, because the controller may refuse a size.
    pub(super) async fn configure(&mut self, change: &ConfigChange) -> RespValue {
        if let Some(refused) = self.wait_for_earlier().await {
            return refused;
        }
        let changes_eviction = change.eviction != EvictionChange::default();
        if changes_eviction && let Err(error) = self.set_eviction(change.eviction).await {
            return error;
        }
        if let Some(events) = change.keyspace_events {
            let set = self.set_keyspace_events(events).await;
            self.waited = Duration::ZERO;
            match set {
                Ok(_) => {}
                // INV-5: the command has had an effect.
                Err(RespValue::Error(text)) if changes_eviction => {
                    return RespValue::error(format!("UNKNOWN eviction was changed; {text}"));
                }
                Err(error) => return error,
            }
        }
        let pops = change
            .pop_delivery
            .map(|to| (Order::SetPopDelivery(to), "pop-delivery", to.to_string()));
        let on_loss = change
            .on_majority_loss
            .map(|to| (Order::SetOnMajorityLoss(to), "on-majority-loss", to.to_string()));
        let mut has_changed = changes_eviction || change.keyspace_events.is_some();
        for (order, name, value) in pops.into_iter().chain(on_loss) {
            match self.set_setting(order, name, &value).await {
                Ok(()) => has_changed = true,
                Err(RespValue::Error(text)) if has_changed => {
                    return RespValue::error(format!(
                        "UNKNOWN other settings were changed; {text}"
                    ));
                }
                Err(error) => return error,
            }
        }
        server::configure_node(self.resp, self.session, change)
    }

    async fn set_setting(
        &mut self,
        order: Order,
        name: &str,
        value: &str,
    ) -> Result<(), RespValue> {
        let (login, deadline) = (&self.session.login, self.call().deadline);
        let line = format!("CONFIG SET {name} {value}");
        let origin = audit(&self.resp.metrics.events, login.user(), login.requester(false), &line);
        let event = origin.begin(OrderSummary::new(format!("set {name} to {value}")));
        let run = self.resp.front.service.set_setting(order, deadline);
        self.waited = Duration::ZERO;
        event.end(self.sink.write_during(run).await).map_err(|error| error_reply(&error))
    }

    async fn set_eviction(&mut self, change: EvictionChange) -> Result<(), RespValue> {
        let (login, deadline) = (&self.session.login, self.call().deadline);
        let order = format!("CONFIG SET {change:?}");
        let origin = audit(&self.resp.metrics.events, login.user(), login.requester(false), &order);
        let event = origin.begin(change.summary());
        let run = self.resp.front.service.change_eviction(change, deadline);
        self.waited = Duration::ZERO;
        event.end(self.sink.write_during(run).await).map(drop).map_err(|error| error_reply(&error))
    }
}
