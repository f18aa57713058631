//! One watch of a gRPC or HTTP client: its request, its user's rights, and its messages with their cursors.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use raftcache_base::auth::{Authenticator, User};
use raftcache_base::reply_budget::ANSWER_OVERHEAD_BYTES;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_core::acl::{Access, Denial, Rights};
use raftcache_core::feed::{
    Content, Cursor, Detail, Effect, FeedEvent, Filter, KeyEffect, KeyMatch, ResyncReason,
};
use raftcache_core::types::database::client_key;
use raftcache_core::types::{Error, LimitSetting, Reason, SlotSet};
use raftcache_service::Execute;
use raftcache_service::feed::{FeedWatch, WatchOptions, WatchStart, WatchUpdate};
use tokio::time::{sleep, sleep_until};
use xxhash_rust::xxh3::xxh3_64;

use crate::FrontLimits;
use crate::access::Sender;
use crate::front_end::{FrontEnd, RequestContext};
use crate::overload_wait::{OverloadWait, WaitRule};
use crate::socket::activity::Activity;
use crate::validate::{self, invalid};

const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(60);
const BOOKMARK_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How often a message checks whether the reply budget has room again.
const BUDGET_RETRY: Duration = Duration::from_millis(20);
/// Separates a cursor from the hash of its user's rights. Not a character of base64url.
const RIGHTS_MARK: char = '.';

/// The request, as both protocols have it.
#[derive(Clone)]
pub(crate) struct WatchParameters {
    pub keys: KeyMatch,
    pub database: u32,
    pub values: bool,
    pub list: bool,
    /// Empty to start now.
    pub cursor: String,
    pub progress_interval: Option<Duration>,
}

/// `WatchResponse` of `cache.proto` describes the variants.
pub(crate) enum WatchMessage {
    Started,
    Events(Vec<WatchItem>),
    Progress { complete_until: Option<Duration> },
    Synced,
    Resync { reason: &'static str, slots: SlotSet },
}

pub(crate) enum WatchItem {
    Changed(KeyEffect),
    Listed(KeyEffect),
    Flush(SlotSet),
}

impl WatchItem {
    /// The feed carries values as they are stored.
    fn decompress(&mut self) -> Result<(), Error> {
        if let WatchItem::Changed(effect) | WatchItem::Listed(effect) = self
            && let Content::String(value) = &mut effect.content
            && value.kind.is_compressed()
        {
            let plain = value.clone().into_plain();
            *value = plain.map_err(|error| Reason::ReadFailed { detail: error.to_string() })?;
        }
        Ok(())
    }

    fn effect(&self) -> Option<&KeyEffect> {
        match self {
            WatchItem::Changed(effect) | WatchItem::Listed(effect) => Some(effect),
            WatchItem::Flush(_) => None,
        }
    }
}

/// Each message has the cursor that resumes after it. The last item is an error.
pub(crate) type WatchMessages = BoxStream<'static, Result<(WatchMessage, String), Error>>;

impl WatchParameters {
    fn bytes(&self) -> usize {
        match &self.keys {
            KeyMatch::Key(key) | KeyMatch::Prefix(key) => self.cursor.len() + key.len(),
            KeyMatch::All => self.cursor.len(),
        }
    }

    fn filter(&self, limits: &FrontLimits) -> Result<Filter, Error> {
        let key_max = limits.commands.key_max;
        match &self.keys {
            KeyMatch::Key(key) => drop(validate::key(limits, key.clone())?),
            KeyMatch::Prefix(prefix) if prefix.len() > key_max => {
                return Err(validate::too_long("prefix", prefix.len(), key_max, LimitSetting::Key));
            }
            KeyMatch::Prefix(_) | KeyMatch::All => {}
        }
        if self.progress_interval > Some(PROGRESS_INTERVAL_MAX) {
            return Err(invalid(
                "progress_interval",
                format!("is longer than {PROGRESS_INTERVAL_MAX:?}"),
            ));
        }
        let database = validate::database(self.database.into())?;
        let detail = if self.values { Detail::Values } else { Detail::Keys };
        Ok(Filter { database: Some(database), keys: self.keys.clone(), detail })
    }

    /// The feed's cursor, and the `rights_suffix` that it was issued with.
    fn resumed(&self) -> Result<Option<(Cursor, String)>, Error> {
        let text = self.cursor.trim();
        if text.is_empty() {
            return Ok(None);
        }
        let (cursor, suffix) = text.split_at(text.find(RIGHTS_MARK).unwrap_or(text.len()));
        // The suffix is sent back, so it must not hold a line break.
        if suffix
            .get(1..)
            .is_some_and(|hash| hash.len() != 16 || u64::from_str_radix(hash, 16).is_err())
        {
            return Err(invalid("cursor", "is damaged"));
        }
        Ok(Some((cursor.parse()?, suffix.to_owned())))
    }

    fn options(&self, filter: &Filter, after: Option<Cursor>) -> WatchOptions {
        let mut options =
            WatchOptions::new(filter.clone(), after.map_or(WatchStart::Now, WatchStart::Cursor));
        options.list = self.list;
        options.ends_on_outage = true;
        options.progress_interval = self.progress_interval.unwrap_or(options.progress_interval);
        options
    }

    fn check_rights(&self, rights: &Rights) -> Result<(), Denial> {
        if self.database != 0 {
            rights.check_as("select", None)?;
        }
        match &self.keys {
            KeyMatch::Key(key) => rights.check_as("get", Some((key, Access::READ))),
            // The events name keys that the request did not name.
            KeyMatch::Prefix(_) | KeyMatch::All => {
                rights.check_as("get", None).and_then(|()| rights.check_as("scan", None))
            }
        }
    }
}

/// The client of a watch.
struct WatchCaller {
    authorization: Vec<u8>,
    activity: Option<Arc<Activity>>,
    /// The user, if its rights may hide some of the watched keys.
    restricted: Option<Arc<User>>,
}

impl WatchCaller {
    async fn authorize(
        &mut self,
        auth: &Authenticator,
        parameters: &WatchParameters,
    ) -> Result<Option<Arc<User>>, Error> {
        let sender =
            Sender { authorization: &self.authorization, activity: self.activity.as_deref() };
        let user = sender.authorize(auth, |rights| parameters.check_rights(rights)).await?;
        let is_one_key = matches!(parameters.keys, KeyMatch::Key(_));
        self.restricted =
            user.clone().filter(|user| !is_one_key && !user.rights().is_unrestricted());
        Ok(user)
    }

    fn may_read(&self, effect: &KeyEffect) -> bool {
        let key = Some((client_key(&effect.key), Access::READ));
        self.restricted.as_ref().is_none_or(|user| user.rights().check_as("get", key).is_ok())
    }

    /// Ends each cursor. Other rights show other keys, which is a gap also if the client was disconnected meanwhile.
    fn rights_suffix(&self) -> String {
        let hash =
            self.restricted.as_ref().map(|user| xxh3_64(user.rights().to_string().as_bytes()));
        hash.map(|hash| format!("{RIGHTS_MARK}{hash:016x}")).unwrap_or_default()
    }

    /// Rendering copies the values for each watcher. So it waits while the node holds too many unread replies.
    async fn wait_for_budget(&self, items: &[WatchItem]) {
        let Some(activity) = &self.activity else { return };
        let size = |effect: &KeyEffect| {
            ANSWER_OVERHEAD_BYTES + effect.key.len() + effect.content.inline_bytes()
        };
        let bytes = items.iter().filter_map(WatchItem::effect).map(size).sum();
        while activity.replies().budget(usize::MAX).waiting().reserve(bytes).is_err() {
            sleep(BUDGET_RETRY).await;
        }
    }
}

/// Starts a watch, and waits while full queues refuse it. The call's deadline bounds only the start.
///
/// # Errors
/// Invalid parameters, a missing right, a rate limit, or the error of `Messaging::watch`.
pub(crate) async fn open(
    front: &FrontEnd,
    parameters: WatchParameters,
    mut call: RequestContext<'_>,
    activity: Option<Arc<Activity>>,
) -> Result<WatchMessages, Error> {
    call.wait_rule = WaitRule::AmongMany;
    let mut wait = OverloadWait::new(front, parameters.bytes());
    loop {
        let error = match try_open(front, parameters.clone(), call, activity.clone()).await {
            Ok(messages) => return Ok(messages),
            Err(error) => error,
        };
        wait.pause(error, &mut call).await?;
    }
}

async fn try_open(
    front: &FrontEnd,
    parameters: WatchParameters,
    call: RequestContext<'_>,
    activity: Option<Arc<Activity>>,
) -> Result<WatchMessages, Error> {
    let (filter, (after, rights_suffix)) =
        (parameters.filter(&front.limits)?, parameters.resumed()?.unzip());
    let (service, sender) =
        (Arc::clone(&front.service), call.unchecked_sender().unwrap_or_default());
    // Before the check, so that no change of the users is missed.
    let users = service.auth().watch_version();
    let mut caller =
        WatchCaller { authorization: sender.authorization.to_vec(), activity, restricted: None };
    let user = caller.authorize(service.auth(), &parameters).await?;
    if let Some(shedder) = service.shedder() {
        let address = sender.requester().address.map(|address| address.ip());
        shedder.admit_keyless(1, user.as_deref(), address, now())?;
    }
    let options = parameters.options(&filter, after.clone());
    let progress_interval = options.progress_interval.max(BOOKMARK_INTERVAL_MIN);
    let feed = Box::pin(service.watch(options, call.arrived, call.deadline)).await?;
    let mut session = Box::new(WatchSession {
        cursor: after.unwrap_or_else(|| feed.cursor()),
        rights_suffix: rights_suffix.unwrap_or_else(|| caller.rights_suffix()),
        owes_synced: parameters.list,
        progress_interval,
        bookmark_at: now() + progress_interval,
        bookmarked: unfinished_listing(&feed.cursor()),
        arrived: call.arrived,
        restart_timeout: front.limits.timeout(None),
        queue: VecDeque::new(),
        service,
        parameters,
        filter,
        caller,
        users,
        feed,
    });
    session.push(WatchMessage::Started);
    session.restart_if_outdated().await?;
    Ok(Box::pin(stream::try_unfold(session, |mut session| async move {
        Ok(Some((session.next().await?, session)))
    })))
}

struct WatchSession {
    service: Arc<dyn Execute>,
    parameters: WatchParameters,
    filter: Filter,
    caller: WatchCaller,
    users: watch::Receiver<u64>,
    feed: FeedWatch,
    arrived: Instant,
    restart_timeout: Duration,
    /// The messages of at most one update of the feed.
    queue: VecDeque<(WatchMessage, String)>,
    /// Resumes after the last queued message.
    cursor: Cursor,
    rights_suffix: String,
    /// Also set on a resumed watch: its `Synced` may have been lost.
    owes_synced: bool,
    progress_interval: Duration,
    bookmark_at: Instant,
    /// The unfinished part of the listing at the start or the last bookmark.
    bookmarked: Cursor,
}

fn unfinished_listing(cursor: &Cursor) -> Cursor {
    cursor.restrict(&cursor.listing_slots())
}

impl WatchSession {
    async fn next(&mut self) -> Result<(WatchMessage, String), Error> {
        loop {
            if let Some(mut next) = self.queue.pop_front() {
                if let WatchMessage::Events(items) = &mut next.0 {
                    self.caller.wait_for_budget(items).await;
                    items.iter_mut().try_for_each(WatchItem::decompress)?;
                }
                return Ok(next);
            }
            tokio::select! {
                biased;
                Ok(()) = self.users.changed() => {
                    self.caller.authorize(self.service.auth(), &self.parameters).await?;
                    self.restart_if_outdated().await?;
                }
                () = sleep_until(self.bookmark_at), if self.owes_synced => self.bookmark_listing(),
                update = self.feed.next() => self.push_update(update?),
            }
        }
    }

    /// Starts again, with one resync of all slots, if the cursor belongs to other rights or another cluster.
    async fn restart_if_outdated(&mut self) -> Result<(), Error> {
        let suffix = self.caller.rights_suffix();
        let reason = if self.cursor.cluster_id() != self.feed.cursor().cluster_id() {
            ResyncReason::OtherCluster.name()
        } else if suffix != self.rights_suffix {
            "rights_changed"
        } else {
            return Ok(());
        };
        let options = self.parameters.options(&self.filter, None);
        Box::pin(self.feed.restart(options, now() + self.restart_timeout)).await?;
        (self.cursor, self.rights_suffix) = (self.feed.cursor(), suffix);
        self.push(WatchMessage::Resync { reason, slots: self.filter.slots() });
        Ok(())
    }

    /// The feed reports no progress during a listing, which may scan for long without a match. A client would take
    /// that for a failure, and start again from its old cursor.
    fn bookmark_listing(&mut self) {
        (self.cursor, self.bookmark_at) = (self.feed.cursor(), now() + self.progress_interval);
        let unfinished = unfinished_listing(&self.cursor);
        if unfinished != self.bookmarked {
            self.bookmarked = unfinished;
            self.push(WatchMessage::Progress { complete_until: None });
        }
    }

    fn push(&mut self, message: WatchMessage) {
        self.owes_synced |= self.parameters.list && matches!(message, WatchMessage::Resync { .. });
        self.queue.push_back((message, format!("{}{}", self.cursor, self.rights_suffix)));
    }

    fn push_update(&mut self, update: WatchUpdate) {
        let mut messages = match update {
            WatchUpdate::Changes(events) => self.messages_of(events),
            WatchUpdate::Progress { as_of } => {
                vec![WatchMessage::Progress {
                    complete_until: as_of.checked_duration_since(self.arrived),
                }]
            }
        };
        // The feed's cursor holds only after the last message. The resyncs before it get the previous cursor without
        // their slots: a watch that resumes there starts those slots again.
        let last = messages.pop();
        for message in messages {
            if let WatchMessage::Resync { slots, .. } = &message {
                self.cursor.remove(slots);
            }
            self.push(message);
        }
        self.cursor = self.feed.cursor();
        if let Some(last) = last {
            self.push(last);
        }
        if self.owes_synced && self.feed.is_synced() {
            self.owes_synced = false;
            self.push(WatchMessage::Synced);
        }
    }

    /// The resyncs, then at most one message with the events that the user may read.
    fn messages_of(&self, events: Vec<FeedEvent>) -> Vec<WatchMessage> {
        let (mut messages, mut items) = (Vec::new(), Vec::with_capacity(events.len()));
        for event in events {
            match event {
                FeedEvent::Change { effect: Effect::Key(effect), .. } => {
                    items.push(WatchItem::Changed(effect))
                }
                FeedEvent::Change { effect: Effect::Flush { slots, .. }, .. } => {
                    items.push(WatchItem::Flush(slots))
                }
                FeedEvent::Listed(effect) => items.push(WatchItem::Listed(effect)),
                FeedEvent::Resync { slots, reason } | FeedEvent::Halted { slots, reason } => {
                    items.retain(|item| {
                        item.effect().is_none_or(|effect| !slots.contains(effect.slot()))
                    });
                    messages.push(WatchMessage::Resync { reason: reason.name(), slots });
                }
                FeedEvent::ListingBegan { .. } | FeedEvent::ListingEnded { .. } => {}
            }
        }
        items.retain(|item| item.effect().is_none_or(|effect| self.caller.may_read(effect)));
        if !items.is_empty() {
            messages.push(WatchMessage::Events(items));
        }
        messages
    }
}
