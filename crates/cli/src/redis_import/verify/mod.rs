//! `raftcache import --verify`: compares one instant of the cluster with the source, and writes to neither.
//!
//! First each key of the cluster is looked up in the source. Then a scan of the source finds the keys that the cluster
//! lacks. Between the two, memory holds a hash of each key's name.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use bytes::Bytes;
use raftcache_core::rdb::{self, EncodedValue, LoadedValue, RdbClock};
use raftcache_core::text::units::time;
use raftcache_core::types::RequestLimits;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_128;

use super::ImportOptions;
use super::imported_key::{ANY_SEED, ImportedValue};
use super::key_reader::{KeyRead, KeyReader};
use crate::cluster_clock;
use crate::cluster_snapshot::{ClusterSnapshot, KeySelection, SnapshotKey};
use crate::connection::target::Target;
use crate::existing_keys::value_comparer::{
    ComparedValue, ONLY_IN_CLUSTER, ONLY_IN_SOURCE, ValueComparer,
};
use crate::exit::after_output;
use crate::interrupt::unless_interrupted;
use crate::key_report::{name_key, name_library};
use crate::progress::Progress;
use crate::redis_server::libraries::ServerLibraries;
use crate::redis_server::masters::RedisMasters;
use crate::redis_server::url::RedisServer;
use crate::render::count_lines;

/// A collection of the source is read up to this size, or to twice that of the cluster's value (INV-8).
const SOURCE_BYTES_MIN: u64 = 256 << 20;

#[derive(Debug, clap::Args)]
pub(super) struct VerifyArgs {
    /// Compare the source with the cluster instead of copying. Exit code 1 if they differ
    #[arg(long, conflicts_with = "differences")]
    pub verify: bool,
    /// Largest difference of two TTLs that --verify accepts, in milliseconds or as a duration such as 2s
    #[arg(long, value_name = "MS", default_value_t = 1_000, value_parser = time::parse_millis, requires = "verify")]
    ttl_tolerance_ms: u64,
    /// Directory where --verify keeps a temporary copy of the cluster; the default is TMPDIR
    #[arg(long, value_name = "DIR", requires = "verify")]
    temp_dir: Option<PathBuf>,
}

#[derive(Debug, Default, Serialize)]
struct VerifyTotals {
    /// Keys of either side.
    compared: u64,
    /// Also those that one side lacks, or that cannot be read. Each is named on standard error.
    different: u64,
    /// One side lacks them, and their TTL explains it.
    expired: u64,
    libraries_compared: u64,
    libraries_different: u64,
    ttl_tolerance_ms: u64,
}

impl VerifyTotals {
    fn is_equal(&self) -> bool {
        self.different + self.libraries_different == 0
    }

    fn text(&self) -> String {
        let mut text = match self.is_equal() {
            true => format!("verified {} keys: no differences\n", self.compared),
            false => format!("compared {} keys\n", self.compared),
        };
        let others = [
            (self.different, "keys DIFFER"),
            (self.expired, "keys expired meanwhile"),
            (self.libraries_compared, "function libraries were compared"),
            (self.libraries_different, "function libraries DIFFER"),
        ];
        text += &count_lines(&others);
        text + &format!("TTLs count as equal within {} ms\n", self.ttl_tolerance_ms)
    }

    fn record(&mut self, database: u32, key: &[u8], verdict: KeyVerdict) -> io::Result<()> {
        match verdict {
            KeyVerdict::Equal => self.compared += 1,
            KeyVerdict::Expired => self.expired += 1,
            KeyVerdict::Different(how) => {
                self.compared += 1;
                self.different += 1;
                name_key(database, key, &how)?;
            }
        }
        Ok(())
    }
}

enum KeyVerdict {
    Equal,
    Expired,
    Different(String),
}

pub(super) async fn run(
    source: &RedisServer,
    target: &Target,
    options: &ImportOptions,
    args: &VerifyArgs,
) -> anyhow::Result<ExitCode> {
    let work = Box::pin(compare_all(source, target, options, args));
    let totals = unless_interrupted(work).await.context("the comparison is incomplete")?;
    after_output(target.show(&totals, VerifyTotals::text), totals.is_equal())
}

async fn compare_all(
    source: &RedisServer,
    target: &Target,
    options: &ImportOptions,
    args: &VerifyArgs,
) -> anyhow::Result<VerifyTotals> {
    let mut progress = Progress::on_stderr();
    let masters = RedisMasters::discover(source).await?;
    let temp_dir = args.temp_dir.clone().unwrap_or_else(std::env::temp_dir);
    let snapshot = ClusterSnapshot::take(target, &temp_dir, &mut progress).await?;
    let totals =
        VerifyTotals { ttl_tolerance_ms: args.ttl_tolerance_ms, ..VerifyTotals::default() };
    let mut verifier =
        SourceVerifier { masters, databases: BTreeSet::new(), seen: HashSet::new(), totals };
    match Box::pin(verifier.verify(snapshot, source, options, &mut progress)).await {
        Ok(()) => Ok(verifier.totals),
        Err(error) => Err(verifier.masters.diagnose(error).await),
    }
}

struct SourceVerifier<'a> {
    masters: RedisMasters<'a>,
    /// Each master with its databases that have keys. It may refuse to select another.
    databases: BTreeSet<(usize, u32)>,
    /// The `name_hash` of each key that has a verdict.
    seen: HashSet<u128>,
    totals: VerifyTotals,
}

fn name_hash(database: u32, key: &[u8]) -> u128 {
    xxh3_128(key).wrapping_add(database.into())
}

impl SourceVerifier<'_> {
    async fn verify(
        &mut self,
        mut snapshot: ClusterSnapshot,
        source: &RedisServer,
        options: &ImportOptions,
        progress: &mut Progress<'_>,
    ) -> anyhow::Result<()> {
        for master in self.masters.all() {
            let listed = self.masters.connect(master).await?.databases(source.database).await?;
            self.databases.extend(listed.into_keys().map(|database| (master, database)));
        }
        if options.copies_functions {
            self.compare_libraries(snapshot.libraries()?).await?;
        }
        let selection = KeySelection { pattern: &options.pattern, database: source.database };
        while let Some(mut keys) = snapshot.next_batch(selection, progress).await? {
            keys.retain(|key| !key.entry.view().is_lock());
            self.compare_keys(keys).await?;
        }
        progress.show(0, "scanning the source".to_owned())?;
        for (master, database) in self.databases.clone() {
            self.find_missing(master, database, &options.pattern).await?;
        }
        self.masters.check_unchanged().await
    }

    async fn compare_libraries(&mut self, cluster: BTreeMap<Bytes, Bytes>) -> anyhow::Result<()> {
        let mut by_master = vec![ServerLibraries::new(); self.masters.all().len()];
        for (master, libraries) in by_master.iter_mut().enumerate() {
            let listed = self.masters.connection(master, 0).await?.add_libraries(libraries).await;
            listed
                .context("cannot read the function libraries; --skip-functions leaves them out")?;
        }
        for name in
            BTreeSet::from_iter(by_master.iter().flat_map(BTreeMap::keys).chain(cluster.keys()))
        {
            self.totals.libraries_compared += 1;
            let codes = Vec::from_iter(by_master.iter().filter_map(|all| all.get(name)).flatten());
            let difference = match cluster.get(name) {
                None => ONLY_IN_SOURCE,
                Some(_) if codes.is_empty() => ONLY_IN_CLUSTER,
                Some(ours) if codes.iter().any(|code| *code != ours) => "has other code",
                Some(_) if codes.len() < by_master.len() => "is missing on a master of the source",
                Some(_) => continue,
            };
            self.totals.libraries_different += 1;
            name_library(name, &format!("it {difference}"))?;
        }
        Ok(())
    }

    async fn compare_keys(&mut self, keys: Vec<SnapshotKey>) -> anyhow::Result<()> {
        for ((master, database), keys) in self.masters.route(keys) {
            let names = Vec::from_iter(keys.iter().map(|key| Bytes::copy_from_slice(key.name())));
            self.seen.extend(names.iter().map(|name| name_hash(database, name)));
            self.compare((master, database), &names, &keys).await?;
        }
        Ok(())
    }

    async fn find_missing(
        &mut self,
        master: usize,
        database: u32,
        pattern: &str,
    ) -> anyhow::Result<()> {
        // The cursor stays on one connection: without a run id, a new one could reach another process unnoticed.
        let mut connection = self.masters.connection(master, database).await?.clone();
        let mut cursor = Some(Bytes::from("0"));
        while let Some(at) = cursor {
            let mut names;
            (cursor, names) = connection.scan(&at, pattern).await?;
            names.retain(|name| self.seen.insert(name_hash(database, name)));
            self.compare((master, database), &names, &[]).await?;
        }
        Ok(())
    }

    /// Reads these keys of the source. `ours` has the cluster's side of each, or is empty.
    async fn compare(
        &mut self,
        (master, database): (usize, u32),
        names: &[Bytes],
        ours: &[SnapshotKey],
    ) -> anyhow::Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        let tolerance_ms = self.totals.ttl_tolerance_ms;
        if !self.databases.contains(&(master, database)) {
            let comparer = ValueComparer { tolerance_ms, now_ms: cluster_clock::now_ms() };
            for key in ours {
                self.totals.record(
                    database,
                    key.name(),
                    judge(comparer, KeyRead::Gone, Some(key)),
                )?;
            }
            return Ok(());
        }
        let connection = self.masters.connection(master, database).await?.clone();
        let largest_bytes = ours.iter().map(SnapshotKey::plain_bytes).max().unwrap_or(0);
        let bytes_max = SOURCE_BYTES_MIN.max(2 * largest_bytes);
        let reader = KeyReader::new(connection, bytes_max).await?;
        let ours: HashMap<&Bytes, &SnapshotKey> = names.iter().zip(ours).collect();
        let mut planned = reader.plan(names).await?;
        while let Some((way, names)) = planned.pop() {
            let (reads, mut left) = (Box::pin(reader.read(way, &names)).await?, Vec::new());
            let comparer = ValueComparer { tolerance_ms, now_ms: reader.source_now_ms() };
            for (name, read) in names.into_iter().zip(reads) {
                match read.map(|read| judge(comparer, read, ours.get(&name).copied())) {
                    Some(verdict) => self.totals.record(database, &name, verdict)?,
                    None => left.push(name),
                }
            }
            planned.extend(way.next(&left));
        }
        Ok(())
    }
}

fn judge(comparer: ValueComparer, source: KeyRead, cluster: Option<&SnapshotKey>) -> KeyVerdict {
    let unreadable = |why: String| KeyVerdict::Different(format!("it cannot be compared: {why}"));
    match source {
        KeyRead::Found(value, expire_at_ms) => judge_found(comparer, &value, expire_at_ms, cluster)
            .unwrap_or_else(|error| unreadable(error.to_string())),
        KeyRead::Gone if cluster.is_none_or(|key| key.is_expired_at(comparer.horizon_ms())) => {
            KeyVerdict::Expired
        }
        KeyRead::Gone => KeyVerdict::Different(format!("it {ONLY_IN_CLUSTER}")),
        KeyRead::Failed(why) => unreadable(why),
    }
}

fn judge_found(
    comparer: ValueComparer,
    source: &ImportedValue,
    expire_at_ms: Option<u64>,
    cluster: Option<&SnapshotKey>,
) -> Result<KeyVerdict, rdb::Error> {
    let (loaded, string);
    let clock = RdbClock { log_time_ms: comparer.now_ms, wall_ms: comparer.now_ms };
    let theirs = match source {
        ImportedValue::String(string) => ComparedValue::String(string),
        ImportedValue::Collection(value, None) => ComparedValue::Collection(value.view(), clock),
        ImportedValue::Collection(_, Some(loss)) => return Ok(KeyVerdict::Different(loss.clone())),
        ImportedValue::Encoded(layout, bytes) => {
            let value = EncodedValue {
                layout: *layout,
                bytes,
                value_bytes_max: RequestLimits::CEILING.value_bytes,
            };
            loaded = value.load(ANY_SEED, clock)?;
            match &loaded {
                LoadedValue::String(string) => ComparedValue::String(string),
                LoadedValue::Collection(value) => ComparedValue::Collection(value.view(), clock),
            }
        }
    };
    let Some(cluster) = cluster else {
        return Ok(match comparer.is_due(expire_at_ms) || comparer.is_emptied(theirs) {
            true => KeyVerdict::Expired,
            false => KeyVerdict::Different(format!("it {ONLY_IN_SOURCE}")),
        });
    };
    let entry = cluster.entry.view();
    let ours = match entry.collection() {
        Some(value) => ComparedValue::Collection(value, cluster.clock),
        None => {
            string = entry.value_bytes();
            ComparedValue::String(&string)
        }
    };
    let difference = comparer.values(theirs, ours).or_else(|| {
        Some(format!("it {}", comparer.deadlines(expire_at_ms, cluster.expire_at_ms())?))
    });
    Ok(difference.map_or(KeyVerdict::Equal, KeyVerdict::Different))
}
