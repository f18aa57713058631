//! The orders in which commands, replies and changes can meet.

use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::auth::Authenticator;
use raftcache_base::metrics::Metrics;
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::feed::{FeedEvent, FeedPosition, Point, ResyncReason};
use raftcache_core::redis::command_table;
use raftcache_core::types::{
    Consistency, Database, Generation, RespValue, ShardId, SlotSet, Version,
};

use super::read_state::ReadState;
use super::{KeyChange, Tracking, TrackingOptions};
use crate::FrontLimits;
use crate::resp::change_relay::ChangeRelay;
use crate::resp::dispatch;
use crate::resp::session::Session;
use crate::resp::tests::{ask, front, session};

const BYTES_MAX: usize = 1 << 16;

struct CachingClient {
    session: Session,
    relay: Arc<ChangeRelay>,
    metrics: Arc<Metrics>,
}

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

/// The third word of a step is a log index, which is also the version. The fourth is a shard.
fn position(step: &str) -> FeedPosition {
    let word = |at: usize| step.split(' ').nth(at).unwrap_or("0");
    let point = Point { index: word(2).parse().unwrap(), group: 0 };
    FeedPosition { shard: ShardId(word(3).parse().unwrap()), generation: Generation(0), point }
}

impl CachingClient {
    fn new(options: &str) -> Self {
        let (resp, _) = front(FrontLimits::default());
        let (mut session, relay) = (session(&resp), ChangeRelay::new(BYTES_MAX, &resp.metrics));
        let options = TrackingOptions::parse(&words(options), None, |_| None).unwrap().unwrap();
        Tracking::enable(&mut session.tracking, &relay, &session.registration.client, options)
            .unwrap();
        CachingClient { session, relay, metrics: resp.metrics }
    }

    /// `=keys` asserts the messages since the last such step, with `*` for everything.
    fn play(&mut self, steps: &str) {
        let auth = Authenticator::without_users();
        for (at, step) in steps.split(", ").enumerate() {
            let tracking = self.session.tracking.as_mut().unwrap();
            match step {
                "settle" => tracking.settle(auth),
                "ok" => tracking.on_reply("set", &RespValue::OK),
                "nil" => tracking.on_reply("set", &RespValue::Null),
                "gap" => self.relay.tracked.lock().reset_all(),
                "tick" => self.relay.tracked.lock().release_overdue(),
                "script" => {
                    self.relay.tracked.lock().begin_script(self.session.registration.client.id)
                }
                "retried" => tracking.on_script_reply(&RespValue::OK, auth),
                _ if step.starts_with("read ") => {
                    let keys = words(step).into_iter().skip(1).map(RespValue::Bulk).collect();
                    tracking.on_script_reply(
                        &RespValue::Push(vec![RespValue::Set(keys), RespValue::OK]),
                        auth,
                    );
                }
                _ if step.starts_with('=') => {
                    assert_eq!(self.messages(), step[1..], "step {at} of {steps}")
                }
                _ if step.starts_with("change ") => {
                    let position = position(step);
                    let seen_from = Some((Database::ZERO, Version(position.point.index)));
                    self.relay.tracked.lock().on_change(
                        &words(step)[1],
                        KeyChange { position, seen_from },
                        auth,
                    )
                }
                _ if step.starts_with("before ") || step.starts_with("version ") => {
                    let seen = match step.starts_with("before ") {
                        true => ReadState::Before(position(step)),
                        false => {
                            ReadState::Version(Database::ZERO, Version(position(step).point.index))
                        }
                    };
                    self.relay.tracked.lock().end_read(
                        self.session.registration.client.id,
                        &words(step)[1],
                        seen,
                    )
                }
                _ => {
                    let args = words(step);
                    tracking.on_command(command_table::find(&args[0]).unwrap(), &args, 1024);
                }
            }
        }
    }

    fn messages(&self) -> String {
        let mut keys = Vec::new();
        let batch = self.session.registration.client.invalidations.take();
        batch.render(Protocol::Resp3, false, |push| {
            let RespValue::Push(fields) = push else { panic!("{push:?}") };
            let RespValue::Array(named) = &fields[1] else { return keys.push("*".to_owned()) };
            let [RespValue::Bulk(key)] = &named[..] else { panic!("{named:?}") };
            keys.push(String::from_utf8_lossy(key).into_owned());
        });
        keys.join(" ")
    }

    fn used(&self, budget: &'static str) -> usize {
        self.metrics.budgets.used_bytes(budget)
    }
}

#[tokio::test]
async fn an_invalidation_follows_the_reply_of_its_key_and_waits_for_no_other() {
    for options in ["on", "on bcast"] {
        for steps in [
            "GET a, settle, GET b, change a, change b, =a, settle, =b",
            "GET a, gap, =*, settle, =*, GET a, settle, =",
            "GET a, tick, tick, change a, tick, =, tick, =*, settle, =*, tick, tick, =",
        ] {
            CachingClient::new(options).play(steps);
        }
    }
}

#[tokio::test]
async fn only_changes_that_the_first_read_has_seen_are_skipped() {
    for steps in [
        "GET a, before a 5, settle, change a 3, change a 4, =, change a 5, =a",
        "GET a, change a 4, before a 5, settle, =, change a 5, =a",
        "GET a, change a 4, change a 5, before a 5, =, settle, =a",
        "GET a, before a 5, change a 5, =, settle, =a",
        "GET a, before a 5, settle, change a 4 1, =a",
        "GET a, before a 5, settle, STRLEN a, before a 9, settle, change a 7, =a",
        "GET a, settle, GET a, before a 9, settle, change a 7, =a",
        "SET a 1, GET a, version a 5, settle, change a 5, =, change a 6, =a",
        "SET a 1, GET a, SET a 2, version a 5, settle, =a",
        "EVAL text 0, script, SET a 1, read a, settle, =a",
    ] {
        CachingClient::new("on").play(steps);
    }
}

#[tokio::test]
async fn no_change_of_a_key_that_a_script_read_is_missed() {
    for (options, steps) in [
        ("on", "change b, read a, settle, =, change a, =a"),
        ("on", "change a, read a b, =, settle, =a, change b, =b"),
        ("on bcast", "change a, =a, read a b, settle, =a"),
        ("on", "gap, =*, read a, settle, =*"),
        ("on", "retried, =*, settle, =*"),
    ] {
        CachingClient::new(options).play(&format!("EVAL text 0, script, {steps}"));
    }
}

#[tokio::test]
async fn an_own_write_invalidates_ahead_of_the_feed() {
    CachingClient::new("on")
        .play("GET a, settle, SET a 1, ok, settle, =a, change a, =, FLUSHDB, settle, =*");
}

#[tokio::test]
async fn noloop_never_hides_the_change_of_another_client() {
    for options in ["on noloop", "on bcast noloop"] {
        for steps in [
            "SET a 1, ok, settle, change a, =, change a, =a",
            "SET a 1, change a, ok, settle, =, change a, =a",
            "SET a 1, change a, change a, ok, settle, =a",
            "SET a 1 NX, change a, nil, settle, =a",
            "SET a 1 NX, SET b 1, nil, ok, settle, change a, =a",
            "SET a 1 PXAT 1, ok, settle, change a, =a",
            "SET a 1, ok, settle, gap, =*, GET a, settle, change a, =a",
            "SET a 1, gap, SET a 2, change a, ok, ok, settle, =*, GET a, settle, change a, =a",
        ] {
            CachingClient::new(options).play(&format!("GET a, settle, {steps}"));
        }
    }
}

/// INV-8.
#[tokio::test]
async fn a_full_table_invalidates_its_oldest_key_and_a_full_queue_everything() {
    let mut client = CachingClient::new("on");
    let first = (0..1000).find_map(|key| {
        client.play(&format!("GET {key}, settle"));
        Some(client.messages()).filter(|keys| !keys.is_empty())
    });
    assert_eq!(first.unwrap(), "0");
    (1000..2000).for_each(|key| client.play(&format!("GET {key}, settle")));
    assert!(client.used("tracking") <= BYTES_MAX / 2);
    client.play("=*");
    client.session.reset();
    assert_eq!((client.used("tracking"), client.used("invalidations")), (0, 0));
    assert_eq!(client.relay.tracked.lock().counts(), [0; 3]);
}

#[tokio::test]
async fn a_resync_invalidates_everything() {
    let (mut client, (_, service)) = (CachingClient::new("on"), front(FrontLimits::default()));
    client.play("GET a, settle");
    let resync = FeedEvent::Resync { slots: SlotSet::all(), reason: ResyncReason::TooOld };
    client.relay.relay(&*service, &[resync]).await;
    client.play("=*");
}

#[tokio::test]
async fn a_tracked_read_is_never_stale() {
    let (mut client, (resp, _)) = (CachingClient::new("on"), front(FrontLimits::default()));
    client.session.readonly = true;
    let context = dispatch::context(&resp, &mut client.session, false);
    assert_eq!(context.consistency, Consistency::Linearizable);
}

/// `Noting::find_script` asserts it.
#[tokio::test]
async fn invalidations_are_written_while_exec_waits_for_a_script() {
    let (resp, _) = front(FrontLimits::default());
    let script = format!("EVALSHA {} 1 a", "0".repeat(40));
    let replies = ask(&resp, &mut session(&resp), &["MULTI", &script, "EXEC"]).await;
    assert!(replies.contains("*1\r\n-NOSCRIPT"), "{replies}");
}
