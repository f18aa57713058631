//! The commands of a pipeline that wait for the change feed to open.

use bytes::Bytes;
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::cluster::machine::Order;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::pubsub::ChannelKind;
use raftcache_core::types::RespValue;

use super::Pipeline;
use crate::access::audit;
use crate::admin::order_event::OrderSummary;
use crate::resp::change_relay::{FeedDemand, FeedNeed};
use crate::resp::notifications::names_notifications;
use crate::resp::pipeline::reply_sink::ReplySink;
use crate::resp::server::enable_tracking;
use crate::resp::tracking::TrackingOptions;

impl<O: ReplySink> Pipeline<'_, O> {
    pub(super) async fn track(&mut self, options: TrackingOptions) -> Result<RespValue, RespValue> {
        let _admitted = self.admit_pubsub(&[]).await?;
        let _demand = self.resp.relay.demand(FeedNeed::Always);
        self.sink.write_during(self.resp.relay.wait_open_briefly()).await;
        Ok(self.sink.write_during(enable_tracking(self.resp, self.session, options)).await)
    }

    /// Opens the feed if one of these subscriptions can match a notification.
    pub(super) async fn open_feed_for(
        &mut self,
        kind: ChannelKind,
        names: &[Bytes],
    ) -> Result<Option<FeedDemand>, RespValue> {
        let need = match names.iter().filter_map(|name| names_notifications(kind, name)).max() {
            None => return Ok(None),
            Some(false) => FeedNeed::IfNotifying,
            // The setting may be on its way to this node.
            Some(true) => FeedNeed::Always,
        };
        let (relay, deadline) = (&self.resp.relay, self.call().deadline);
        let demand = relay.demand(need);
        if self.resp.front.table().keyspace_events.is_on() {
            let opened = self.sink.write_during(relay.wait_open(deadline)).await;
            opened.map_err(|error| error_reply(&error))?;
        } else if need == FeedNeed::Always {
            self.sink.write_during(relay.wait_open_briefly()).await;
        }
        Ok(Some(demand))
    }

    pub(super) async fn set_keyspace_events(
        &mut self,
        events: KeyspaceEvents,
    ) -> Result<RespValue, RespValue> {
        let _admitted = self.admit_pubsub(&[]).await?;
        let (login, deadline) = (&self.session.login, self.call().deadline);
        let order = format!("CONFIG SET notify-keyspace-events {events}");
        let origin = audit(&self.resp.metrics.events, login.user(), login.requester(false), &order);
        let text = format!("set the keyspace notifications to \"{events}\"");
        let event = origin.begin(OrderSummary::new(text));
        let order = Order::SetKeyspaceEvents(events);
        let set = self.resp.front.service.set_setting(order, deadline);
        event.end(self.sink.write_during(set).await).map_err(|error| error_reply(&error))?;
        if events.is_on() && self.resp.relay.has_listeners() {
            self.sink.write_during(self.resp.relay.wait_open_briefly()).await;
        }
        Ok(RespValue::OK)
    }
}
