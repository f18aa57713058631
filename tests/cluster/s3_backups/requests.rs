//! The many small segments of an idle cluster cost one request each, and those overlap.

use std::process::Stdio;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use serde_json::Value;

use super::counting_server::{Bucket, CountingServer};
use super::server::backup_at;
use super::{KilledOnDrop, NIGHTLY, exits};
use crate::backup::redis;
use crate::half_a_turn;

const SEGMENTS: usize = 500;
/// At 50 ms a request, an idle day then takes 17 s.
const CONCURRENT_MIN: usize = 64;
/// They may overtake the waiting request from both sides.
const CONCURRENT_MAX: usize = 128;

/// The keys of the segments, in their order.
fn segments(bucket: &Bucket) -> Vec<String> {
    bucket.objects.keys().filter(|key| key.ends_with(".changes")).cloned().collect()
}

/// Continues the last segment with empty ones, each a millisecond later. Returns the keys of all.
fn add_idle_segments(bucket: &mut Bucket) -> Vec<String> {
    let last = segments(bucket).pop().unwrap();
    let (folder, bytes) = (last.rsplit_once('/').unwrap().0, &bucket.objects[&last]);
    let length = u32::from_le_bytes(bytes[1..5].try_into().unwrap()) as usize;
    let mut header: Value = serde_json::from_slice(&bytes[5..][..length]).unwrap();
    let mut cut = header["cuts"].as_array().unwrap().last().unwrap().clone();
    for _ in 0..SEGMENTS {
        let number = header["number"].as_u64().unwrap() + 1;
        let unix_ms = cut["unix_ms"].as_u64().unwrap() + 1;
        cut["unix_ms"] = unix_ms.into();
        header["number"] = number.into();
        header["cuts"] = vec![cut.clone()].into();
        let json = header.to_string();
        let mut bytes = [&[1][..], &(json.len() as u32).to_le_bytes(), json.as_bytes()].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes.extend(crc32c::crc32c(&[]).to_le_bytes());
        bucket.objects.insert(format!("{folder}/{number:08}-{unix_ms}-{unix_ms}.changes"), bytes);
    }
    segments(bucket)
}

#[track_caller]
fn assert_requests(bucket: &mut Bucket, keys: &[String]) {
    let requests = std::mem::take(&mut bucket.requests);
    let count = requests.iter().filter(|(_, key)| keys.contains(key)).count();
    assert!((keys.len()..keys.len() + 5).contains(&count), "{count} for {} segments", keys.len());
    let beside = std::mem::take(&mut bucket.passed_gate);
    assert!((CONCURRENT_MIN..2 * CONCURRENT_MAX).contains(&beside), "{beside} beside one request");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_a_check_and_pruning_send_one_request_for_a_segment_and_many_at_once() {
    let _turn = half_a_turn().await;
    let (s3, endpoint) = CountingServer::start();
    let cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 1, ..Shape::new("memory") }).await;
    redis(&cluster, "SET a 1").await;
    let addr = &cluster.members[0].grpc;
    let follow = |retain: &str| {
        let line = format!("follow {NIGHTLY} --retain {retain} --addr {addr}");
        KilledOnDrop(backup_at(&endpoint, &line).stdout(Stdio::null()).spawn().unwrap())
    };
    let run = follow("1d");
    let is_stored = async || {
        let mut verify = backup_at(&endpoint, &format!("verify {NIGHTLY} --until latest"));
        let has_cut = segments(&s3.bucket.lock()).pop().is_some_and(|key| !key.contains("-0-0."));
        (has_cut && verify.output().unwrap().status.success()).then_some(())
    };
    until("a cut is stored", FORMS, is_stored).await;
    drop(run);
    let keys = add_idle_segments(&mut s3.bucket.lock());
    let base = keys[0].split_once("/changes/").unwrap().0;
    let gate = Some((keys[keys.len() / 2].clone(), CONCURRENT_MIN));
    s3.bucket.lock().requests.clear();
    for line in [
        format!("verify s3://backups/{base}"),
        format!("verify {NIGHTLY} --until latest"),
        format!("restore {NIGHTLY} --until latest --addr {addr}"),
    ] {
        s3.bucket.lock().gate.clone_from(&gate);
        exits(0, &mut backup_at(&endpoint, &line));
        assert_requests(&mut s3.bucket.lock(), &keys);
    }

    // A damaged base is not continued, so only pruning asks for its segments.
    s3.bucket.lock().objects.remove(&format!("{base}/base.json")).unwrap();
    s3.bucket.lock().gate = gate;
    let _run = follow("2s");
    let is_pruned =
        async || (!s3.bucket.lock().objects.keys().any(|key| key.starts_with(base))).then_some(());
    until("the base is pruned", FORMS, is_pruned).await;
    assert_requests(&mut s3.bucket.lock(), &keys);
}
