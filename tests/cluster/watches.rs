//! Watches and the local cache, through the Rust client and the command line.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_client::{
    CallReply, Client, Error, EventKind, LocalCache, LocalCacheOptions, Options, Security,
    WatchEvent, WatchOptions, WatchStream, WatchUpdate,
};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::{Process, until};
use serde_json::Value;

use crate::half_a_turn;

fn options(cluster: &ProcessCluster) -> Options {
    let seeds = cluster.members.iter().map(|member| member.grpc.clone());
    Options { deadline: Duration::from_secs(60), attempts_max: 1_000, ..Options::new(seeds) }
}

fn one_node() -> Shape {
    Shape { nodes: 1, ..Shape::new("memory") }
}

/// For tests that need all events in one order.
fn one_shard() -> Shape {
    Shape { shards: 1, ..one_node() }
}

async fn start(shape: Shape) -> (ProcessCluster, Client) {
    let cluster = ProcessCluster::start(shape).await;
    let client = Client::connect(options(&cluster)).await.unwrap();
    (cluster, client)
}

async fn call(client: &Client, command: &str) {
    let reply = client.call(command.split(' ')).await.unwrap();
    assert!(!matches!(reply, CallReply::Error(_)), "{command}: {reply:?}");
}

/// The next update that is about keys.
async fn next(watch: &mut WatchStream) -> Result<WatchUpdate, Error> {
    let deadline = now() + FORMS;
    loop {
        match tokio::time::timeout_at(deadline, watch.message()).await.unwrap()?.unwrap() {
            WatchUpdate::Progress | WatchUpdate::Interrupted(_) => {}
            update => return Ok(update),
        }
    }
}

async fn events(watch: &mut WatchStream) -> Vec<WatchEvent> {
    match next(watch).await.unwrap() {
        WatchUpdate::Events(events) => events,
        other => panic!("{other:?}"),
    }
}

/// The next updates are these, with commas between their events.
pub async fn expect(watch: &mut WatchStream, expected: &str) {
    let describe = |event: WatchEvent| {
        let value = event.value.as_ref().map_or("", |value| value.as_str().unwrap());
        format!("{} {} {value}", event.kind.name(), event.key.escape_ascii()).trim().to_owned()
    };
    let mut seen = Vec::new();
    while seen.len() < expected.split(", ").count() {
        match next(watch).await.unwrap() {
            WatchUpdate::Events(events) => seen.extend(events.into_iter().map(describe)),
            WatchUpdate::Resync(gap) => seen.push(gap.reason),
            other => seen.push(format!("{other:?}")),
        }
    }
    assert_eq!(seen.join(", "), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_kinds_of_change_are_told_apart() {
    let _turn = half_a_turn().await;
    let (cluster, client) = start(one_shard()).await;
    let mut all = client.watch(WatchOptions::all().with_values()).await.unwrap();
    let mut one = client.watch(WatchOptions::key("a")).await.unwrap();
    call(&client, "MSET a 1 ab 2").await;
    assert_eq!(events(&mut all).await.len(), 2, "one command is one update");
    call(&client, "HSET h f v").await;
    let hash = events(&mut all).await.remove(0);
    assert_eq!((hash.key_type.as_str(), hash.created, hash.value), ("hash", true, None));
    call(&client, "DEL ab").await;
    call(&client, "SET a 3 PX 50").await;
    expect(&mut all, "delete ab, set a 3, expire a").await;
    client.flush().await.unwrap();
    let flush = events(&mut all).await.remove(0);
    assert!(flush.kind == EventKind::Flush && flush.slots.contains_key("h"));
    expect(&mut one, "set a, set a, expire a, flush").await;

    let args = ["eviction", "set", "--entries", "1", "--addr", &cluster.members[0].grpc];
    assert!(Process::start("limit", cluster.dir.path(), &args).exit(FORMS).await.success());
    call(&client, "SET a 4").await;
    call(&client, "SET b 5").await;
    expect(&mut one, "set a, evict a").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cursor_of_another_cluster_gets_one_resync_and_a_listing() {
    let _turn = half_a_turn().await;
    let ((_old, of_old), (_new, client)) = tokio::join!(start(one_shard()), start(one_node()));
    let old = of_old.watch(WatchOptions::all()).await.unwrap();
    client.set("k", "v").await.unwrap();
    let mut watch =
        client.watch(WatchOptions::all().with_listing().after(old.cursor())).await.unwrap();
    expect(&mut watch, "other_cluster, listed k, Synced").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_listing_is_synced_only_after_the_missed_changes_of_all_shards() {
    let _turn = half_a_turn().await;
    let (_cluster, client) = start(Shape::new("memory")).await;
    let listing = WatchOptions::all().with_values().with_listing();
    let mut first = client.watch(listing.clone()).await.unwrap();
    expect(&mut first, "Synced").await;
    let resume = listing.after(first.cursor());
    drop(first);
    // Each shard needs several updates for its part.
    for key in 0..200 {
        client.set(format!("k{key}"), "v".repeat(8 << 10)).await.unwrap();
    }
    let (mut resumed, mut changes) = (client.watch(resume).await.unwrap(), 0);
    loop {
        match next(&mut resumed).await.unwrap() {
            WatchUpdate::Events(events) => changes += events.len(),
            other => break assert_eq!((other, changes), (WatchUpdate::Synced, 200)),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_that_resumes_without_a_quorum_is_silent() {
    let _turn = half_a_turn().await;
    let (mut cluster, client) = start(Shape::new("memory")).await;
    let listing = WatchOptions::all().with_listing();
    let mut first = client.watch(listing.clone()).await.unwrap();
    expect(&mut first, "Synced").await;
    let hasty = client.within(Duration::from_secs(2));
    cluster.kill(1);
    cluster.kill(2);
    until("the end of the lease", FORMS, async || hasty.get("k").await.err()).await;
    let mut resumed = client.watch(listing.after(first.cursor())).await.unwrap();
    // Three intervals of progress.
    tokio::time::timeout(Duration::from_secs(3), resumed.message()).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_resumes_without_a_gap_when_its_node_is_killed() {
    let _turn = half_a_turn().await;
    let (mut cluster, client) = start(Shape::new("memory")).await;
    let mut watch = client.watch(WatchOptions::prefix("n").with_values()).await.unwrap();
    let serving = until("a node has the watcher", FORMS, async || {
        for at in cluster.up() {
            let metrics = cluster.page(at, "/metrics").await.1;
            if metrics
                .lines()
                .any(|line| line.starts_with("raftcache_watchers") && line.ends_with(" 1"))
            {
                return Some(at);
            }
        }
        None
    })
    .await;
    for round in 0..20 {
        if round == 10 {
            cluster.kill(serving);
        }
        for key in 0..8 {
            client.increment(format!("n{key}"), 1).await.unwrap();
        }
    }
    let mut counts = [0; 8];
    while counts != [20; 8] {
        for event in events(&mut watch).await {
            let count = &mut counts[usize::from(event.key[1] - b'0')];
            *count += 1;
            assert_eq!(event.value.unwrap().as_str().unwrap(), count.to_string());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_follows_the_rights_of_its_user() {
    let _turn = half_a_turn().await;
    let (cluster, admin) = start(one_shard()).await;
    call(&admin, "ACL SETUSER app on >secret %R~a* +get +scan").await;
    call(&admin, "MSET a 1 b 1").await;
    let security = Security::builder().user("app").password("secret").build().unwrap();
    let app = Client::connect_with(options(&cluster), security).await.unwrap();
    assert_eq!(app.watch(WatchOptions::key("b")).await.unwrap_err().reason, "permission_denied");
    let listing = WatchOptions::all().with_values().with_listing();
    let mut one = app.watch(WatchOptions::key("a")).await.unwrap();
    let mut all = app.watch(listing.clone()).await.unwrap();
    expect(&mut all, "listed a 1, Synced").await;
    call(&admin, "MSET b 2 a 2").await;
    expect(&mut all, "set a 2").await;
    expect(&mut one, "set a").await;

    let before = listing.after(all.cursor());
    call(&admin, "ACL SETUSER app resetkeys %R~b*").await;
    assert_eq!(next(&mut one).await.unwrap_err().reason, "permission_denied");
    assert_eq!(one.message().await, Ok(None));
    for watch in [&mut all, &mut app.watch(before).await.unwrap()] {
        expect(watch, "rights_changed, listed b 2, Synced").await;
    }
    // A cluster without users checks no passwords.
    call(&admin, "ACL SETUSER other").await;
    call(&admin, "ACL DELUSER app").await;
    assert_eq!(next(&mut all).await.unwrap_err().reason, "wrong_password");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_prints_events_and_resumes_from_its_cursor() {
    let _turn = half_a_turn().await;
    let (cluster, client) = start(one_node()).await;
    let watch = |name, more: &[&str]| {
        let args = [
            "watch",
            "--prefix",
            "k",
            "--values",
            "--limit",
            "1",
            "--addr",
            &cluster.members[0].grpc,
        ];
        Process::start(name, cluster.dir.path(), &[&args, more].concat())
    };
    let mut first = watch("first", &["--json"]);
    until("the start", FORMS, async || first.out().contains("started").then_some(())).await;
    client.set("k1", "one").await.unwrap();
    assert!(first.exit(FORMS).await.success());
    let last: Value = serde_json::from_str(first.out().lines().last().unwrap()).unwrap();
    assert_eq!(last["events"][0]["value"], "one");

    client.set("k2", "two\nlines").await.unwrap();
    let mut second = watch("second", &["--cursor", last["cursor"].as_str().unwrap()]);
    assert!(second.exit(FORMS).await.success());
    assert_eq!(second.out(), "set\tk2\ttwo\\nlines\n");
    assert_eq!(watch("third", &["--cursor", "nonsense"]).exit(FORMS).await.code(), Some(2));
}

/// Waits for a hit with this value. No read that begins after the staleness bound may return another.
async fn serves(cache: &LocalCache, expected: Option<&str>) {
    let due = now() + Duration::from_secs(2);
    until("a hit", FORMS, async || {
        let (began, hits) = (now(), cache.stats().hits);
        let found = cache.get("k").await.unwrap();
        let is_new = found.as_ref().and_then(|found| found.value.as_str()) == expected;
        assert!(is_new || began < due, "stale: {found:?}");
        (is_new && cache.stats().hits > hits).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_local_cache_sees_changes_and_empties_when_the_cluster_is_silent() {
    let _turn = half_a_turn().await;
    let (mut cluster, client) = start(one_node()).await;
    let too_strict = LocalCacheOptions::default().max_staleness(Duration::ZERO);
    assert_eq!(client.local_cache(too_strict).await.unwrap_err().field, "max_staleness");
    let cache = client.local_cache(LocalCacheOptions::default()).await.unwrap();
    serves(&cache, None).await;
    client.set("k", "theirs").await.unwrap();
    serves(&cache, Some("theirs")).await;
    let written = cache.set("k", "own").await.unwrap();
    assert_eq!(cache.get("k").await.unwrap().unwrap().version, written.version);
    serves(&cache, Some("own")).await;
    client.flush().await.unwrap();
    serves(&cache, None).await;

    cluster.process(0).signal("STOP");
    let is_off = || !cache.stats().is_active && cache.stats().bytes == 0;
    until("an empty cache", FORMS, async || is_off().then_some(())).await;
    cluster.process(0).signal("CONT");
    client.set("k", "again").await.unwrap();
    serves(&cache, Some("again")).await;
}
