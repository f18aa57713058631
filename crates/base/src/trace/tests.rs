use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use raftcache_core::codec::forward_timing::ServedTimes;
use raftcache_core::types::{NodeId, ShardId};

use super::timeline::WAITS_MAX;
use super::*;
use crate::metrics::Metrics;
use crate::runtime::clock::now;

fn tracer(endpoint: &str, percent: u32) -> Arc<Tracer> {
    let settings = TraceSettings {
        endpoint: endpoint.to_owned(),
        sample_ratio: Ratio::percent(percent),
        ..TraceSettings::default()
    };
    Tracer::new(NodeId(1), &settings, SlowLogSettings::default(), 7, &Metrics::new())
}

#[test]
fn the_caller_decides_on_sampling_and_else_the_ratio() {
    let sampled = |endpoint, percent, flags: &str| {
        let (tracer, header) =
            (tracer(endpoint, percent), format!("00-{:032x}-{:016x}-{flags}", 1, 2));
        (0..10_000).filter_map(|_| tracer.begin(Some(&header)).trace_id()).count()
    };
    assert_eq!([sampled("", 100, "01"), sampled("c", 100, "00"), sampled("c", 0, "bad")], [0; 3]);
    assert_eq!([sampled("c", 0, "01"), sampled("c", 100, "bad")], [10_000; 2]);
    assert!((900..1_100).contains(&sampled("c", 10, "bad")));
}

#[tokio::test]
async fn requests_of_one_task_keep_their_own_waits_and_a_bounded_number() {
    let (mut busy, mut idle) = (tracer("c", 100).begin(None), Timeline::default());
    report_stage(now(), Stage::Route);
    let waits = pin!(async { (0..1_000).for_each(|_| report_stage(now(), Stage::FillWait)) });
    let nothing = pin!(tokio::task::yield_now());
    tokio::join!(idle.follow(nothing), busy.follow(waits));
    assert!(idle.last.is_none() && busy.last.is_some());
    assert_eq!(busy.sampled.unwrap().waits.lock().len() as u64, WAITS_MAX);
}

#[test]
fn stages_add_up_to_the_duration_whatever_the_peer_says() {
    let start = now();
    let at = |us| start + Duration::from_micros(us);
    let stages = |served| {
        let frame = Some(FrameTimes { sent: at(6), served, ran_ns: 0 });
        let kind = WaitKind::Forward { to: NodeId(2), shard: ShardId(0), span_id: 0, frame };
        let times =
            StageTimes::of_request([at(0), at(1), at(100)], Some(&Wait { began: at(3), kind }));
        times.named().map(|(name, us)| format!("{name}={us} ")).collect::<String>()
    };
    let entry = EntryTimes {
        index: 1,
        writes: 1,
        taken: at(14),
        script_us: 5,
        replicate_us: 30,
        flush_us: Some(20),
        apply_us: 6,
    };
    let served = StageTimes::of_frame(
        at(10),
        at(62),
        Some(&Wait { began: at(10), kind: WaitKind::Entry(entry) }),
    );
    let here = "queue=1 route=2 forward_wait=3";
    assert_eq!(
        stages(served),
        format!("{here} forward=42 batch_wait=4 script=5 flush=20 replicate=10 apply=6 execute=7 ")
    );
    assert_eq!(stages(ServedTimes([u32::MAX; 8])), format!("{here} batch_wait=94 "));
}

#[tokio::test(start_paused = true)]
async fn waiters_displace_no_cause_from_three_quarters_of_the_log() {
    let (tracer, arrived) = (tracer("", 0), now());
    let push = |command, ran_ns| {
        let summary = RequestSummary {
            protocol: "resp",
            command,
            operations: 1,
            client: None,
            outcome: "ok",
            error: None,
            arrived,
            started: arrived,
            ended: arrived + Duration::from_secs(1),
        };
        tracer.slow_log.push(SlowRequest {
            summary,
            time_ms: 0,
            key: None,
            script: None,
            client_name: String::new(),
            user: None,
            trace_id: None,
            last_wait: None,
            ran_ns,
        });
    };
    let listed = |count| {
        let entries = tracer.slow_log.newest(count);
        assert!(entries.is_sorted_by(|a, b| a.0 > b.0));
        let scripts = entries.iter().filter(|(_, entry)| entry.summary.command == "eval").count();
        (scripts, entries.len() - scripts)
    };
    push("eval", 10_000_000);
    (0..1_000).for_each(|_| push("set", 9_999_000));
    assert_eq!([listed(1), listed(10), listed(usize::MAX)], [(0, 1), (1, 9), (1, 127)]);
    (0..1_000).for_each(|_| push("eval", 10_000_000));
    (0..1_000).for_each(|_| push("set", 0));
    assert_eq!([listed(10), listed(usize::MAX)], [(8, 2), (96, 32)]);
    tokio::time::advance(Duration::from_secs(2 * 60 * 60)).await;
    assert_eq!([listed(10), listed(usize::MAX)], [(0, 10), (96, 32)]);
}

#[tokio::test]
async fn a_run_time_keeps_its_position_through_a_part_of_its_request() {
    let entry = RunShares::new(run_times(1_500, [(1, 400), (3, 600)].into()), 5);
    let work = pin!(async {
        at_positions(&[4, 7, 9], async { entry.share(2..5).report() }).await;
        tokio::task::yield_now().await;
        entry.share(0..1).report();
    });
    let mut timeline = Timeline::default();
    let ((), own_ns) = own_times(pin!(timeline.follow(work))).await;
    assert_eq!((timeline.ran_ns, own_ns), (1_000, [(7, 600)].into()));
}

#[test]
fn endpoints_are_read_as_people_write_them() {
    for (text, address, has_tls) in [
        ("jaeger", "jaeger:4317", false),
        (" HTTP://jaeger:1/\r", "jaeger:1", false),
        ("grpc://[::1]", "[::1]:4317", false),
        ("https://otlp.example", "otlp.example:443", true),
    ] {
        assert_eq!(Collector::parse(text), Ok(Collector { address: address.to_owned(), has_tls }));
    }
    for bad in ["c:4318", "c/v1/traces", "udp://c", "c:0", "c:70000", ":1", "a b", "u:p@c:1"] {
        assert!(Collector::parse(bad).is_err(), "{bad}");
    }
}

#[test]
fn an_exhausted_collector_gets_a_retry_only_if_it_names_a_delay() {
    use tonic::{Code, Status};
    use tonic_types::{ErrorDetails, StatusExt as _};

    let delay = Some(Duration::from_secs(2));
    for (code, plain, with_delay) in [
        (Code::Unavailable, Some(Duration::ZERO), delay),
        (Code::ResourceExhausted, None, delay),
        (Code::Unauthenticated, None, None),
    ] {
        let throttled = Status::with_error_details(code, "", ErrorDetails::with_retry_info(delay));
        assert_eq!(otlp::retry_delay(&Status::new(code, "")), plain, "{code}");
        assert_eq!(otlp::retry_delay(&throttled), with_delay, "{code}");
    }
}
