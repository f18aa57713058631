//! Blocked clients, and what other clients do to them. Our side is a real node whose keys lie on several shards.

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use super::client::{Client, Words, words};
use super::redis::{Oracle, Redis};

/// `0> a; b` sends a pipeline on connection 0 and waits until it blocks, `0<` reads a reply there, and `0x` closes it.
/// Other steps run on a further connection, with `#0` for the id of connection 0.
const SCENARIOS: &[&str] = &[
    "0> BLPOP q 0 | 1> BRPOP q 0 | RPUSH q x | 0< | RPUSH q y z | 1< | LRANGE q 0 -1",
    "0> BLPOP a b c d 0 | RPUSH c x y | 0< | RPUSH d z | BLPOP a d c 0 | BLPOP a d c 0",
    "0> BLMOVE {q}a {q}b LEFT RIGHT 0 | 1> BRPOPLPUSH {q}b {q}c 0 | RPUSH {q}a x | 0< | 1< | LPOP {q}c",
    "0> BLMOVE a b LEFT RIGHT 0 | 1> BRPOPLPUSH b c 0 | RPUSH a x | 0< | 1< | LMOVE c d LEFT LEFT | LPOP d",
    "0> BLMPOP 0 3 a b c RIGHT COUNT 2 | RPUSH b x y z | 0< | LLEN b",
    "0> BZPOPMIN a z 0 | 1> BZPOPMAX z 0 | ZADD z 1 x 2.5 y | 0< | 1<",
    "0> BZMPOP 0 2 a z MAX COUNT 5 | ZADD z 1 x 2 y | 0<",
    "XADD s 1 f v | 0> XREAD BLOCK 0 STREAMS a s $ $ | 1> XREAD BLOCK 0 STREAMS s 2 | XADD s 2 f w | 0< \
     | XADD s 3 f x | 1< | XADD a 1 f v | XREAD COUNT 2 BLOCK 0 STREAMS s b a 0 0 0",
    "BLPOP a b 0.01 | BRPOPLPUSH a a 0.01 | BZMPOP 0.01 1 a MIN | XREAD BLOCK 10 STREAMS a $",
    "SET k v | BLPOP a k 0 | BZPOPMIN k 0 | XREAD BLOCK 0 STREAMS a k $ $ | RPUSH a x | BLPOP a k 0",
    "0> BLPOP {q}a {q}b 0 | SET {q}a v | RPUSH {q}b x | 0<",
    "SET {q}b v | 0> BRPOPLPUSH {q}a {q}b 0 | RPUSH {q}a x | 0< | LLEN {q}a",
    "0> BLPOP {q}a 0 | RPUSH {q}b x | RENAME {q}b {q}a | 0<",
    "0> BLPOP q 0 | MULTI | RPUSH q x | DEL q | BLPOP q 0 | EXEC | RPUSH q y | 0<",
    "0> SELECT 1; BLPOP q 0 | 0< | RPUSH q x | SELECT 1 | RPUSH q y | 0<",
    "0> INCR n; BLPOP q 0; INCR n | 0< | GET n | RPUSH q x | 0< | 0<",
    "0> BLPOP q 0; INCR n | 0x | RPUSH q x | BLPOP q 0 | GET n",
    "0> BLPOP q 0 | 1> BLPOP q 0 | CLIENT KILL ID #0 | RPUSH q x | 1<",
    "0> BLPOP q 0 | CLIENT UNBLOCK #0 | 0< | CLIENT UNBLOCK #0 | 0> BLPOP q 0 | CLIENT UNBLOCK #0 ERROR | 0<",
];

/// Each runs after `GROUP_SETUP`. `READ c` stands for `XREADGROUP GROUP g c BLOCK 0`.
const GROUP_SCENARIOS: &[&str] = &[
    "0> READ c STREAMS a > | 1> READ d NOACK STREAMS a > | XGROUP CREATECONSUMER a g c | XADD a 1 f v | 0< \
     | XADD a 2 f v | 1< | XPENDING a g | READ d STREAMS a b 0 >",
    "XGROUP CREATE a h 0 | 0> READ c STREAMS a > | 1> XREADGROUP GROUP h c BLOCK 0 STREAMS a > | XADD a 1 f v | 0< | 1<",
    "0> READ c STREAMS a b > > | XADD b 1 f v | 0< | XADD a 2 f v | XADD b 2 f v | READ c STREAMS a b > > \
     | XADD a 3 f v | READ c STREAMS a none > > | READ d STREAMS a b > > | XINFO GROUPS b",
    "0> READ c STREAMS a > | 1> READ d STREAMS b a > > | DEL a | 0< | 1<",
    "0> READ c STREAMS a > | 1> READ c STREAMS b > | XGROUP DESTROY a g | 0< | SET b v | 1<",
    "0> READ c STREAMS a > | FLUSHALL | 0<",
    "0> READ c STREAMS a > | XGROUP DELCONSUMER a g c | XADD a 1 f v | 0< | XINFO GROUPS a",
    "0> READ c STREAMS a > | 0x | XADD a 1 f v | READ d STREAMS a > | READ e BLOCK 1 STREAMS a > | XINFO GROUPS a",
    "0> XREAD BLOCK 0 STREAMS a none + + | XADD a 1 f v | 0<",
];
const GROUP_SETUP: &str = "XGROUP CREATE a g $ MKSTREAM | XGROUP CREATE b g $ MKSTREAM";

async fn blocked_clients(control: &mut Client) -> usize {
    let info = control.ask(&words("INFO clients")).await.text();
    info.lines().find_map(|line| line.strip_prefix("blocked_clients:")).unwrap().parse().unwrap()
}

async fn until_blocked(control: &mut Client, count: usize) {
    let has_count = async || (blocked_clients(control).await == count).then_some(());
    until("the number of blocked clients", FORMS, has_count).await;
}

async fn replies(port: u16, protocol: &str, scenario: &str) -> Vec<String> {
    let fresh = || Client::fresh(port, protocol);
    let (mut control, mut clients) = (fresh().await, [fresh().await, fresh().await]);
    until_blocked(&mut control, 0).await;
    let id = clients[0].ask(&words("CLIENT ID")).await.integer().unwrap().to_string();
    let mut replies = Vec::new();
    for step in scenario.replace("#0", &id).split(" | ") {
        let client = &mut clients[usize::from(step.starts_with('1'))];
        match &step[1..2] {
            ">" => {
                let before = blocked_clients(&mut control).await;
                client.send_all(&step[3..].split("; ").map(words).collect::<Vec<Words>>()).await;
                until_blocked(&mut control, before + 1).await;
            }
            "<" => replies.push(client.read().await),
            "x" => {
                *client = Client::connect(port).await.unwrap();
                until_blocked(&mut control, 0).await;
            }
            _ => replies.push(control.ask(&words(step)).await),
        }
    }
    replies.iter().map(|reply| format!("{reply:?}")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_clients_get_the_replies_of_redis() {
    compare(Oracle::Redis7, SCENARIOS, str::to_owned).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_consumers_get_the_replies_of_redis() {
    let expand = |steps: &str| {
        format!("{GROUP_SETUP} | {steps}").replace(" READ ", " XREADGROUP BLOCK 0 GROUP g ")
    };
    compare(Oracle::Redis8, GROUP_SCENARIOS, expand).await;
}

async fn compare(oracle: Oracle, scenarios: &[&str], expand: fn(&str) -> String) {
    let Some(redis) = Redis::start_as(oracle).await else { return };
    let ours = ProcessCluster::start(Shape { nodes: 1, shards: 4, ..Shape::new("memory") }).await;
    let port = ours.members[0].resp.rsplit_once(':').unwrap().1.parse().unwrap();
    for protocol in ["2", "3"] {
        for scenario in scenarios {
            let scenario = &expand(scenario);
            let theirs = replies(redis.port, protocol, scenario).await;
            assert_eq!(
                replies(port, protocol, scenario).await,
                theirs,
                "RESP{protocol}: {scenario}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_consumer_claims_entries_that_become_idle_or_are_released() {
    let ours = ProcessCluster::start(Shape { nodes: 1, shards: 4, ..Shape::new("memory") }).await;
    let port = ours.members[0].resp.rsplit_once(':').unwrap().1.parse().unwrap();
    for (min_idle_ms, step) in
        [(500_000, "XNACK a g FAIL IDS 1 7"), (500_000, "XCLAIM a g c 0 7 IDLE 499700")]
    {
        // The older waiter does not claim, and must not stand in the way.
        let scenario = format!(
            "{GROUP_SETUP} | XADD a 7 f v | XREADGROUP GROUP g c STREAMS a > | 1> XREADGROUP GROUP g e BLOCK 0 STREAMS a > \
             | 0> XREADGROUP GROUP g d BLOCK 0 CLAIM {min_idle_ms} STREAMS b a > > | {step} | 0< | 1x | XACK a g 7"
        );
        let replies = replies(port, "2", &scenario).await;
        assert!(replies[replies.len() - 2].contains("7-0"), "{replies:?}");
    }
}
