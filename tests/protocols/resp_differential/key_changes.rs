//! `CLIENT TRACKING` and keyspace notifications. Our side is a real node with one shard, so its changes have one order.

use super::client::{Client, words};
use super::redis::Redis;

/// `t` tracks, `w` writes, and `r` is a second connection, whose id is `ID`.
#[rustfmt::skip]
const TRACKING: &[&[&str]] = &[
    &["t CLIENT TRACKING on;CLIENT TRACKINGINFO;CLIENT GETREDIR;GET a", "w SET a 1", "w SET a 2", "t MGET a b", "w MSET a 1 b 1 c 1",
      "t GET a", "t SET a 3", "t HGETALL h", "w HSET h f 1", "t HLEN h", "w EXPIRE h 900", "t EXISTS h", "w DEL h",
      "t MULTI;GET a;EXEC", "w INCR a", "t EVAL_RO return(redis.call('get',KEYS[1])) 1 a", "w INCR a",
      "t GET a", "w SELECT 1;SET a 1;SELECT 0", "t GET a;CLIENT TRACKING off;CLIENT TRACKINGINFO", "w INCR a"],
    &["t CLIENT TRACKING on OPTIN;GET a;CLIENT CACHING no;CLIENT CACHING x;CLIENT CACHING yes;CLIENT TRACKINGINFO;GET b;GET c",
      "w MSET a 1 b 1 c 1", "t CLIENT CACHING yes;MULTI;GET a;GET b;EXEC;GET c", "w DEL a b c", "t CLIENT TRACKING on OPTOUT"],
    &["t CLIENT TRACKING on OPTOUT;GET a;CLIENT CACHING yes;CLIENT CACHING no;CLIENT TRACKINGINFO;GET b;GET c", "w MSET a 1 b 1 c 1"],
    &["t CLIENT TRACKING on BCAST PREFIX b PREFIX aa;CLIENT TRACKINGINFO", "w MSET a 1 aa 1", "w SET bb 1", "t SET bb 2",
      "t CLIENT TRACKING on BCAST PREFIX a;CLIENT TRACKING on;CLIENT TRACKING on BCAST PREFIX c", "w SET c 1", "w DEL bb"],
    &["t CLIENT TRACKING on NOLOOP;GET a", "t SET a 1", "t GET a", "t SET a 2 NX", "w SET a 3"],
    // Some writes store the value that is there. They must still use up their own change.
    &["t CLIENT TRACKING on BCAST NOLOOP PREFIX k;CLIENT TRACKINGINFO", "t SET k 1;SET k 1;SETEX k 900 1;MSET k 1 k2 1;SETNX k 1",
      "w SET k 2", "t INCR k;INCRBY k 0;DECRBY k 0;DEL k;DEL k", "w SET k 3", "t MULTI;SET k 1;SET k 2 NX;SET k 1;EXEC", "w DEL k",
      "t HSET k f 1;HSET k f 1;HMSET k f 1;HINCRBY k f 0;HDEL k x;INCR k", "w DEL k", "t SADD k 1 2;SADD k 1;SREM k 1", "w DEL k",
      "t ZADD k 1 a 2 b;ZADD k 1 a;ZREM k a", "w DEL k", "t LPUSH k 1;RPUSH k 1", "w DEL k"],
    &["t CLIENT TRACKING on REDIRECT ID;GET a", "w SET a 1", "r HELLO 2", "t GET a", "w SET a 2", "r SUBSCRIBE __redis__:invalidate",
      "t HELLO 2;GET a", "w SET a 3", "t CLIENT TRACKING on REDIRECT ID REDIRECT ID"],
    &["t CLIENT TRACKING on PREFIX a;CLIENT TRACKING on BCAST OPTIN;CLIENT TRACKING on OPTIN OPTOUT;CLIENT TRACKING on REDIRECT 0",
      "t CLIENT TRACKING on REDIRECT x;CLIENT TRACKING on PREFIX;CLIENT TRACKING off x;CLIENT TRACKING on BCAST PREFIX a PREFIX ab",
      "t MULTI;CLIENT TRACKING on;GET a;EXEC", "w SET a 1", "t RESET;CLIENT GETREDIR"],
];

#[rustfmt::skip]
const NOTIFIED: &[&str] = &[
    "CONFIG SET notify-keyspace-events KEAn", "SET a 1", "SET a 2 NX", "SETEX a 900 1", "PERSIST a", "EXPIRE a 900", "INCR a",
    "APPEND a 1", "SETRANGE a 0 1", "INCRBYFLOAT a 1", "SETBIT a 0 1", "GETDEL a", "DEL a", "HSET h f 1", "HINCRBY h f 1", "HDEL h f",
    "CONFIG SET notify-keyspace-events AE", "CONFIG GET notify-keyspace-events", "MSET a 1 b 2", "RENAME a c", "COPY c d", "MOVE d 1",
    "EXPIRE c 0", "RPUSH l 1 2", "LSET l 0 3", "LPOP l", "BRPOP l 0", "SADD s 1", "SUNIONSTORE t s", "SPOP s", "ZADD z 1 a",
    "ZINCRBY z 1 a", "ZPOPMIN z", "XADD x 1 f v", "XDEL x 1", "EVAL redis.call('incr',KEYS[1]) 1 b", "FLUSHALL",
    "CONFIG SET notify-keyspace-events K$", "CONFIG GET notify-*", "SELECT 3", "SET a 1", "DEL a", "LPUSH l 1",
];

/// What the client receives before the first frame with this text.
async fn read_until(client: &mut Client, end: &str) -> Vec<String> {
    let mut frames = Vec::new();
    loop {
        match format!("{:?}", client.read().await) {
            frame if frame.contains(end) => return frames,
            frame => frames.push(frame),
        }
    }
}

/// The replies and pushes so far. Redis puts a push before or after the reply of the command that causes it.
async fn received(client: &mut Client) -> Vec<String> {
    let mut frames = Vec::new();
    for _ in 0..2 {
        client.send(&words("PING end-of-step")).await;
        frames.extend(read_until(client, "end-of-step").await);
    }
    // The reply of `HELLO` differs.
    frames.retain(|frame| !frame.contains("\"proto\""));
    frames
}

/// `None` if everything was invalidated, as after a second in which the machine stood still.
async fn tracking_transcript(port: u16, steps: &[&str]) -> Option<Vec<String>> {
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.push(Client::fresh(port, "3").await);
    }
    let id = clients[2].ask(&words("CLIENT ID")).await.integer().unwrap().to_string();
    let mut marker = clients.pop().unwrap();
    marker.send(&words("CLIENT TRACKING on BCAST PREFIX marker")).await;
    let mut lines = Vec::new();
    for step in ["w PING"].iter().chain(steps) {
        let client = &mut clients["twr".find(&step[..1]).unwrap()];
        client.send_all(&Vec::from_iter(step[2..].replace("ID", &id).split(';').map(words))).await;
        let mut frames = received(client).await;
        // The feed has passed the step when it reports a later write.
        let key = format!("marker{}", lines.len());
        while !received(&mut marker).await.concat().contains(&key) {
            marker.send(&words(&format!("INCR {key}"))).await;
        }
        frames.extend(received(&mut clients[0]).await);
        frames.sort_by_key(|frame| frame.starts_with('>').then(|| frame.clone()));
        frames.push(format!("at r: {}", received(&mut clients[2]).await.join(" ")));
        lines.push(format!("{step}: {}", frames.join(" ")));
    }
    let all = lines.concat();
    (!all.contains("invalidate\", _") && !all.contains("invalidate\", (nil")).then_some(lines)
}

async fn notification_transcript(port: u16) -> Vec<String> {
    let (mut subscriber, mut writer) =
        (Client::fresh(port, "2").await, Client::fresh(port, "2").await);
    writer.ask(&words("CONFIG SET notify-keyspace-events Ex")).await;
    subscriber.ask(&words("PSUBSCRIBE __key*__:*")).await;
    writer.ask(&words("SET short 1 PX 50")).await;
    let mut lines = vec![format!("{:?}", subscriber.read().await)];
    for command in NOTIFIED {
        let (reply, marker) = (writer.ask(&words(command)).await, format!("marker{}", lines.len()));
        writer.ask(&words(&format!("SET {marker} 1"))).await;
        let mut frames = read_until(&mut subscriber, &marker).await;
        frames.retain(|frame| !frame.contains("marker"));
        lines.push(format!("{command}: {reply:?} {}", frames.join(" ")));
    }
    lines
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalidations_and_notifications_are_those_of_redis() {
    let Some(redis) = Redis::start().await else { return };
    let (_cluster, port) = super::lua::node().await;
    let mut transcripts = [Vec::new(), Vec::new()];
    for (port, lines) in [port, redis.port].into_iter().zip(&mut transcripts) {
        for steps in TRACKING {
            let mut transcript = tracking_transcript(port, steps).await;
            if transcript.is_none() {
                transcript = tracking_transcript(port, steps).await;
            }
            lines.extend(transcript.expect("everything was invalidated in two runs"));
        }
        lines.extend(notification_transcript(port).await);
    }
    let [ours, theirs] = transcripts;
    let differ = Vec::from_iter(ours.iter().zip(&theirs).filter(|(ours, theirs)| ours != theirs));
    assert!(differ.is_empty(), "ours, then Redis: {differ:#?}");
}
