//! Runs the commands of the files on the snapshot's keys that they name. The other keys never enter memory.
//!
//! `SWAPDB` moves no key here. Each key stays in its *place*, the number that its database had in the snapshot.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_core::redis::parse::is;
use raftcache_core::redis::plan::Plan;
use raftcache_core::redis::scripts::{FunctionPlan, ScriptPlan};
use raftcache_core::types::libraries::AddPolicy;
use xxhash_rust::xxh3::xxh3_64;

use super::checked_files::{CheckedFiles, CommandLog};
use super::local_shard::LocalShard;
use crate::cluster_clock;
use crate::cluster_snapshot::library_name;
use crate::progress::Progress;
use crate::redis_import::rdb_file::{PRODUCERS_WARNING, RdbItem, RdbKey};
use crate::redis_import::replication::followed_keys::SourceKey;
use crate::redis_import::replication::source_command::{
    DatabaseChange, SourceCommand, SourceKeyRanges, SourceWrite, WriteKind,
};
use crate::redis_import::{PROGRESS_INTERVAL, parse_number};

/// Writes of Redis 8 that raftcache lacks, and whose first argument is their only key.
const FOREIGN_WRITES: &str =
    "ardel ardelrange arinsert armset arring arseek arset ft.sugadd ft.sugdel vadd vrem vsetattr";

/// The data after the last command.
pub(super) struct FileReplay {
    /// The code of each function library, by name.
    pub libraries: BTreeMap<Bytes, Bytes>,
    /// What the commands have changed besides keys, and is not copied.
    pub warnings: BTreeSet<String>,
    shard: LocalShard,
    key_ranges: SourceKeyRanges,
    /// Hashes of the names that commands use, in any database.
    named: HashSet<u64>,
    /// A pattern of `SORT` may read any key.
    names_all: bool,
    /// The place of each database that was swapped.
    places: BTreeMap<u32, u32>,
    /// The places that were flushed. `None` stands for all.
    flushed: BTreeSet<Option<u32>>,
    /// The keys whose value is unknown, with the reason.
    failed: BTreeMap<SourceKey, String>,
}

impl FileReplay {
    /// # Errors
    /// If a command may have changed any key.
    pub fn run(files: &CheckedFiles, progress: &mut Progress<'_>) -> anyhow::Result<Self> {
        let foreign = FOREIGN_WRITES.split_whitespace();
        let mut replay = FileReplay {
            libraries: BTreeMap::new(),
            warnings: BTreeSet::new(),
            shard: LocalShard::new(cluster_clock::now_ms()),
            key_ranges: foreign.map(|name| (name.into(), [1, 1, 1])).collect(),
            named: HashSet::new(),
            names_all: false,
            places: BTreeMap::new(),
            flushed: BTreeSet::new(),
            failed: BTreeMap::new(),
        };
        replay.add_libraries(files.libraries.iter().cloned());
        for log in &files.logs {
            for_each_command(log, "checking", progress, |args| replay.note_names(args))?;
        }
        replay.load_named(files)?;
        for log in &files.logs {
            let mut database = 0;
            for_each_command(log, "replaying", progress, |args| replay.apply(args, &mut database))?;
        }
        Ok(replay)
    }

    /// A key of the snapshot in its last database, unless a command has named or flushed it.
    pub fn unchanged(&self, key: RdbKey) -> Option<RdbKey> {
        let is_flushed = self.flushed.contains(&None) || self.flushed.contains(&Some(key.database));
        (!is_flushed && !self.is_named(&key.key)).then(|| self.in_last_database(key))
    }

    /// At least the number of `changed_keys`.
    pub fn changed_key_count(&self) -> usize {
        self.shard.key_count() + self.failed.len()
    }

    /// The keys that commands have named, and that exist at the end.
    pub fn changed_keys(&self) -> impl Iterator<Item = RdbKey> {
        let is_known =
            |key: &RdbKey| !self.failed.contains_key(&SourceKey::new(key.database, &key.key));
        let failed = self.failed.iter().map(|(key, why)| RdbKey {
            database: key.database,
            key: key.name.clone(),
            expire_at_ms: None,
            value: Err(why.clone()),
        });
        self.shard.keys().filter(is_known).chain(failed).map(|key| self.in_last_database(key))
    }

    fn is_named(&self, name: &[u8]) -> bool {
        self.names_all || self.named.contains(&xxh3_64(name))
    }

    fn place_of(&self, database: u32) -> u32 {
        self.places.get(&database).copied().unwrap_or(database)
    }

    fn in_last_database(&self, key: RdbKey) -> RdbKey {
        let swapped = self.places.iter().find(|(_, place)| **place == key.database);
        RdbKey { database: swapped.map_or(key.database, |(database, _)| *database), ..key }
    }

    fn parse(&self, mut args: Vec<Bytes>, place: u32) -> anyhow::Result<SourceCommand> {
        // A node of a cluster logs the keys of a slot that it receives.
        if is(&args[0], "restore-asking") {
            args[0] = "RESTORE".into();
        }
        let name = args[0].clone();
        SourceCommand::parse(args, place, &self.key_ranges).map_err(|_| {
            anyhow!(
                "raftcache cannot replay {}, or tell which keys it changes; load the file into its server, and import \
                 what SAVE writes there",
                name[..name.len().min(64)].escape_ascii()
            )
        })
    }

    fn note_names(&mut self, args: Vec<Bytes>) -> anyhow::Result<()> {
        self.names_all |=
            is(&args[0], "sort") && args.iter().skip(2).any(|arg| arg.contains(&b'*'));
        if let SourceCommand::Writes(writes) = self.parse(args, 0)? {
            let keys = writes.iter().flat_map(SourceWrite::keys);
            self.named.extend(keys.map(|key| xxh3_64(&key.name)));
        }
        Ok(())
    }

    fn load_named(&mut self, files: &CheckedFiles) -> anyhow::Result<()> {
        let Some(mut snapshot) = files.snapshot()?.filter(|_| !self.named.is_empty()) else {
            return Ok(());
        };
        while let Some(item) = snapshot.next_item()? {
            if let RdbItem::Key(key) = item
                && self.is_named(&key.key)
                && let Err(why) = self.shard.load(&key)
            {
                self.fail(&SourceKey::new(key.database, &key.key), why);
            }
        }
        Ok(())
    }

    /// Transactions need no care: the log has only whole ones, and nobody sees the shard meanwhile.
    fn apply(&mut self, mut args: Vec<Bytes>, database: &mut u32) -> anyhow::Result<()> {
        if is(&args[0], "function") {
            return self.change_libraries(&args);
        }
        if let Some(at) = other_database_at(&args)
            && let Some(other) = args.get(at).and_then(|arg| parse_number(arg))
        {
            args[at] = self.place_of(other).to_string().into();
        }
        match self.parse(args, self.place_of(*database))? {
            SourceCommand::Skipped(warning) => _ = self.warnings.insert(warning),
            SourceCommand::Select(selected) => *database = selected,
            SourceCommand::Databases(DatabaseChange::Flush(place)) => {
                self.shard.flush(place);
                self.flushed.insert(place);
                self.failed.retain(|key, _| place.is_some_and(|place| place != key.database));
            }
            SourceCommand::Databases(DatabaseChange::Swap(a, b)) => {
                let swapped = [(a, self.place_of(b)), (b, self.place_of(a))];
                self.places.extend(swapped);
            }
            SourceCommand::Writes(writes) => writes.into_iter().for_each(|write| self.write(write)),
            _ => {}
        }
        Ok(())
    }

    fn write(&mut self, mut write: SourceWrite) {
        let args = std::mem::take(&mut write.args);
        let name = args[0].clone();
        if write.had_producer {
            self.warnings.insert(PRODUCERS_WARNING.to_owned());
        }
        let is_inexact_trim =
            write.kind == WriteKind::Foreign && (is(&name, "xadd") || is(&name, "xtrim"));
        let replaces = write.kind == WriteKind::Replaces;
        let lexical_set = write.lexical_set_at.map(|at| &args[at]);
        let is_undefined =
            lexical_set.is_some_and(|key| self.shard.has_several_scores(write.database, key));
        let inherited = write.keys().find_map(|key| self.failed.get(key)).filter(|_| !replaces);
        let result = match inherited {
            Some(why) => Err(why.clone()),
            None if is_undefined => Err(
                "a range of names in a sorted set with several scores has no defined result; run BGREWRITEAOF, and \
                 import again"
                    .to_owned(),
            ),
            None if is_inexact_trim || depends_on_server_order(&args) => Err(format!(
                "{} with these options has no defined result; run BGREWRITEAOF, and import again",
                name.escape_ascii()
            )),
            // The arguments lack the unknown option.
            None if write.kind == WriteKind::Foreign && is(&name, "set") => {
                Err("SET has an option that raftcache lacks".to_owned())
            }
            None => self
                .shard
                .run(write.database, args)
                .map_err(|why| format!("cannot replay {}: {why}", name.escape_ascii())),
        };
        match result {
            // The shard refuses to delete only a key that it cannot hold.
            Err(why) if !is(&name, "del") => {
                write.written.iter().for_each(|key| self.fail(key, why.clone()));
            }
            _ if replaces => _ = self.failed.remove(&write.written[0]),
            _ => {}
        }
    }

    fn fail(&mut self, key: &SourceKey, why: String) {
        // A slice would keep a whole buffer of the file alive.
        self.failed.insert(SourceKey::new(key.database, &Bytes::copy_from_slice(&key.name)), why);
    }

    fn add_libraries(&mut self, codes: impl IntoIterator<Item = Bytes>) {
        self.libraries.extend(codes.into_iter().map(|code| (library_name(&code), code)));
    }

    fn change_libraries(&mut self, args: &[Bytes]) -> anyhow::Result<()> {
        let plan = self.shard.plan(0, args).map_err(|why| anyhow!("FUNCTION: {why}"))?;
        let Plan::Script(ScriptPlan::Function(plan)) = plan else { bail!("FUNCTION is malformed") };
        match *plan {
            FunctionPlan::Load { code, .. } => self.add_libraries([code]),
            FunctionPlan::Restore { codes, policy } => {
                if policy == AddPolicy::Flush {
                    self.libraries.clear();
                }
                self.add_libraries(codes);
            }
            FunctionPlan::Delete { name, .. } => _ = self.libraries.remove(name.as_bytes()),
            _ => {}
        }
        Ok(())
    }
}

/// A geo search with `ANY` keeps the members that its server finds first. `SORT` with a `BY` pattern and `ALPHA` leaves
/// equal weights in any order.
fn depends_on_server_order(args: &[Bytes]) -> bool {
    let has_option = |word: &str| args.iter().skip(2).any(|arg| is(arg, word));
    if is(&args[0], "sort") {
        let has_weights = args.windows(2).any(|pair| is(&pair[0], "by") && pair[1].contains(&b'*'));
        return has_weights && has_option("alpha");
    }
    let searches = ["geosearchstore", "georadius", "georadiusbymember"];
    searches.into_iter().any(|name| is(&args[0], name)) && has_option("count") && has_option("any")
}

/// The place of the argument that names the destination's database.
fn other_database_at(args: &[Bytes]) -> Option<usize> {
    if is(&args[0], "copy") {
        return (3..args.len()).rfind(|at| is(&args[*at], "db")).map(|at| at + 1);
    }
    is(&args[0], "move").then_some(2)
}

fn for_each_command(
    log: &CommandLog,
    activity: &str,
    progress: &mut Progress<'_>,
    mut visit: impl FnMut(Vec<Bytes>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (mut commands, mut reported_at) = (log.commands()?, now());
    loop {
        let offset = commands.offset();
        let Some(args) = commands.next_command()? else { return Ok(()) };
        visit(args).with_context(|| format!("{}, at byte {offset}", log.name()))?;
        if now() - reported_at >= PROGRESS_INTERVAL {
            let text = format!("{activity} {}: {} %", log.name(), offset * 100 / log.range.end);
            progress.show((log.range.end - offset) as usize, text)?;
            reported_at = now();
        }
    }
}
