//! Pub/sub: all that a subscriber and a publisher receive. Our side is a real node.

use super::both::plain;
use super::client::{Client, words};
use super::redis::Redis;

/// `s` is the subscriber and `p` the publisher. No command has several results whose order Redis leaves open.
#[rustfmt::skip]
const STEPS: &[&str] = &[
    "s UNSUBSCRIBE", "s PUNSUBSCRIBE x y", "s SUNSUBSCRIBE", "s SUBSCRIBE", "p PUBLISH a", "p PUBLISH a nobody",
    "s SUBSCRIBE a b a", "s PSUBSCRIBE [ab]*", "s SSUBSCRIBE a", "s PING", "s PING x", "s PING x y", "s GET k",
    "s CLIENT GETNAME", "s nosuch", "p PUBLISH a 1", "p PUBLISH bb ", "p PUBLISH c 3", "p SPUBLISH a 4", "p SPUBLISH b 5",
    "p PUBSUB CHANNELS a*", "p PUBSUB CHANNELS z", "p PUBSUB CHANNELS a b", "p PUBSUB NUMSUB", "p PUBSUB NUMSUB b z b",
    "p PUBSUB NUMPAT", "p PUBSUB NUMPAT x", "p PUBSUB SHARDCHANNELS", "p PUBSUB SHARDNUMSUB a b", "p PUBSUB", "p PUBSUB x",
    "p CLIENT LIST TYPE pubsub", "p SELECT 1",
    "p MULTI", "p SETEX k 100 v", "p PUBLISH a 6", "p EVAL return{redis.call('incr','n'),redis.call('publish','a',7)} 1 k", "p INCR k", "p SPUBLISH a 8",
    "p EXEC", "p MULTI", "p PUBLISH a 9", "p EXEC", "p MULTI", "p PUBLISH a discarded", "p DISCARD",
    "p MULTI", "p PUBLISH a dirty", "p GET", "p EXEC", "p WATCH k", "p DEL k", "p MULTI", "p PUBLISH a watched", "p EXEC",
    "p EVAL redis.call('spublish','a',10)return{err='NO'..string.char(32)..'way'} 0", "p EVAL_RO return(redis.pcall('publish','a',11)) 0",
    "p EVAL return(redis.pcall('subscribe','a')) 0", "s UNSUBSCRIBE b z", "p PUBLISH b 12", "s UNSUBSCRIBE", "s UNSUBSCRIBE",
    "s PUNSUBSCRIBE", "s GET k", "s SUNSUBSCRIBE", "s GET k", "s SUBSCRIBE ", "p PUBLISH  13", "s RESET", "p PUBLISH  14",
    "p CLIENT LIST TYPE pubsub", "s SUBSCRIBE a",
];

async fn transcript(port: u16, protocol: &str) -> Vec<String> {
    let (mut subscriber, mut publisher) =
        (Client::fresh(port, protocol).await, Client::fresh(port, protocol).await);
    let mut lines = Vec::new();
    for step in STEPS {
        let (command, mut line) = (words(&step[2..]), format!("RESP{protocol} {step}: "));
        match step.starts_with('p') {
            true => line += &plain(&publisher.ask(&command).await),
            false => subscriber.send(&command).await,
        }
        // Its reply follows all that the step has sent to the subscriber.
        subscriber.send(&words("PING end-of-step")).await;
        while !line.contains("end-of-step") {
            line += &plain(&subscriber.read().await);
        }
        lines.push(line);
    }
    subscriber.send(&words("QUIT")).await;
    lines.push(subscriber.rest().await);
    lines
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_and_publishers_receive_what_redis_sends() {
    let Some(redis) = Redis::start().await else { return };
    let (_cluster, port) = super::lua::node().await;
    for protocol in ["2", "3"] {
        let (ours, theirs) =
            (transcript(port, protocol).await, transcript(redis.port, protocol).await);
        let differ: Vec<_> =
            ours.iter().zip(&theirs).filter(|(ours, theirs)| ours != theirs).collect();
        assert!(differ.is_empty(), "ours, then Redis: {differ:#?}");
    }
}
