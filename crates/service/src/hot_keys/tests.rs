use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::hot_key_config::HotKeyConfig;
use raftcache_core::types::{
    Answer, Command, Condition, Database, Delete, Found, Freshness, Get, Query, ShardAnswer,
    ShardId, TransactionStep, Value, ValueKind, Version,
};

use super::*;
use crate::{Multi, Operation, Response};

const PIPELINE: u64 = 10;

/// The detectors of three nodes, without tasks or a network.
struct Detectors {
    nodes: [(KeySampler, RecentLoad); 3],
    list: HotList,
    config: HotKeyConfig,
    time: Instant,
    random: Random,
}

impl Detectors {
    fn new(threshold: u32) -> Self {
        let mut detectors = Detectors {
            nodes: [1, 2, 3].map(|seed| (KeySampler::new(seed), RecentLoad::default())),
            list: HotList::default(),
            config: HotKeyConfig {
                threshold_requests_per_second: threshold,
                detection_window_seconds: 10,
                ..HotKeyConfig::default()
            },
            time: now(),
            random: Random::new(7),
        };
        detectors.run(3, 0, &[]);
        detectors
    }

    /// Sends `rate` operations a second. Each pipeline reads random keys, and ends with `fixed`.
    fn run(&mut self, seconds: u32, rate: u64, fixed: &[TransactionStep]) -> HotView {
        let second = |_| {
            for pipeline in 0..(rate / PIPELINE) as usize {
                let cold = (fixed.len() as u64..PIPELINE)
                    .map(|_| read(format!("user:{}", self.random.bits() % 100_000)));
                self.nodes[pipeline % 3].0.sample(&multi(cold.chain(fixed.to_vec()).collect()));
            }
            self.tick()
        };
        (0..seconds).map(second).collect::<Vec<_>>().pop().unwrap()
    }

    fn tick(&mut self) -> HotView {
        let mut all = LoadReport::default();
        for (sampler, recent) in &mut self.nodes {
            let report =
                recent.push(sampler.end_period(&self.config), PERIOD).encode(&Default::default());
            assert!(report.len() <= 64 * 1024);
            all.add(&LoadReport::decode(&report).unwrap().0);
        }
        self.time += PERIOD;
        self.list.update(&all, &self.config, self.time)
    }
}

fn read(key: impl Into<Bytes>) -> TransactionStep {
    TransactionStep::Read(Query::Get(Get { key: key.into() }))
}

fn multi(steps: Vec<TransactionStep>) -> Operation {
    Operation::Multi(Multi { steps, ..Multi::default() })
}

fn names(rows: &[(Subject, KeyLoad)]) -> Vec<String> {
    rows.iter().map(|(subject, _)| subject.name.escape_ascii().to_string()).collect()
}

#[test]
fn a_key_that_is_hot_only_in_sum_is_listed_until_a_window_after_it_cools() {
    let mut cluster = Detectors::new(1_000);
    let view = cluster.run(3, 7_000, &vec![read("hot"); 3]);
    assert_eq!((names(&view.hot), view.requests), (vec!["hot".to_owned()], 7_000));
    assert!((1_500..2_700).contains(&view.hot[0].1.requests), "{view:?}");
    assert_eq!(names(&cluster.run(4, 1_000, &[]).hot), ["hot"]);
    // A real cluster needs up to two more periods.
    assert_eq!(cluster.run(4, 1_000, &[]).hot, []);
}

#[test]
fn uniform_load_lists_only_its_prefix() {
    let view = Detectors::new(1_000).run(3, 30_000, &[]);
    assert!(view.hot.is_empty() && view.by_bytes.is_empty(), "{view:?}");
    assert_eq!(names(&view.prefixes), ["user:"]);
}

#[test]
fn the_threshold_follows_the_load() {
    let (mut cluster, steps) = (Detectors::new(10), [read("a"), read("a"), read("a"), read("b")]);
    assert_eq!(names(&cluster.run(3, 300, &steps).hot), ["a", "b"]);
    cluster.config.threshold_percent = 20;
    let view = cluster.run(1, 300, &steps);
    assert_eq!((names(&view.hot), view.threshold), (vec!["a".to_owned()], 60));
}

#[test]
fn databases_reads_and_writes_count_apart() {
    let key = Bytes::from_static(b"\xff:k");
    let other = Database::new(3).unwrap().stored_key(key.clone());
    let delete = Command::Delete(Delete { key: key.clone(), condition: Condition::Always });
    let mut cluster = Detectors::new(5);
    let view = cluster.run(3, 90, &[read(other.clone()), TransactionStep::Write(delete)]);
    assert_eq!(names(&view.hot), ["\\xff:k"; 2]);
    assert_eq!(names(&view.prefixes), ["user:", "\\xff:", "\\xff:"]);
    let set = view.hot_set(cluster.config);
    assert!(set.is_hot_for_reads(&other) && !set.is_hot_for_writes(&other));
    assert!(set.is_hot_for_writes(&key) && !set.is_hot_for_reads(&key));
}

#[test]
fn a_large_value_ranks_by_bytes_among_busier_keys() {
    let mut cluster = Detectors::new(10);
    let value = Value { data: vec![0; 10_000].into(), kind: ValueKind::Bytes };
    let answer = Answer::Value(Some(Found { value, version: Version(1), ttl_ms: None }));
    let response =
        Response::Multi(vec![Ok(ShardAnswer::Read { answer, freshness: Freshness::default() })]);
    let sampler = &cluster.nodes[0].0;
    sampler.sample(&multi((0..2_000).map(|at| read(format!("{}", at % 100))).collect()));
    for _ in 0..9 {
        sampler.sample(&multi(vec![read("large")])).unwrap().answered(&response);
    }
    let view = cluster.tick();
    assert_eq!((names(&view.by_bytes)[0].as_str(), view.hot.len()), ("large", 0));
    assert_eq!(view.by_bytes[0].1, KeyLoad { samples: 9, requests: 3, bytes: 30_015 });
}

/// INV-8.
#[test]
fn samples_reports_and_the_list_are_bounded() {
    let mut cluster = Detectors::new(1);
    for width in [8, 9, 4_000] {
        let steps = (0..600).map(|at| read(format!("{:width$}", at % 200)));
        cluster.nodes[0].0.sample(&multi(steps.collect()));
        assert_eq!(cluster.tick().hot.len(), sketch::RANKED_MAX);
    }
    let (sampler, flood) = (KeySampler::new(1), multi(vec![read("k"); 40_000]));
    sampler.sample(&flood);
    sampler.end_period(&cluster.config);
    sampler.sample(&flood);
    let load = sampler.end_period(&cluster.config).rows.into_values().next().unwrap();
    assert!(load.samples < 4_400 && load.requests.abs_diff(40_000) < 4_000, "{load:?}");
}

#[test]
fn a_report_keeps_its_bytes() {
    let subject =
        Subject { access: KeyAccess::Write, is_prefix: false, database: 2, name: b"k".to_vec() };
    let rows = [(subject, KeyLoad { samples: 3, requests: 4, bytes: 5 })].into();
    let bytes = LoadReport { requests: 9, rows, shards: [(ShardId(6), 7)].into() }
        .encode(&NodeActivity::default());
    assert_eq!(bytes[..13], [9, 1, 1, 0, 2, 1, b'k', 3, 4, 5, 1, 6, 7]);
    assert_eq!(LoadReport::decode(&bytes[..9]), None);
}

#[test]
fn only_atomic_requests_over_several_slots_count_as_spanning() {
    use crate::ShardSpan::{Needed, Whole};
    for (atomic, span, tag, spans) in [
        (true, Needed, "", true),
        (false, Whole, "", true),
        (false, Needed, "", false),
        (true, Needed, "{tag}", false),
    ] {
        let sampler = KeySampler::new(1);
        let steps = (0..200).map(|at| read(format!("{tag}{at}"))).collect();
        let operation = Operation::Multi(match atomic {
            true => Multi::transaction(Vec::new(), steps),
            false => Multi { steps, ..Multi::default() },
        });
        sampler.sample(&operation).unwrap().classify(&operation, span);
        assert_eq!(sampler.take_mix().spanning > 0, spans);
    }
}

#[test]
fn the_activity_of_a_node_keeps_its_bytes() {
    let node = NodeActivity {
        shards: [(ShardId(1), 2)].into(),
        mix: OperationMix { spanning: 3, follower_reads: 4 },
        process: ProcessLoad {
            cores: 5,
            cpu_percent: 6,
            apply_percent: 7,
            has_routing_clients: true,
            has_auto_shards: false,
            apply_percent_total: 11,
            allows_gathering: Some(false),
        },
        spans: SpanRates { operations: 8, coordinated: 9, multi_slot_scripts: 10 },
        writes: WriteRates { spanning_requests: 12, spanning: 13, local: 14 },
    };
    let bytes = LoadReport::default().encode(&node);
    assert_eq!(bytes[3..], [1, 1, 2, 3, 4, 5, 6, 7, 1, 0, 8, 9, 10, 11, 1, 0, 12, 13, 14]);
    assert_eq!(LoadReport::decode(&bytes), Some((LoadReport::default(), node.clone(), None)));
    let totals = RequestCounts { operations: 15, spanning: 16 };
    let whole = LoadReport::with_totals(&bytes, totals);
    assert_eq!(whole[bytes.len()..], [15, 16]);
    assert_eq!(LoadReport::decode(&whole), Some((LoadReport::default(), node, Some(totals))));
}
