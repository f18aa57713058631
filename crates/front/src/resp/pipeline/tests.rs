//! What commands that come together ask of the service.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::table::ShardPlacement;
use raftcache_core::types::{Consistency, Generation, Level, SLOTS, ShardId, ShardOp};
use raftcache_service::{MultiKind, Operation, Request, ShardSpan};

use crate::FrontLimits;
use crate::resp::resp_options::CrossShardMode;
use crate::resp::tests::{Noting, ask, front, session};

fn freshness(request: &Request) -> Consistency {
    match &request.operation {
        Operation::Shard(ShardOp::Read { consistency, .. }) => *consistency,
        Operation::Multi(multi) => multi.consistency,
        other => panic!("{other:?} reads nothing"),
    }
}

fn keys(request: &Request) -> usize {
    match &request.operation {
        Operation::Multi(multi) => multi.steps.len(),
        _ => 1,
    }
}

#[tokio::test]
async fn a_write_command_that_only_reads_is_never_stale() {
    let (resp, service) = front(FrontLimits::default());
    let mut session = session(&resp);
    let stale = Consistency::Bounded { staleness_ms_max: 5_000 };
    let writes = ["GETEX k", "SETRANGE k 3 ", "GETEX k EX 0"];
    for line in writes {
        ask(&resp, &mut session, &["READONLY", line]).await;
        let seen = service.seen.lock().pop().expect("it was asked");
        assert_eq!(freshness(&seen), Consistency::Linearizable, "{line}");
    }
    for line in ["GET k", "STRLEN k", "MGET k l", "OBJECT ENCODING k"] {
        ask(&resp, &mut session, &[line]).await;
        let seen = service.seen.lock().pop().expect("it was asked");
        assert_eq!(freshness(&seen), stale, "{line}");
    }
    // Side by side each keeps its own, and what is alike stays together.
    service.seen.lock().clear();
    ask(&resp, &mut session, &["GET a", "SET b 1", "GET c", "GETEX k", "SET d 1", "GET e"]).await;
    let seen = std::mem::take(&mut *service.seen.lock());
    let parts: Vec<_> = seen.iter().map(|part| (keys(part), freshness(part))).collect();
    assert_eq!(parts, [(3, stale), (2, Consistency::Linearizable), (1, stale)]);
}

fn line(name: &str, keys: usize) -> String {
    (0..keys).fold(name.to_owned(), |line, key| format!("{line} k{key}"))
}

#[tokio::test(start_paused = true)]
async fn a_command_of_many_parts_has_one_deadline() {
    let (resp, service) = front(FrontLimits::default());
    let mut session = session(&resp);
    service.takes_ms.store(1_000, Ordering::Relaxed);
    let began = now();
    let (mget, del) = (line("MGET", 3_000), line("DEL", 1_500));
    ask(&resp, &mut session, &["GET a", &mget, &del, "GET b"]).await;
    let seen = std::mem::take(&mut *service.seen.lock());
    let parts: Vec<(usize, u64)> = seen
        .iter()
        .map(|part| (keys(part), u64::try_from((part.deadline - began).as_millis()).unwrap()))
        .collect();
    let waits = 4_980;
    // What fits into no request has parts of its own.
    let mget = [(1_024, waits + 1_000), (1_024, waits + 1_000), (952, waits + 1_000)];
    let del = [(1_024, waits + 4_000), (476, waits + 4_000)];
    let all = [&[(1, waits)], &mget[..], &del[..], &[(1, waits + 6_000)]];
    assert_eq!(parts, all.concat());
}

#[tokio::test(start_paused = true)]
async fn past_its_deadline_nothing_more_of_a_command_is_done() {
    let (resp, service) = front(FrontLimits::default());
    let mut session = session(&resp);
    service.takes_ms.store(2_000, Ordering::Relaxed);
    let began = now();
    let answer = ask(&resp, &mut session, &[&line("DEL", 20_000), "ECHO b"]).await;
    assert!(now() - began < Duration::from_millis(5_100), "{:?}", now() - began);
    assert!(answer.starts_with("-UNKNOWN ") && answer.ends_with("$1\r\nb\r\n"), "{answer}");
    let seen = std::mem::take(&mut *service.seen.lock());
    assert_eq!(seen.len(), 3, "the third was under way when the time was over");
    let answer = ask(&resp, &mut session, &[&line("EXISTS", 20_000)]).await;
    assert!(answer.starts_with("-UNKNOWN ") || answer.starts_with("-TRYAGAIN "), "{answer}");
}

/// What a long walk waits for is itself, which must not look like a node that keeps it waiting.
#[tokio::test(start_paused = true)]
async fn each_scan_of_randomkey_has_come_in_when_the_last_one_ended() {
    let (resp, service) = front(FrontLimits::default());
    let mut session = session(&resp);
    service.takes_ms.store(1_000, Ordering::Relaxed);
    service.scans.lock().extend([(7, Vec::new()), (8, Vec::new()), (9, vec!["a".into()])]);
    let began = now();
    assert_eq!(ask(&resp, &mut session, &["RANDOMKEY"]).await, "$1\r\na\r\n");
    let seen = service.seen.lock();
    let waited: Vec<u64> = seen.iter().map(|scan| (scan.arrived - began).as_secs()).collect();
    assert_eq!(waited, [0, 1, 2]);
    assert!(seen.iter().all(|scan| scan.deadline == seen[0].deadline));
}

#[tokio::test]
async fn randomkey_lists_the_keys_before_it_finds_none() {
    let (resp, service) = front(FrontLimits::default());
    service.scans.lock().extend([(0, Vec::new()), (0, Vec::new()), (0, vec!["renamed".into()])]);
    assert_eq!(ask(&resp, &mut session(&resp), &["RANDOMKEY"]).await, "$7\r\nrenamed\r\n");
    assert!(matches!(service.seen.lock().pop().unwrap().operation, Operation::Keys(_)));
}

/// Nobody knows how long values are: more are asked for at once as long as they find room.
#[tokio::test]
async fn a_pipeline_goes_in_few_requests_and_then_in_one() {
    let (resp, service) = front(FrontLimits::default());
    let mut session = session(&resp);
    let lines: Vec<String> =
        (0..500).flat_map(|key| [format!("GET k{key}"), format!("SET k{key} v")]).collect();
    let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
    for expected in [&[64, 128, 256, 512, 40][..], &[1_000]] {
        ask(&resp, &mut session, &lines).await;
        let seen = std::mem::take(&mut *service.seen.lock());
        assert_eq!(seen.iter().map(keys).collect::<Vec<_>>(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn exec_aborts_while_a_key_whose_watch_failed_is_unwatched() {
    let (resp, service) = front(FrontLimits::default());
    let (mut session, takes_ms) = (session(&resp), &service.takes_ms);
    for (between, aborts) in
        [("PING", true), ("WATCH a", true), ("WATCH a b", false), ("UNWATCH", false)]
    {
        takes_ms.store(3_600_000, Ordering::Relaxed);
        assert!(ask(&resp, &mut session, &["WATCH a b"]).await.starts_with('-'));
        takes_ms.store(0, Ordering::Relaxed);
        let replies = ask(&resp, &mut session, &[between, "MULTI", "DEL a", "EXEC"]).await;
        assert_eq!(replies.contains("-EXECABORT"), aborts, "{between}: {replies}");
        assert!(
            ask(&resp, &mut session, &["MULTI", "DEL a", "EXEC"]).await.ends_with("*1\r\n:0\r\n")
        );
    }
}

/// Two shards at a level. The keys `a` and `b` are apart.
fn form_at(service: &Noting, level: Level) {
    let placement = ShardPlacement::new(Generation(1), 1 << 20, 7, Vec::new());
    let mut table = service.table.lock();
    table.level = level;
    table.slots = (0..SLOTS).map(|slot| ShardId(slot % 2)).collect();
    table.shards = [(ShardId(0), placement.clone()), (ShardId(1), placement)].into();
}

#[tokio::test]
async fn the_setting_decides_what_is_not_split_by_shard() {
    use CrossShardMode::{Atomic, Auto, Ordered, PerShard};
    let pipelines: [&[&str]; 10] = [
        &["MSET a 1 b 2"],
        &["GET c", "MGET a b"],
        &["DEL a b"],
        &["FLUSHALL"],
        &["DBSIZE"],
        &["KEYS *"],
        &["SET a 1", "LPUSH b x"],
        &["SET a 1", "SET b 2"],
        &["LLEN a", "GET b"],
        &["LPUSH b x"],
    ];
    for (mode, level, whole) in [
        (PerShard, Level::SIX, 0),
        (Auto, Level::FIVE, 7),
        (Auto, Level::SIX, 9),
        (Atomic, Level::SIX, 7),
        (Ordered, Level::FIVE, 9),
    ] {
        let mut limits = FrontLimits::default();
        limits.resp.cross_shard = mode;
        let (resp, service) = front(limits);
        form_at(&service, level);
        let mut session = session(&resp);
        for (at, lines) in pipelines.into_iter().enumerate() {
            ask(&resp, &mut session, lines).await;
            let span = service.seen.lock().pop().expect("a request").span;
            let expected = if at < whole { ShardSpan::Whole } else { ShardSpan::Needed };
            assert_eq!(span, expected, "{mode:?}, at {level}: {lines:?}");
        }
    }
}

#[tokio::test]
async fn items_share_a_request_where_that_saves_rounds() {
    use CrossShardMode::{Atomic, PerShard};
    let (a, b, both) = ("EVAL return 1 a", "EVAL return 1 b", "EVAL return 2 a b");
    let many = line("DEL", 129);
    let cases: [(CrossShardMode, &[&str], &[usize]); 11] = [
        (Atomic, &[a, "PING", "GET a", "MULTI", "INCR a", "EXEC", a], &[4]),
        (Atomic, &[a, a, b, b, b], &[2, 3]),
        (Atomic, &[a, "GET a", "GET b"], &[1, 2]),
        (Atomic, &[a, b, a, b], &[1, 1, 1, 1]),
        (Atomic, &[a, b, a, b, a, a], &[6]),
        (Atomic, &[a, both], &[2]),
        (PerShard, &[a, b, a, a, both, both, both], &[1, 1, 2, 3]),
        (Atomic, &[a, a, "LPOP a", a, a], &[2, 1, 2]),
        (Atomic, &[a, a, "CLIENT ID", a], &[2, 1]),
        (Atomic, &[a, "MULTI", "SELECT 1", "INCR a", "EXEC", a], &[1, 1, 1]),
        (Atomic, &[a, &many, a], &[1, 129, 1]),
    ];
    for (mode, lines, steps) in cases {
        let mut limits = FrontLimits::default();
        limits.resp.cross_shard = mode;
        let (resp, service) = front(limits);
        form_at(&service, Level::FLOOR);
        ask(&resp, &mut session(&resp), lines).await;
        assert_eq!(Vec::from_iter(service.seen.lock().iter().map(keys)), steps, "{lines:?}");
    }
}

#[tokio::test]
async fn a_request_names_the_steps_of_each_mset() {
    let (resp, service) = front(FrontLimits::default());
    // The longer `DEL` fills a request of its own.
    for (del, ranges) in [(1, [1..3, 3..6]), (1_024, [0..2, 2..5])] {
        let del = line("DEL", del);
        ask(&resp, &mut session(&resp), &[&del, "MSET a 1 b 1", "MSET a 2 b 2 c 2", "SET a 3"])
            .await;
        let operation = service.seen.lock().pop().expect("a request").operation;
        let Operation::Multi(multi) = operation else { panic!("{operation:?}") };
        assert_eq!(multi.kind, MultiKind::Pipeline { command_ranges: ranges.into() });
    }
}
