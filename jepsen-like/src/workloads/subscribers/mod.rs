//! All clients publish on one channel: with a script or a transaction that counts a key up, and over Redis's protocol also
//! with `PUBLISH` alone. Each Redis client subscribes too, and again when it is closed. [`rules`] has the rules.

mod rules;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::rules::{Received, SubscriberStep};
use super::{Caller, FOREIGN, Kind, Values, Workload, number};
use crate::check::{Verdict, judge};
use crate::history::{Error, History};
use crate::wire::{Subscription, Wire};

const COUNTERS: u32 = 4;
/// Its second key may be in another shard.
const SCRIPT: &str = "redis.call('get', KEYS[2]) local count = redis.call('incr', KEYS[1]) \
    redis.call('publish', ARGV[1], ARGV[2]) return count";
/// Longer than a node takes to give up on a message.
const LAST_WAIT: Duration = Duration::from_secs(15);

/// What is asked for. A subscription has the number of its `subscribe`.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `{"publish": 5}`.
    Publish(i64),
    /// `{"count": {"counter": 0, "id": 5}}` also publishes 5; the result is the new count.
    Count { counter: u32, id: i64 },
    /// `{"subscribe": 3}`.
    Subscribe(i64),
    /// `{"receive": 3}`; the result is `{"ids": [5], "is_closed": false}`.
    Receive(i64),
    /// As `receive`, long after the last fault and the last message.
    ReceiveLast(i64),
}

fn step(op: Op, answer: Option<&Value>) -> serde_json::Result<Option<SubscriberStep>> {
    Ok(match op {
        Op::Publish(id) => Some(SubscriberStep::Send { id, counter: None, count: None }),
        Op::Count { counter, id } => {
            let count = answer.map(i64::deserialize).transpose()?;
            Some(SubscriberStep::Send { id, counter: Some(counter), count })
        }
        Op::Subscribe(subscription) => answer.map(|_| SubscriberStep::Subscribe(subscription)),
        Op::Receive(subscription) | Op::ReceiveLast(subscription) => {
            let is_last = matches!(op, Op::ReceiveLast(_));
            let received = answer.map(Received::deserialize).transpose()?;
            received.map(|received| SubscriberStep::Receive { subscription, received, is_last })
        }
    })
}

/// # Errors
/// Fails as [`History::by_key`] does.
pub fn check(history: &History) -> Result<Verdict, Error> {
    Ok(judge(&history.by_key(Kind::Subscribers, step)?, rules::check))
}

pub struct Clients {
    channel: String,
    ids: Values,
    /// By process, with their numbers. A step takes its own out, so the lock is held briefly.
    subscriptions: Mutex<BTreeMap<u32, (i64, Subscription)>>,
}

impl Clients {
    /// On the channel of this name, and on keys that begin so.
    pub fn new(name: &str) -> Clients {
        Clients {
            channel: name.to_owned(),
            ids: Values::default(),
            subscriptions: Mutex::default(),
        }
    }

    async fn publish(&self, caller: &mut Caller) {
        let id = self.ids.next();
        let call = caller.begin(&self.channel, &Op::Publish(id));
        let reply = caller.wire.call(&["PUBLISH", &self.channel, &id.to_string()]).await;
        call.end(&reply.map(drop));
    }

    async fn count(&self, caller: &mut Caller) {
        let (id, counter) = (self.ids.next(), caller.random.random_range(0..COUNTERS));
        let other = if caller.chance(25) { counter + 1 } else { counter };
        let [key, other] = [counter, other].map(|counter| format!("{}:{counter}", self.channel));
        let (channel, payload) = (self.channel.as_str(), id.to_string());
        let is_queued = matches!(caller.wire, Wire::Resp(_)) && caller.chance(50);
        let call = caller.begin(channel, &Op::Count { counter, id });
        let reply = if is_queued {
            let commands: [&[&str]; 3] =
                [&["INCR", &key], &["EXISTS", &other], &["PUBLISH", channel, &payload]];
            let words = |words: &[&str]| Vec::from_iter(words.iter().map(|it| (*it).to_owned()));
            let commands = commands.map(words);
            caller.wire.atomic_calls(&commands).await.map(|replies| replies.concat())
        } else {
            caller.wire.call(&["EVAL", SCRIPT, "2", &key, &other, channel, &payload]).await
        };
        call.end(&reply.map(|all| all.first().map_or(FOREIGN, |text| number(text))));
    }

    async fn subscribe(&self, caller: &Caller) -> Option<(i64, Subscription)> {
        let Wire::Resp(wire) = &caller.wire else { return None };
        let id = self.ids.next();
        let call = caller.begin(&self.channel, &Op::Subscribe(id));
        let subscription = wire.subscribe(&self.channel).await;
        call.end(&subscription.as_ref().map(|_| ()).map_err(Clone::clone));
        Some((id, subscription.ok()?))
    }

    /// Returns whether the subscription is still open.
    fn receive(&self, caller: &Caller, op: Op, subscription: &Subscription) -> bool {
        let call = caller.begin(&self.channel, &op);
        let (payloads, is_closed) = subscription.take();
        let ids = payloads.iter().map(|payload| number(payload)).collect();
        call.end(&Ok(Received { ids, is_closed }));
        !is_closed
    }
}

impl Workload for Clients {
    async fn step(&self, caller: &mut Caller) {
        let own = self.subscriptions.lock().remove(&caller.process);
        let own = match own.filter(|(id, of)| self.receive(caller, Op::Receive(*id), of)) {
            Some(open) => Some(open),
            None => self.subscribe(caller).await,
        };
        self.subscriptions.lock().extend(own.map(|own| (caller.process, own)));
        self.count(caller).await;
        if matches!(caller.wire, Wire::Resp(_)) {
            self.publish(caller).await;
        }
    }

    async fn last(&self, caller: &mut Caller) {
        tokio::time::sleep(LAST_WAIT).await;
        for (id, subscription) in self.subscriptions.lock().values() {
            self.receive(caller, Op::ReceiveLast(*id), subscription);
        }
    }
}
