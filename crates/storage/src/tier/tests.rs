//! The value log on healthy, full, slow, failing and damaged disks.

use std::any::Any;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_core::shard::tiered::ColdRecord;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::appender::ABANDONED_MAX;
use super::segment::ValueRecord;
use super::{Error, TierSettings, ValueLog, bulk_read, dead_space, read_pool};
use crate::disk::{Disk, RealDisk};
use crate::metrics::StorageMetrics;
use crate::metrics::tier_metrics::TierMetrics;
use crate::sim_files::{ScratchFaults, SimFiles};

const MIB: u64 = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

/// A record, and the value that it must return.
type Written = (Arc<ValueRecord>, Bytes);

async fn open(
    disk: Arc<dyn Disk>,
    dir: &Path,
    size_max: u64,
) -> Result<(ValueLog, TierMetrics), Error> {
    let settings = TierSettings { dir: dir.to_owned(), size_max, ..TierSettings::default() };
    let metrics = Metrics::new().of::<StorageMetrics>().tier.clone();
    Ok((ValueLog::open(disk, &settings, metrics.clone(), CancellationToken::new()).await?, metrics))
}

async fn simulated(size_max: u64) -> (ValueLog, TierMetrics, Arc<SimFiles>) {
    let files = SimFiles::new(1);
    let (log, metrics) = open(files.clone(), Path::new("/tier"), size_max).await.unwrap();
    (log, metrics, files)
}

fn value(id: u64, len: usize) -> Bytes {
    Bytes::from((id + 1).to_le_bytes().repeat(len / 8 + 1)).slice(..len)
}

fn values(count: u64, len: usize) -> Vec<Bytes> {
    (0..count).map(|id| value(id, len)).collect()
}

async fn append(log: &ValueLog, values: Vec<Bytes>) -> Result<Vec<Written>, Error> {
    let records = log.append(values.clone()).await?.into_iter();
    Ok(records
        .map(|it| (it as Arc<dyn Any + Send + Sync>).downcast().unwrap())
        .zip(values)
        .collect())
}

fn records(written: &[Written]) -> Vec<Arc<ValueRecord>> {
    written.iter().map(|(record, _)| Arc::clone(record)).collect()
}

async fn assert_readable(written: &[Written]) {
    let expected: Vec<Bytes> = written.iter().map(|(_, value)| value.clone()).collect();
    assert!(read_pool::read(records(written)).await.unwrap() == expected);
    assert!(bulk_read::read(records(written)).await.unwrap() == expected);
}

/// The error of every kind of read.
async fn read_error(written: &[Written]) -> Error {
    let error = read_pool::read(records(written)).await.unwrap_err();
    assert_eq!(bulk_read::read(records(written)).await.unwrap_err(), error);
    assert_eq!(written.iter().find_map(|it| it.0.read_blocking().err()), Some(error.to_string()));
    error
}

async fn wait_until(condition: impl Fn() -> bool) {
    let deadline = now() + 60 * SECOND;
    while !condition() {
        assert!(now() < deadline, "the condition never held");
        sleep(SECOND / 100).await;
    }
}

fn every(step: usize, written: Vec<Written>) -> Vec<Written> {
    written.into_iter().step_by(step).collect()
}

#[tokio::test]
async fn real_files_are_readable_during_relocation_and_after_close() {
    let dir = tempfile::tempdir().unwrap();
    let (log, metrics) = open(Arc::new(RealDisk), dir.path(), 16 * MIB).await.unwrap();
    let large = append(&log, values(1, MIB as usize + 9)).await.unwrap();
    let small = (0..600).map(|id| value(id, 512 + id as usize * 23)).collect();
    let mut written = every(4, append(&log, small).await.unwrap());
    written.extend([large.clone(), large].concat());
    written.reverse();
    let reads = async {
        while log.file_bytes() > 2 * log.live_bytes() {
            assert_readable(&written).await;
        }
    };
    timeout(60 * SECOND, reads).await.unwrap();
    assert!(metrics.relocated_bytes.get() > 0);
    log.close().await;
    assert!(RealDisk.list(dir.path()).unwrap().is_empty());
    assert_readable(&written).await;
    assert_eq!(log.append(values(1, 512)).await.unwrap_err(), Error::Stopped);
}

#[tokio::test]
async fn a_start_locks_the_directory_and_deletes_only_segments() {
    let dir = tempfile::tempdir().unwrap();
    let foreign = ["000001.vlog", "notes", "raftcache-00000007.vlog.copy"];
    for name in foreign.into_iter().chain(["raftcache-00000001.vlog", "raftcache-00000007.vlog"]) {
        std::fs::write(dir.path().join(name), "x").unwrap();
    }
    let start = || open(Arc::new(RealDisk), dir.path(), MIB);
    let (log, _) = start().await.unwrap();
    assert!(start().await.unwrap_err().to_string().contains("in use by another node"));
    log.close().await;
    assert_eq!(RealDisk.list(dir.path()).unwrap(), foreign);
    start().await.unwrap();
    let error =
        open(Arc::new(RealDisk), &dir.path().join("notes"), MIB).await.unwrap_err().to_string();
    assert!(error.contains("tier.dir") && error.contains("notes"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_full_log_takes_a_prefix_and_recovers_after_deletes() {
    let (log, metrics, files) = simulated(MIB).await;
    let written = append(&log, values(2_000, 1024)).await.unwrap();
    assert_eq!(written.len(), 960);
    assert!(matches!(log.append(values(1, 1024)).await, Err(Error::Full { .. })));
    assert!(log.write_problem().unwrap().contains("tier.size_max is 1MiB"));
    assert_eq!((metrics.write_errors.get(), metrics.values.get()), (2, 960));
    let mut written = every(2, written);
    wait_until(|| log.file_bytes() < MIB / 2).await;
    written.extend(append(&log, values(400, 1024)).await.unwrap());
    assert_eq!((written.len(), log.write_problem()), (880, None));
    assert_readable(&written).await;
    drop(written);
    wait_until(|| files.paths().is_empty() && metrics.file_bytes.get() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_or_failing_disk_refuses_writes_and_keeps_earlier_values() {
    let (log, _, files) = simulated(MIB).await;
    let mut written = append(&log, values(3, 600)).await.unwrap();
    for kind in [ErrorKind::StorageFull, ErrorKind::Other] {
        files.set_scratch_faults(ScratchFaults { writes: Some(kind), ..ScratchFaults::default() });
        assert!(matches!(log.append(values(5, 999)).await, Err(Error::Write(_))));
        assert_readable(&written).await;
        files.set_scratch_faults(ScratchFaults::default());
        written.extend(append(&log, values(2, 700)).await.unwrap());
    }
    files.set_free_bytes(Some(4096));
    assert!(log.append(values(1, 512)).await.unwrap_err().to_string().contains("has 4KiB free"));
    assert_readable(&written).await;
    wait_until(|| log.write_problem().is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_is_repeated_in_another_file_and_the_files_stay_few() {
    let (log, _, files) = simulated(MIB).await;
    let mut written = append(&log, values(1, 600)).await.unwrap();
    for failures in [1, 100, 1] {
        let writes = Some(ErrorKind::Other);
        files.set_scratch_faults(ScratchFaults { writes, ..ScratchFaults::default() });
        for _ in 0..failures {
            assert!(matches!(log.append(values(1, 700)).await, Err(Error::Write(_))));
        }
        let failed = files.paths();
        assert!(failed.len() <= ABANDONED_MAX, "INV-8");
        files.set_scratch_faults(ScratchFaults::default());
        let next = append(&log, values(1, 700)).await.unwrap();
        assert!(!failed.contains(&next[0].0.location().segment.path));
        written.extend(next);
    }
    assert_readable(&written).await;
}

#[tokio::test(start_paused = true)]
async fn flipped_misplaced_lost_and_truncated_bytes_are_errors() {
    let damages: [fn(&mut Vec<u8>); 4] = [
        |file| file[1500] ^= 4,
        |file| file.copy_within(..1000, 1000),
        |file| file[1000..].fill(0),
        |file| file.truncate(1999),
    ];
    for damage in damages {
        let (log, metrics, files) = simulated(MIB).await;
        let written = append(&log, values(2, 1000)).await.unwrap();
        files.corrupt(&files.paths()[0], damage).unwrap();
        assert!(read_error(&written).await.to_string().contains("/tier/raftcache-00000001.vlog"));
        assert_eq!(metrics.read_errors.get(), 3);
        assert_readable(&written[..1]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn relocation_outlasts_read_errors_and_does_not_hide_damage() {
    let (log, metrics, files) = simulated(MIB).await;
    let written = every(32, append(&log, values(640, 1024)).await.unwrap());
    let first = files.paths().remove(0);
    files.corrupt(&first, |file| file[0] ^= 1).unwrap();
    files.set_scratch_faults(ScratchFaults {
        reads: Some(ErrorKind::Other),
        ..ScratchFaults::default()
    });
    wait_until(|| metrics.read_errors.get() >= 20).await;
    assert!(matches!(read_error(&written[..1]).await, Error::Read(_)));
    files.set_scratch_faults(ScratchFaults::default());
    wait_until(|| !files.paths().contains(&first)).await;
    assert!(matches!(read_error(&written).await, Error::Damaged { .. }));
    assert_readable(&written[1..]).await;
}

#[tokio::test(start_paused = true)]
async fn readers_of_a_slow_disk_share_a_read_even_if_the_first_leaves() {
    let (log, metrics, files) = simulated(MIB).await;
    let written = append(&log, values(1, 512)).await.unwrap();
    files.set_scratch_faults(ScratchFaults { latency: SECOND, ..ScratchFaults::default() });
    assert!(timeout(SECOND / 2, read_pool::read(records(&written))).await.is_err());
    for read in join_all((0..50).map(|_| read_pool::read(records(&written)))).await {
        assert_eq!(read.unwrap(), values(1, 512));
    }
    assert_eq!((metrics.reads.get(), metrics.shared_reads.get()), (1, 50));
}

#[tokio::test(start_paused = true)]
async fn a_slow_disk_takes_bounded_threads_and_skips_abandoned_work() {
    let (log, metrics, files) = simulated(MIB).await;
    let written = append(&log, values(500, 512)).await.unwrap();
    files.set_scratch_faults(ScratchFaults { latency: SECOND, ..ScratchFaults::default() });
    assert!(timeout(SECOND / 2, log.append(values(9, 512))).await.is_err());
    assert!(timeout(SECOND / 2, read_pool::read(records(&written))).await.is_err());
    drop(written);
    wait_until(|| log.file_bytes() == 0).await;
    assert_eq!(metrics.reads.get(), read_pool::THREADS_MAX as u64);
    assert_readable(&append(&log, values(9, 512)).await.unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn relocation_keeps_its_rate() {
    let (log, metrics, _) = simulated(64 * MIB).await;
    let _held = every(2, append(&log, vec![value(0, 64 << 10); 640]).await.unwrap());
    wait_until(|| metrics.relocated_bytes.get() > 0).await;
    let started = now();
    wait_until(|| metrics.relocated_bytes.get() >= 8 * MIB).await;
    let allowed = (now() - started).as_millis() as u64 * dead_space::COPIED_BYTES_PER_SECOND / 1000;
    assert!(metrics.relocated_bytes.get() <= allowed + 2 * MIB);
}

#[tokio::test(start_paused = true)]
async fn short_lived_records_free_their_space_without_relocation() {
    let (log, metrics, _) = simulated(MIB).await;
    let mut held = Vec::new();
    for _ in 0..100 {
        held.extend(append(&log, values(1, 512)).await.unwrap());
        let short = log.append_short_lived(values(1, 4096)).await.unwrap();
        assert_eq!(super::read_record(&short[0]).await.unwrap(), value(0, 4096));
    }
    wait_until(|| log.file_bytes() == 100 * 512).await;
    assert_eq!(metrics.relocated_bytes.get(), 0);
    assert_readable(&held).await;
}

/// INV-8. The values take three quarters of the limit, which must always fit.
#[tokio::test(start_paused = true)]
async fn random_overwrites_under_faults_keep_every_value_and_the_size_limit() {
    for seed in 0..4 {
        let (log, metrics, files) = simulated(MIB).await;
        let (mut random, mut model) = (Random::new(seed), BTreeMap::new());
        for id in 0..3_000 {
            let (deadline, len) = (now() + 60 * SECOND, 3_500 + random.bits() as usize % 1_000);
            let written = loop {
                let [writes, reads] =
                    [(); 2].map(|()| random.bits().is_multiple_of(9).then_some(ErrorKind::Other));
                files.set_scratch_faults(ScratchFaults { writes, reads, latency: SECOND / 500 });
                match append(&log, vec![value(id, len)]).await {
                    Ok(mut written) => break written.remove(0),
                    Err(error) => assert!(now() < deadline, "seed {seed}: {error}"),
                }
            };
            model.insert(random.bits() % 196, written);
            assert!(log.file_bytes() <= MIB, "seed {seed}");
            assert_eq!(
                files.used_bytes(Path::new("/tier")).unwrap(),
                log.file_bytes(),
                "seed {seed}"
            );
        }
        files.set_scratch_faults(ScratchFaults::default());
        let written: Vec<Written> = model.into_values().collect();
        assert_readable(&written).await;
        let live: u64 = written.iter().map(|(_, value)| value.len() as u64).sum();
        wait_until(|| log.live_bytes() == live).await;
        assert!(metrics.relocated_bytes.get() > 0, "seed {seed}");
    }
}
