//! Says what a command of the replication stream does, and to which keys.
//!
//! A master has resolved blocking, chance and scripts, and from Redis 7.0 on relative times. It leaves out a write whose
//! condition failed, but often keeps the condition of one that succeeded.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_core::redis::command_table;
use raftcache_core::redis::parse::{is, printable};

use super::SLOTS_MOVE;
use super::followed_keys::SourceKey;
use super::volatile_keys::Volatility;
use crate::redis_import::parse_number;
use crate::redis_import::rdb_file::PRODUCERS_WARNING;

/// Lua's `unpack` takes fewer than 8,000 values.
const REPLAYED_ARGS_MAX: usize = 7_000;
const REPLAYED_BYTES_MAX: usize = 16 << 20;
/// The commands `FT.*` that change only an index, or its aliases, synonyms or dictionaries.
const INDEX_DEFINITIONS: &str = "create _createifnx _restoreifnx alter _alterifnx aliasadd _aliasaddifnx aliasdel \
    _aliasdelifx aliasupdate synupdate dictadd dictdel";

/// For each command in lower case: the first key, the last key and the step, as the source's `COMMAND` names them.
pub(in crate::redis_import) type SourceKeyRanges = HashMap<Vec<u8>, [i64; 3]>;

#[derive(Debug)]
pub(in crate::redis_import) enum SourceCommand {
    /// It changes no data.
    Ignored,
    /// It changes only something that is not copied, such as a search index. The text is the warning for the user.
    Skipped(String),
    Select(u32),
    Multi,
    Exec,
    Function,
    Databases(DatabaseChange),
    Writes(Vec<SourceWrite>),
}

#[derive(Clone, Copy, Debug)]
pub(in crate::redis_import) enum DatabaseChange {
    /// `None` for all.
    Flush(Option<u32>),
    Swap(u32, u32),
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(in crate::redis_import) enum WriteKind {
    /// The result depends on the old values.
    #[default]
    Changes,
    /// It sets or deletes one key, whatever that held.
    Replaces,
    /// It also carries deadlines from one key to another.
    Transfers,
    /// raftcache cannot run it, or could get another result.
    Foreign,
}

#[derive(Default, Debug)]
pub(in crate::redis_import) struct SourceWrite {
    pub database: u32,
    pub args: Vec<Bytes>,
    pub kind: WriteKind,
    pub written: Vec<SourceKey>,
    pub read: Vec<SourceKey>,
    /// The fields of a hash whose old state matters.
    pub fields: Vec<Bytes>,
    /// What it gives a deadline.
    pub volatility: Volatility,
    /// The place in `args` of a sorted set that it selects from by name. Redis defines that only for equal scores.
    pub lexical_set_at: Option<usize>,
    /// It was an `XADD` of an idempotent producer.
    pub had_producer: bool,
}

fn is_any(arg: &[u8], words: &[&str]) -> bool {
    words.iter().any(|word| is(arg, word))
}

/// Whether a JSON command names less than its whole document.
fn has_inner_path(args: &[Bytes]) -> bool {
    args.get(2).is_some_and(|path| !is_any(path, &["$", "."]))
}

fn number_at(args: &[Bytes], at: usize) -> anyhow::Result<u32> {
    let number = args.get(at).and_then(|arg| parse_number(arg));
    number.with_context(|| format!("the source sent a malformed {}", args[0].escape_ascii()))
}

/// The arguments that the count at `at` announces.
fn counted(args: &[Bytes], at: usize, step: usize) -> anyhow::Result<Range<usize>> {
    Ok(at + 1..(at + 1 + number_at(args, at)? as usize * step).min(args.len()))
}

/// Whether a command, whose `name` is in lower case, changes a search index and no key.
///
/// # Errors
/// If it also deletes the keys of the index. Redis 8 sends those as `DEL`, and then a drop with `_FORCEKEEPDOCS`.
fn changes_only_index(name: &[u8], args: &[Bytes]) -> anyhow::Result<bool> {
    let Some(verb) = name.strip_prefix(b"_").unwrap_or(name).strip_prefix(b"ft.") else {
        return Ok(false);
    };
    let keeps_by_default = match verb {
        b"dropindex" | b"_dropindexifx" => true,
        b"drop" | b"_dropifx" => false,
        _ => return Ok(INDEX_DEFINITIONS.split(' ').any(|word| is(verb, word))),
    };
    let keeps = |option: &Bytes| is_any(option, &["keepdocs", "_forcekeepdocs"]);
    ensure!(
        args.get(2).map_or(keeps_by_default, keeps),
        "the source ran {}, which deletes the keys of a search index without naming them",
        args[0].escape_ascii()
    );
    Ok(true)
}

impl SourceCommand {
    /// # Errors
    /// If the command may have changed any key.
    pub fn parse(
        args: Vec<Bytes>,
        database: u32,
        ranges: &SourceKeyRanges,
    ) -> anyhow::Result<Self> {
        let sets = |pairs: &[Bytes], options: &[Bytes]| {
            Self::Writes(
                pairs
                    .as_chunks::<2>()
                    .0
                    .iter()
                    .map(|pair| SourceWrite::set(database, pair, options))
                    .collect(),
            )
        };
        let name = args[0].to_ascii_lowercase();
        if changes_only_index(&name, &args)? {
            let words = Vec::from_iter(args.iter().take(2).map(|word| printable(word))).join(" ");
            let warning = format!("warning: {words} is skipped: raftcache has no search indexes");
            return Ok(Self::Skipped(warning));
        }
        Ok(match &name[..] {
            // `PFCOUNT` only caches its result.
            b"ping" | b"replconf" | b"publish" | b"spublish" | b"script" | b"pfcount" => {
                Self::Ignored
            }
            b"select" => Self::Select(number_at(&args, 1)?),
            b"multi" => Self::Multi,
            b"exec" => Self::Exec,
            b"function" => Self::Function,
            b"xcfgset" | b"xidmprecord" => Self::Skipped(PRODUCERS_WARNING.to_owned()),
            b"flushall" => Self::Databases(DatabaseChange::Flush(None)),
            b"flushdb" => Self::Databases(DatabaseChange::Flush(Some(database))),
            b"swapdb" => {
                Self::Databases(DatabaseChange::Swap(number_at(&args, 1)?, number_at(&args, 2)?))
            }
            b"restore-asking" | b"trimslots" => bail!(SLOTS_MOVE),
            b"cluster" if args.get(1).is_some_and(|arg| is(arg, "syncslots")) => bail!(SLOTS_MOVE),
            // They change no key. The supervisor sees a slot that has another owner afterwards.
            b"cluster" if args.get(1).is_some_and(|arg| is_any(arg, &["setslot", "failover"])) => {
                Self::Ignored
            }
            b"eval" | b"evalsha" => {
                bail!("the source replicates whole scripts; set its lua-replicate-commands to yes")
            }
            b"del" | b"unlink" => {
                let delete = |key| SourceWrite::delete(SourceKey::new(database, key));
                Self::Writes(args[1..].iter().map(delete).collect())
            }
            b"set" | b"setnx" if args.len() >= 3 => sets(&args[1..3], &args[3..]),
            b"mset" | b"msetnx" => sets(&args[1..], &[]),
            b"msetex" => {
                let pairs = counted(&args, 1, 2)?;
                sets(&args[pairs.clone()], &args[pairs.end..])
            }
            _ => Self::Writes(vec![SourceWrite::other(&name, args, database, ranges)?]),
        })
    }
}

impl SourceWrite {
    pub fn keys(&self) -> impl Iterator<Item = &SourceKey> {
        self.written.iter().chain(&self.read)
    }

    pub fn bytes(&self) -> usize {
        self.args.iter().map(|arg| arg.len() + size_of::<Bytes>()).sum()
    }

    pub fn can_be_replayed(&self) -> bool {
        self.kind != WriteKind::Foreign
            && self.args.len() <= REPLAYED_ARGS_MAX
            && self.bytes() <= REPLAYED_BYTES_MAX
    }

    /// Makes an addition to a Bloom filter fail if the filter is absent. The source's settings decide the shape of a new
    /// filter. And a filter that could not be copied must not come back without its earlier items.
    pub fn forbid_new_filter(&mut self) {
        let args = &mut self.args;
        let items_at = if is_any(&args[0], &["bf.add", "bf.madd"]) {
            2
        } else if is(&args[0], "bf.insert") {
            (2..args.len()).find(|at| is(&args[*at], "items")).map_or(args.len(), |at| at + 1)
        } else {
            return;
        };
        args[0] = "BF.INSERT".into();
        args.splice(2..items_at, ["NOCREATE".into(), "ITEMS".into()]);
    }

    pub fn delete(key: SourceKey) -> Self {
        let (database, args) = (key.database, vec!["DEL".into(), key.name.clone()]);
        SourceWrite {
            database,
            args,
            kind: WriteKind::Replaces,
            written: vec![key],
            ..Self::default()
        }
    }

    /// Drops the conditions, which held at the source.
    fn set(database: u32, pair: &[Bytes], mut options: &[Bytes]) -> Self {
        let mut args = vec!["SET".into(), pair[0].clone(), pair[1].clone()];
        let (mut kind, mut volatility) = (WriteKind::Replaces, Volatility::None);
        while let Some(option) = options.split_off_first() {
            if is_any(option, &["pxat", "exat", "px", "ex"]) {
                args.extend([option].into_iter().chain(options.split_off_first()).cloned());
                volatility = Volatility::Key;
            } else if is(option, "keepttl") {
                args.push(option.clone());
                kind = WriteKind::Changes;
            } else if is_any(option, &["ifeq", "ifne", "ifdeq", "ifdne"]) {
                options.split_off_first();
            } else if !is_any(option, &["nx", "xx", "get"]) {
                kind = WriteKind::Foreign;
                break;
            }
        }
        let written = vec![SourceKey::new(database, &pair[0])];
        SourceWrite { database, args, kind, written, volatility, ..Self::default() }
    }

    fn other(
        name: &[u8],
        args: Vec<Bytes>,
        database: u32,
        ranges: &SourceKeyRanges,
    ) -> anyhow::Result<Self> {
        let mut write = SourceWrite { database, args, ..Self::default() };
        if let Some(Ok(row)) = command_table::resolve(&write.args) {
            for (at, key) in row.keys_of(&write.args).enumerate() {
                let only_reads = row.key_access(at).contains(&"RO");
                let keys = if only_reads { &mut write.read } else { &mut write.written };
                keys.push(SourceKey::new(database, key));
            }
            write.adapt(name)?;
        } else if let Some(&[first @ (1..), last, step @ (1..)]) = ranges.get(name) {
            let last = if last < 0 { write.args.len() as i64 + last } else { last };
            let keys =
                (first..=last).step_by(step as usize).map_while(|at| write.args.get(at as usize));
            write.written = keys.map(|key| SourceKey::new(database, key)).collect();
            write.kind = WriteKind::Foreign;
        }
        if write.written.is_empty() {
            bail!(
                "the source ran {}, which raftcache lacks, and whose keys are unknown",
                write.args[0].escape_ascii()
            );
        }
        Ok(write)
    }

    /// Adds what the command table does not say. The arity is right.
    fn adapt(&mut self, name: &[u8]) -> anyhow::Result<()> {
        let args = &mut self.args;
        match name {
            b"pexpireat" | b"expireat" | b"pexpire" | b"expire" => {
                args.truncate(3);
                self.volatility = Volatility::Key;
            }
            b"setex" | b"psetex" => {
                (self.kind, self.volatility) = (WriteKind::Replaces, Volatility::Key)
            }
            b"getex" => self.volatility = Volatility::Key,
            b"restore" => {
                args.push("REPLACE".into());
                (self.kind, self.volatility) = (WriteKind::Replaces, Volatility::Fields);
            }
            b"hincrby" | b"hincrbyfloat" => self.fields.push(args[2].clone()),
            b"hpexpireat" | b"hexpireat" | b"hpexpire" | b"hexpire" | b"hpersist" | b"hgetex"
            | b"hsetex" => {
                let step = 1 + usize::from(name == b"hsetex");
                let keyword = (2..args.len()).find(|at| is(&args[*at], "fields"));
                let fields = counted(args, keyword.unwrap_or(args.len()) + 1, step)?;
                let has_option = |words: &[&str]| {
                    args[2..fields.start]
                        .iter()
                        .chain(&args[fields.end..])
                        .any(|arg| is_any(arg, words))
                };
                if !has_option(&["keepttl"]) {
                    self.volatility = Volatility::Fields;
                }
                if step == 1 || has_option(&["keepttl", "fxx"]) {
                    self.fields.extend(args[fields].iter().step_by(step).cloned());
                }
            }
            b"rename" | b"renamenx" => self.kind = WriteKind::Transfers,
            b"move" => {
                self.written.push(SourceKey::new(number_at(args, 2)?, &args[1]));
                self.kind = WriteKind::Transfers;
            }
            b"copy" => {
                if let Some(at) = (3..args.len()).rfind(|at| is(&args[*at], "db")) {
                    self.written = vec![SourceKey::new(number_at(args, at + 1)?, &args[2])];
                }
                self.kind = WriteKind::Transfers;
            }
            b"xadd" | b"xtrim" => self.drop_spent_stream_options(),
            b"zremrangebylex" => self.lexical_set_at = Some(1),
            b"zrangestore" if args[5..].iter().any(|arg| is(arg, "bylex")) => {
                self.lexical_set_at = Some(2)
            }
            b"zunionstore" | b"zinterstore" => {
                // Redis adds the scores of equally large inputs in any order, which changes the rounding from three on.
                let inputs = counted(args, 2, 1)?;
                let sums = !args[inputs.end..].iter().any(|arg| is_any(arg, &["min", "max"]));
                if sums && inputs.len() > 2 {
                    self.kind = WriteKind::Foreign;
                }
            }
            // They depend on undeclared keys and the locale, or on the last digits of trigonometry.
            b"sort" | b"georadius" | b"georadiusbymember" | b"geosearchstore" => {
                self.kind = WriteKind::Foreign
            }
            _ => self.adapt_module_command(name),
        }
        Ok(())
    }

    fn adapt_module_command(&mut self, name: &[u8]) {
        let args = &mut self.args;
        match name {
            // The source's settings and its hash decide what these make.
            b"bf.reserve" | b"bf.loadchunk" => self.kind = WriteKind::Foreign,
            // `FPHA` rounds numbers.
            b"json.set" if !args[4..].iter().all(|arg| is_any(arg, &["nx", "xx"])) => {
                self.kind = WriteKind::Foreign
            }
            // Servers differ in whether a path sees the earlier values of its command.
            b"json.mset"
                if BTreeSet::from_iter(args[1..].iter().step_by(3)).len() < args.len() / 3 =>
            {
                self.kind = WriteKind::Foreign
            }
            b"json.del" | b"json.forget" if !has_inner_path(args) => {
                *args = vec!["DEL".into(), args[1].clone()]
            }
            // The script of the replay knows them by these names.
            b"json.set" => args[0] = "JSON.SET".into(),
            b"json.del" | b"json.forget" => args[0] = "JSON.DEL".into(),
            b"json.merge" => args[0] = "JSON.MERGE".into(),
            _ => {}
        }
    }

    /// A master makes an approximate trim exact but keeps its `LIMIT`, and fills in the id but keeps `IDMP`. No client may
    /// send those. `KEEPREF` is the default.
    fn drop_spent_stream_options(&mut self) {
        let (args, mut at, mut has_rule, mut is_replaced) = (&mut self.args, 2, false, false);
        while let Some(option) = args.get(at) {
            let spent = [("keepref", 1), ("limit", 2), ("idmpauto", 2), ("idmp", 3)];
            let spent =
                spent.into_iter().find(|(name, len)| is(option, name) && at + len <= args.len());
            if let Some((name, len)) = spent {
                self.had_producer |= matches!(name, "idmp" | "idmpauto");
                args.drain(at..at + len);
            } else if is_any(option, &["maxlen", "minid"]) {
                let has_sign = args.get(at + 1).is_some_and(|sign| sign == "=");
                is_replaced = has_sign && is(option, "minid");
                at += 2 + usize::from(has_sign);
            } else if is_any(option, &["nomkstream", "delref", "acked"]) {
                has_rule |= !is(option, "nomkstream");
                at += 1;
            } else {
                break;
            }
        }
        // With these rules, Redis 8.8 replaces `MINID ~` by an id that may be below the entries that it has removed.
        if has_rule && is_replaced {
            self.kind = WriteKind::Foreign;
        }
    }
}
