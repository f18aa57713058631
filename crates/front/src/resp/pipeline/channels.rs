//! Executes the pub/sub commands of a pipeline. Each waits for the commands before it, so a subscriber that gets a
//! message can read what its publisher wrote earlier.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::pubsub::{Broker, Census, ChannelFilter};
use raftcache_core::codec::resp::parse::Parsed;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::parse::{is, printable};
use raftcache_core::redis::plan::lowering::PendingReply;
use raftcache_core::redis::pubsub::{ChannelKind, ChannelMessage, check_channels};
use raftcache_core::types::RespValue;
use raftcache_service::Permit;

use super::Pipeline;
use crate::publishing::{self, count_reply};
use crate::resp::action::{Action, PubSubAction};
use crate::resp::connection::push_feed::PushFeed;
use crate::resp::dispatch;
use crate::resp::pipeline::reply_sink::ReplySink;
use crate::resp::shared::RespPortKind;
use crate::resp::subscriptions::{Confirmation, Subscriptions, confirm};

impl<'a, O: ReplySink> Pipeline<'a, O> {
    /// Runs and answers a command. `PUBLISH` takes those that directly follow it from `requests`.
    pub(super) async fn pubsub(&mut self, action: PubSubAction, requests: &mut VecDeque<Parsed>) {
        self.flush().await;
        let reply = match action {
            PubSubAction::Publish(message) => return self.publish(*message, requests).await,
            PubSubAction::Subscribe(kind, names) => self.subscribe(kind, names).await.err(),
            PubSubAction::Unsubscribe(kind, names) => return self.unsubscribe(kind, names).await,
            PubSubAction::Monitor => Some(self.monitor().await.err().unwrap_or(RespValue::OK)),
            PubSubAction::Track(options) => {
                Some(self.track(*options).await.unwrap_or_else(|error| error))
            }
            PubSubAction::Inspect(args) => {
                Some(self.inspect(&args).await.unwrap_or_else(|error| error))
            }
        };
        if let Some(reply) = reply {
            self.enqueue(PendingReply::Ready(reply));
        }
    }

    pub(super) async fn admit_pubsub(
        &mut self,
        messages: &[ChannelMessage],
    ) -> Result<(&'a Arc<Broker>, Permit<'a>), RespValue> {
        let (service, login) = (&*self.resp.front.service, &self.session.login);
        self.check_may_start().map_err(|error| error_reply(&error))?;
        let admit = publishing::admit(service, messages, login.user(), self.call(), true);
        self.waited = Duration::ZERO;
        self.sink.write_during(admit).await.map_err(|error| error_reply(&error))
    }

    async fn publish(&mut self, first: ChannelMessage, requests: &mut VecDeque<Parsed>) {
        let (mut messages, mut places) = (vec![first], vec![self.queue.len()]);
        // The replies are filled in below.
        self.enqueue(PendingReply::Ready(RespValue::Null));
        while let Some(request @ Parsed::Arguments(args)) = requests.front()
            && args.first().is_some_and(|name| is(name, "publish") || is(name, "spublish"))
            && self.session.login.is_current(self.resp.front.service.auth())
        {
            self.session.end();
            self.session.begin();
            let reply = match dispatch::dispatch(self.resp, self.session, request) {
                Action::PubSub(PubSubAction::Publish(message)) => {
                    messages.push(*message);
                    places.push(self.queue.len());
                    RespValue::Null
                }
                Action::Reply(refusal) => refusal,
                _ => unreachable!("PUBLISH is accepted or refused"),
            };
            self.enqueue(PendingReply::Ready(reply));
            requests.pop_front();
        }
        self.session.end_burst();
        let counts = match self.admit_pubsub(&messages).await {
            Ok((broker, _permit)) => Ok(self.sink.write_during(broker.publish(&messages)).await),
            Err(refusal) => Err(refusal),
        };
        for (at, place) in places.into_iter().enumerate() {
            let reply =
                counts.as_ref().map_or_else(RespValue::clone, |counts| count_reply(counts[at]));
            self.queue[place].reply = PendingReply::Ready(reply);
        }
        self.put_messages().await;
    }

    async fn subscribe(&mut self, kind: ChannelKind, names: Vec<Bytes>) -> Result<(), RespValue> {
        check_channels(&names)?;
        let (broker, _permit) = self.admit_pubsub(&[]).await?;
        let demand = self.open_feed_for(kind, &names).await?;
        let added = self.subscriptions(broker).add(kind, names, demand);
        self.session.subscriptions_changed();
        self.confirm_all(added.map_err(|error| error_reply(&error))?);
        Ok(())
    }

    async fn monitor(&mut self) -> Result<(), RespValue> {
        let (broker, _permit) = self.admit_pubsub(&[]).await?;
        let monitors = &self.resp.clients.monitors;
        let Subscriptions { client, feed, monitoring, .. } = self.subscriptions(broker);
        if monitoring.is_some() {
            return Ok(());
        }
        let added = monitors.add(client, &feed.queue).map(|added| *monitoring = Some(added));
        self.session.subscriptions_changed();
        added
    }

    /// Lets the connection receive pushes. `Session::subscriptions_changed` must follow.
    fn subscriptions(&mut self, broker: &Broker) -> &mut Subscriptions {
        let (session, auth) = (&mut *self.session, self.resp.front.service.auth());
        session.subscriptions.get_or_insert_with(|| {
            let client = Arc::clone(&session.registration.client);
            let subscriber = broker.subscriber(client.closing.clone());
            let feed = PushFeed::new(
                Arc::clone(subscriber.queue()),
                auth,
                session.login.users_version(),
                session.protocol,
            );
            // The connection hands the feed to its wire before the next command.
            session.yields = true;
            Box::new(Subscriptions { subscriber, feed, client, notified: None, monitoring: None })
        })
    }

    /// No message of a subscription follows the confirmation of its end.
    async fn unsubscribe(&mut self, kind: ChannelKind, names: Vec<Bytes>) {
        // First with the names still there: the check of the user's rights needs them.
        self.put_messages().await;
        let removed = match &mut self.session.subscriptions {
            Some(subscriptions) => subscriptions.remove(kind, names),
            None if names.is_empty() => vec![(None, 0)],
            None => names.into_iter().map(|name| (Some(name), 0)).collect(),
        };
        self.put_messages().await;
        self.session.subscriptions_changed();
        if !self.session.yields {
            self.confirm_all(removed);
        }
    }

    /// Confirmations are pushes, so `CLIENT REPLY` does not suppress them.
    fn confirm_all(&mut self, confirmations: Vec<Confirmation>) {
        for confirmation in confirmations {
            self.sink.put(confirm(self.session.command, confirmation), self.session.protocol);
        }
        self.sink.charge();
    }

    /// Ends the batch if the connection closes.
    async fn put_messages(&mut self) {
        if self.session.subscriptions.is_some() {
            self.session.batch_permit = None;
        }
        let Some(subscriptions) = &self.session.subscriptions else { return };
        let user = (&mut self.session.login, self.resp.front.service.auth());
        let output_bytes_max = self.resp.front.limits.resp.output_size_max;
        subscriptions.put_messages(user, self.sink, output_bytes_max, self.activity).await;
        self.session.yields |= subscriptions.client.closing.is_cancelled();
    }

    /// `PUBSUB`. On the cluster port it covers this node only, because cluster clients add up the nodes' answers.
    async fn inspect(&mut self, args: &[Bytes]) -> Result<RespValue, RespValue> {
        let (command, names) = (self.session.command, &args[2..]);
        check_channels(names)?;
        let kind = match command {
            "pubsub|numpat" => ChannelKind::Pattern,
            "pubsub|shardchannels" | "pubsub|shardnumsub" => ChannelKind::Sharded,
            _ => ChannelKind::Plain,
        };
        let filter = match names {
            _ if command.ends_with("numsub") => {
                ChannelFilter::Named(names.iter().cloned().collect())
            }
            [] => ChannelFilter::Matching("*".into()),
            [pattern] => ChannelFilter::Matching(pattern.clone()),
            _ => {
                let name = printable(&args[1]);
                return Err(RespValue::error(format!(
                    "ERR unknown subcommand or wrong number of arguments for '{name}'. Try PUBSUB HELP."
                )));
            }
        };
        let (census, (broker, _permit)) = (Census { kind, filter }, self.admit_pubsub(&[]).await?);
        let asked =
            broker.census(&census, self.resp.kind != RespPortKind::Cluster, self.call().deadline);
        let found = self.sink.write_during(asked).await.map_err(|error| error_reply(&error))?;
        let with_count = |name: &Bytes| {
            [RespValue::Bulk(name.clone()), count_reply(found.get(name).copied().unwrap_or(0))]
        };
        Ok(match census.filter {
            ChannelFilter::Named(_) | ChannelFilter::Receiving(_) => {
                RespValue::Array(names.iter().flat_map(with_count).collect())
            }
            ChannelFilter::Matching(_) if kind == ChannelKind::Pattern => {
                count_reply(found.len() as u64)
            }
            ChannelFilter::Matching(_) => {
                RespValue::Array(found.into_keys().map(RespValue::Bulk).collect())
            }
        })
    }
}
