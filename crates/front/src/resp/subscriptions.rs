//! The subscriptions of one Redis connection.

use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::auth::Authenticator;
use raftcache_base::pubsub::Subscriber;
use raftcache_core::redis::pubsub::ChannelKind;
use raftcache_core::types::{Error, RespValue};

use super::change_relay::FeedDemand;
use super::clients::Client;
use super::connection::push_feed::PushFeed;
use super::login::Login;
use super::monitors::Monitoring;
use super::notifications::names_notifications;
use super::pipeline::reply_sink::ReplySink;
use crate::publishing::count_reply;
use crate::socket::activity::Activity;

/// A name, and the number of subscriptions that its confirmation shows.
pub(super) type Confirmation = (Option<Bytes>, usize);

/// The push that answers `command` for one name.
pub(super) fn confirm(command: &'static str, (name, count): Confirmation) -> RespValue {
    let name = name.map_or(RespValue::Null, RespValue::Bulk);
    RespValue::Push(vec![RespValue::Bulk(command.into()), name, count_reply(count as u64)])
}

pub(super) struct Subscriptions {
    pub(super) subscriber: Subscriber,
    pub(super) feed: Arc<PushFeed>,
    pub(super) client: Arc<Client>,
    /// Set while subscriptions can match keyspace notifications, with their number.
    pub(super) notified: Option<(FeedDemand, usize)>,
    /// Set after `MONITOR`, whose lines use the same queue.
    pub(super) monitoring: Option<Monitoring>,
}

impl Subscriptions {
    /// By `ChannelKind`.
    pub(super) fn counts(&self) -> [usize; 3] {
        ChannelKind::ALL.map(|kind| self.subscriber.names(kind).len())
    }

    pub(super) fn has_names(&self) -> bool {
        self.counts() != [0; 3]
    }

    /// Redis counts channels and patterns together, and sharded channels apart.
    fn count(&self, kind: ChannelKind) -> usize {
        let [plain, patterns, sharded] = self.counts();
        if kind == ChannelKind::Sharded { sharded } else { plain + patterns }
    }

    /// Subscribes to all names, or at a limit to none. `demand` is set if a name can match keyspace notifications.
    pub(super) fn add(
        &mut self,
        kind: ChannelKind,
        names: Vec<Bytes>,
        demand: Option<FeedDemand>,
    ) -> Result<Vec<Confirmation>, Error> {
        let mut count = self.count(kind);
        let added = self.subscriber.subscribe(kind, &names)?;
        if let Some(demand) = demand {
            let need = demand.need;
            let listen = || (demand.listen(self.subscriber.id(), &self.client), 0);
            let (demand, matching) = self.notified.get_or_insert_with(listen);
            demand.raise(need);
            let new = names.iter().zip(&added).filter(|(_, is_new)| **is_new);
            *matching += new.filter_map(|(name, _)| names_notifications(kind, name)).count();
        }
        let confirmations = names.into_iter().zip(added).map(|(name, is_new)| {
            count += usize::from(is_new);
            (Some(name), count)
        });
        Ok(confirmations.collect())
    }

    /// Without names, ends all subscriptions of the kind.
    pub(super) fn remove(&mut self, kind: ChannelKind, mut names: Vec<Bytes>) -> Vec<Confirmation> {
        if names.is_empty() {
            names.extend(self.subscriber.names(kind).iter().cloned());
        }
        if names.is_empty() {
            return vec![(None, self.count(kind))];
        }
        let confirmations = names.into_iter().map(|name| {
            if let Some((_, matching)) = &mut self.notified
                && self.subscriber.names(kind).contains(&name)
            {
                *matching -= usize::from(names_notifications(kind, &name).is_some());
            }
            self.notified.take_if(|(_, matching)| *matching == 0);
            self.subscriber.unsubscribe(kind, &name);
            (Some(name), self.count(kind))
        });
        confirmations.collect()
    }

    /// After a change of the users, closes the connection if its login or the right to a subscription is gone.
    pub(super) async fn check_rights(
        &self,
        login: &mut Login,
        auth: &Authenticator,
        activity: Option<&Activity>,
    ) {
        if self.feed.is_checked() {
            return;
        }
        login.renew(auth, activity).await;
        let is_allowed = |kind: ChannelKind| {
            let mut names = self.subscriber.names(kind).iter();
            login.user().is_none_or(|user| names.all(|name| user.rights().has_channel(kind, name)))
        };
        let may_monitor = self.monitoring.is_none()
            || login.user().is_none_or(|user| user.rights().check_as("monitor", None).is_ok());
        match !login.is_stranger() && may_monitor && ChannelKind::ALL.into_iter().all(is_allowed) {
            true => self.feed.set_checked(login.users_version()),
            false => self.client.closing.cancel(),
        }
    }

    /// Moves the queued messages to the output, unless the connection closes.
    pub(super) async fn put_messages(
        &self,
        (login, auth): (&mut Login, &Authenticator),
        sink: &mut impl ReplySink,
        output_bytes_max: usize,
        activity: Option<&Activity>,
    ) {
        let closing = &self.client.closing;
        loop {
            self.check_rights(login, auth, activity).await;
            if closing.is_cancelled()
                || self.feed.put_all(sink, output_bytes_max, activity, closing).await
            {
                return;
            }
        }
    }
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        self.client.update(|state| state.subscriptions = [0; 3]);
    }
}
