//! No lock and no key ends before its time has passed since the request was sent.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_test_support::client::{client, get, set, value};
use raftcache_test_support::harness::{ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::locks::fills::leader_of;
use crate::turn;

const TTL: pb::Ttl = pb::Ttl { seconds: 1, nanos: 0 };
/// Less the drift of 0.2 % and the millisecond of a stamp. A slow machine only makes it longer.
const SHORTEST: Duration = Duration::from_millis(997);
const WAIT: Duration = Duration::from_secs(30);

fn lock(key: &str, owner: &str) -> pb::LockRequest {
    pb::LockRequest {
        key_form: Some(pb::lock_request::KeyForm::Key(key.to_owned())),
        owner: owner.as_bytes().to_vec().into(),
        ttl: Some(TTL),
        ..Default::default()
    }
}

/// Both followers are paused for a moment, so the leader stamps the request without a recent answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_set_while_the_followers_stand_still_lives_for_its_time() {
    let _turn = turn().await;
    // The pauses must not cause elections in other shards, after which leaders would move.
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    for (round, paused_ms) in [300, 300, 380, 380].into_iter().enumerate() {
        let (key, is_lock) = (format!("key-{round}"), round % 2 == 0);
        let leader = leader_of(&cluster, &key).await;
        let mut client = client(&cluster.members[leader].grpc);
        let mut signal_followers = |signal| {
            (0..3).filter(|at| *at != leader).for_each(|at| cluster.process(at).signal(signal));
        };
        signal_followers("STOP");
        tokio::time::sleep(Duration::from_millis(paused_ms)).await;
        let sent = now();
        let take = until("the first owner", WAIT, async || {
            if is_lock {
                return client.lock(lock(&key, "first")).await.ok()?.get_ref().held.then_some(());
            }
            let expiry = Some(pb::set_request::Expiry::Ttl(TTL));
            client.set(pb::SetRequest { expiry, ..set(&key, "first") }).await.ok().map(drop)
        });
        let resume = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            signal_followers("CONT");
        };
        tokio::join!(take, resume);
        until("the end", WAIT, async || {
            let has_ended = match is_lock {
                true => client.lock(lock(&key, "second")).await.ok()?.get_ref().held,
                false => value(client.get(get(&key)).await.ok()?.into_inner()).is_none(),
            };
            has_ended.then_some(())
        })
        .await;
        assert!(sent.elapsed() >= SHORTEST, "{key} ended after {:?}", sent.elapsed());
    }
}
