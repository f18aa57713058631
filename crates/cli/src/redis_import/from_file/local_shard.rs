//! A shard's state machine in this process, in which no key expires.
//!
//! A server that loads its file expires nothing, because a later command may renew a deadline that has long passed. So log
//! time stands still at the start of the import, and commands see the wall time 0: a deadline is stored as its distance
//! from the Unix epoch. Only streams see the true wall time, which their idle times need.

use bytes::Bytes;
use raftcache_core::rdb::{self, RdbClock, RdbType, RdbWriter};
use raftcache_core::redis::command_table;
use raftcache_core::redis::parse::is;
use raftcache_core::redis::plan::lowering::Lowered;
use raftcache_core::redis::plan::{Context, Plan};
use raftcache_core::redis::row::Row;
use raftcache_core::redis::scripts::ScriptPlan;
use raftcache_core::shard::keyspace::{EntryRef, NEVER};
use raftcache_core::shard::machine::{
    Machine, MachineConfig, ScriptBatch, ScriptEnvironment, ScriptOutcome, ShardSource,
};
use raftcache_core::types::commands::fields::{CacheSettings, Limits};
use raftcache_core::types::database::{DATABASES, client_key};
use raftcache_core::types::script::{Abort, Interpreter, Invocation, ScriptHost};
use raftcache_core::types::{
    Batch, ClockUpdate, CollectionType, Command, Consistency, Database, Error, EvictionPolicy,
    FlatElement, Flush, FlushTarget, Level, Reply, RequestLimits, RespValue, SetEviction,
    ShardAnswer, SizeLimits, SlotSet, TransactionStep, Write,
};

use crate::redis_import::parse_number;
use crate::redis_import::rdb_file::RdbKey;
use crate::redis_server::connection::command;

/// Above any machine's memory. The shard holds no more than the server that wrote the file did.
const BYTES_MAX: u64 = 1 << 44;
/// The version and the checksum of a payload.
const FOOTER_BYTES: usize = 10;
const CANNOT_RUN: &str = "raftcache lacks the command";

/// The wall time that a command sees.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WallTime {
    Epoch,
    True,
}

pub(super) struct LocalShard {
    machine: Machine,
    /// The most that a cluster can allow. The import applies its cluster's limits to the results.
    limits: Limits,
    /// The log time, and the true wall time.
    now_ms: u64,
    applied_index: u64,
}

impl LocalShard {
    pub fn new(now_ms: u64) -> Self {
        let RequestLimits { value_bytes, request_bytes, steps, .. } = RequestLimits::CEILING;
        let machine = Machine::new(MachineConfig {
            bytes_max: BYTES_MAX,
            hash_seed: rand::random(),
            owned: SlotSet::all(),
            versions_from: 0,
            migrations_after: Default::default(),
            level: Level::MAX,
        });
        let limits = Limits {
            value_max: value_bytes,
            request_max: request_bytes,
            transaction_operations_max: steps,
            transaction_size_max: request_bytes,
            script_memory_max: request_bytes,
            ..Limits::default()
        };
        let sizes = SizeLimits {
            node_bytes: BYTES_MAX,
            value_bytes: value_bytes as u32,
            request_bytes: request_bytes as u32,
        };
        let mut shard = LocalShard { machine, limits, now_ms, applied_index: 0 };
        let policy = EvictionPolicy::NoEviction;
        shard.apply_setting(Command::SetEviction(SetEviction {
            policy,
            sizes,
            ..Default::default()
        }));
        shard
    }

    /// Empties one database, or all.
    pub fn flush(&mut self, database: Option<u32>) {
        let target = match database.map(Database::new) {
            None => FlushTarget::All,
            Some(Some(database)) => FlushTarget::Database(database),
            Some(None) => return,
        };
        self.apply_setting(Command::Flush(Flush { slots: SlotSet::all(), target }));
    }

    /// Stores a key of a snapshot.
    ///
    /// # Errors
    /// Why the shard cannot hold it.
    pub fn load(&mut self, key: &RdbKey) -> Result<(), String> {
        let (layout, bytes) = key.value.as_ref().map_err(Clone::clone)?;
        let mut payload = [&[layout.byte()][..], &bytes[..]].concat();
        rdb::seal(&mut payload, layout.version());
        self.restore(key.database, &key.key, payload.into(), key.expire_at_ms)
    }

    /// Runs a write.
    ///
    /// # Errors
    /// The text of its error reply.
    pub fn run(&mut self, database: u32, mut args: Vec<Bytes>) -> Result<(), String> {
        let row = resolve(&args)?;
        if row.name == "restore" {
            let ttl_ms: u64 = parse_number(&args[2]).ok_or("the TTL is no number")?;
            let is_absolute = args[4..].iter().any(|arg| is(arg, "absttl"));
            let at_ms = if is_absolute { ttl_ms } else { ttl_ms.saturating_add(self.now_ms) };
            return self.restore(
                database,
                &args[1],
                args[3].clone(),
                (ttl_ms > 0).then_some(at_ms),
            );
        }
        if let Some((at, unit_ms)) = relative_time(row, &args)
            && let Some(ttl) = args.get(at).and_then(|arg| parse_number::<i64>(arg))
        {
            args[at] = ttl.saturating_add_unsigned(self.now_ms / unit_ms).to_string().into();
        }
        if matches!(row.name, "bf.madd" | "bf.insert") {
            return self.add_to_filter(database, &args);
        }
        if row.name == "json.del" {
            return self.prune_document(database, &args);
        }
        let wall_time = if row.group == "stream" { WallTime::True } else { WallTime::Epoch };
        self.execute(database, &args, wall_time)
    }

    /// # Errors
    /// The text of the error reply for these arguments.
    pub fn plan(&self, database: u32, args: &[Bytes]) -> Result<Plan, String> {
        let database = Database::new(database)
            .ok_or_else(|| format!("the last database is {}", DATABASES - 1))?;
        let consistency = Consistency::Linearizable;
        let context = Context { limits: &self.limits, now_ms: 0, consistency, database };
        resolve(args)?.plan(args, &context).map_err(error_text)
    }

    /// Whether the key holds a sorted set with more than one score.
    pub fn has_several_scores(&mut self, database: u32, key: &Bytes) -> bool {
        let [lowest, highest] = ["0", "-1"].map(|rank| {
            let read = command!["ZRANGE", key, rank, rank, "WITHSCORES"];
            let Ok(RespValue::Flat(pair)) = self.reply_to(database, &read, WallTime::Epoch) else {
                return None;
            };
            let Some(FlatElement::Double(score)) = pair.iter().nth(1) else { return None };
            Some(score)
        });
        lowest < highest
    }

    pub fn key_count(&self) -> usize {
        self.machine.entries().count()
    }

    /// All keys, also those whose deadline has passed.
    pub fn keys(&self) -> impl Iterator<Item = RdbKey> {
        self.machine.entries().map(|entry| self.encode(&entry))
    }

    fn encode(&self, entry: &EntryRef<'_>) -> RdbKey {
        let mut writer = RdbWriter::<rdb::Error>::new(&|_| Ok(()));
        let written = match entry.collection() {
            Some(value) => {
                let wall_ms = if value.stream().is_some() { self.now_ms } else { 0 };
                writer.collection(value, RdbClock { log_time_ms: self.now_ms, wall_ms })
            }
            None => writer.string(&entry.string_value()),
        };
        let value = written.map(|layout| {
            let payload = Bytes::from(writer.into_payload(layout));
            (layout, payload.slice(1..payload.len() - FOOTER_BYTES))
        });
        RdbKey {
            database: entry.database().number().into(),
            key: Bytes::copy_from_slice(client_key(entry.key())),
            expire_at_ms: (entry.deadline_ms != NEVER)
                .then(|| entry.deadline_ms.saturating_sub(self.now_ms)),
            value: value.map_err(|error| error.to_string()),
        }
    }

    /// Sets the deadline apart, because a stream and its deadline need different wall times.
    fn restore(
        &mut self,
        database: u32,
        key: &Bytes,
        payload: Bytes,
        expire_at_ms: Option<u64>,
    ) -> Result<(), String> {
        let of = payload.first().and_then(|byte| RdbType::new(*byte, 0).ok()?.collection_type());
        let is_stream = of == Some(CollectionType::Stream);
        let wall_time = if is_stream { WallTime::True } else { WallTime::Epoch };
        let restore = ["RESTORE".into(), key.clone(), "0".into(), payload, "REPLACE".into()];
        self.execute(database, &restore, wall_time)?;
        let Some(at_ms) = expire_at_ms else { return Ok(()) };
        let expire = ["PEXPIREAT".into(), key.clone(), at_ms.to_string().into()];
        self.execute(database, &expire, WallTime::Epoch)
    }

    /// Fails if one item does. The server's filter may have taken it, because its default capacity is unknown.
    fn add_to_filter(&mut self, database: u32, args: &[Bytes]) -> Result<(), String> {
        let RespValue::Array(items) = self.reply_to(database, args, WallTime::Epoch)?.expanded()
        else {
            return Err(CANNOT_RUN.to_owned());
        };
        let refusal = items.into_iter().find(|item| matches!(item, RespValue::Error(_)));
        refusal.map_or(Ok(()), |refusal| Err(error_text(refusal)))
    }

    /// Fails if the document loses its last value. Some servers then keep the key, and others delete it.
    fn prune_document(&mut self, database: u32, args: &[Bytes]) -> Result<(), String> {
        let removed = self.reply_to(database, args, WallTime::Epoch)?;
        let exists =
            self.reply_to(database, &["EXISTS".into(), args[1].clone()], WallTime::Epoch)?;
        if removed != RespValue::Integer(0) && exists == RespValue::Integer(0) {
            return Err("the server may have kept the empty document; run BGREWRITEAOF".to_owned());
        }
        Ok(())
    }

    fn execute(
        &mut self,
        database: u32,
        args: &[Bytes],
        wall_time: WallTime,
    ) -> Result<(), String> {
        self.reply_to(database, args, wall_time).map(drop)
    }

    fn reply_to(
        &mut self,
        database: u32,
        args: &[Bytes],
        wall_time: WallTime,
    ) -> Result<RespValue, String> {
        let mut steps = Vec::new();
        let reply = match self.plan(database, args)?.lower(&mut steps) {
            Lowered::Joined(reply) => {
                reply.render(&mut steps.into_iter().map(|step| self.step(step, wall_time)))
            }
            // `SORT` with `STORE`.
            Lowered::Script(ScriptPlan::Eval(script)) => {
                match self.write(Command::Script(script), wall_time) {
                    Ok(ShardAnswer::Written(Reply::Resp(reply))) => reply.unpack(),
                    Ok(_) => return Err(CANNOT_RUN.to_owned()),
                    Err(error) => return Err(error.to_string()),
                }
            }
            _ => return Err(CANNOT_RUN.to_owned()),
        };
        match reply {
            RespValue::Error(text) => Err(text.to_string()),
            reply => Ok(reply),
        }
    }

    fn step(&mut self, step: TransactionStep, wall_time: WallTime) -> Result<ShardAnswer, Error> {
        match step {
            TransactionStep::Write(command) => self.write(command, wall_time),
            TransactionStep::Read(query) => {
                let answer = self.machine.read(&query, self.now_ms);
                let answer = answer.map_err(|_| ShardAnswer::mismatch())?;
                ShardAnswer::from(Reply::Read(Box::new(answer))).into_result()
            }
        }
    }

    fn write(&mut self, mut command: Command, wall_time: WallTime) -> Result<ShardAnswer, Error> {
        command.stamp(&self.limits, &CacheSettings::default());
        command.check(&self.limits)?;
        ShardAnswer::from(self.apply(command, wall_time)).into_result()
    }

    fn apply_setting(&mut self, command: Command) {
        let reply = self.apply(command, WallTime::Epoch);
        assert!(!matches!(reply, Reply::Refused(_)), "the shard owns all slots: {reply:?}");
    }

    /// Applies one long entry.
    fn apply(&mut self, command: Command, wall_time: WallTime) -> Reply {
        let offset_ms = if wall_time == WallTime::True { 0 } else { -self.now_ms.cast_signed() };
        let clock = ClockUpdate { wall_offset_ms: Some(offset_ms), ..ClockUpdate::default() };
        let has_script = command.has_script();
        let writes = vec![Write::from(command)];
        let mut batch = Batch { stamp_ms: self.now_ms, clock, writes, ..Batch::default() };
        if has_script {
            let scripts = ScriptBatch { after_index: self.applied_index, batch };
            let writes = scripts.run(&*self, &mut NoInterpreter).writes;
            batch = Batch { writes, ..scripts.batch };
        }
        self.applied_index += 1;
        let (index, mut replies) = (self.applied_index, Vec::new());
        self.machine.as_long(|machine| machine.apply_at(index, &batch, &mut replies));
        drop(self.machine.take_garbage());
        replies.pop().expect("each write gets a reply")
    }
}

fn error_text(reply: RespValue) -> String {
    match reply {
        RespValue::Error(text) => text.to_string(),
        _ => CANNOT_RUN.to_owned(),
    }
}

fn resolve(args: &[Bytes]) -> Result<&'static Row, String> {
    command_table::resolve(args).ok_or(CANNOT_RUN)?.map_err(error_text)
}

/// The place and the unit of a time to live. It counts from the start of the import, as it does from a server's start.
fn relative_time(row: &Row, args: &[Bytes]) -> Option<(usize, u64)> {
    let options_at = match row.name {
        "expire" | "setex" | "hexpire" => return Some((2, 1_000)),
        "pexpire" | "psetex" | "hpexpire" => return Some((2, 1)),
        "set" => 3,
        "getex" | "hgetex" | "hsetex" => 2,
        _ => return None,
    };
    let mut options = (options_at..args.len()).take_while(|at| !is(&args[*at], "fields"));
    let at = options.find(|at| is(&args[*at], "ex") || is(&args[*at], "px"))?;
    Some((at + 1, if is(&args[at], "ex") { 1_000 } else { 1 }))
}

impl ShardSource for LocalShard {
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(&self.machine)
    }

    /// One command runs at a time, so its own limit is the bound.
    fn reserve_memory(&self, _: usize, _: usize) -> bool {
        true
    }
}

/// A command has no time limit here, and reports a fault in its reply.
impl ScriptEnvironment for LocalShard {
    fn now_us(&self) -> u64 {
        0
    }

    fn is_killed(&self, _ran_ms: u64) -> bool {
        false
    }

    fn on_finished(&self, _outcome: ScriptOutcome, _ran_us: u64) {}

    fn report_fault(&self, _detail: &str) {}
}

/// A file has the effects of scripts, and no Lua.
struct NoInterpreter;

impl Interpreter for NoInterpreter {
    fn run(&mut self, _: Invocation<'_>, _: &mut dyn ScriptHost) -> Result<RespValue, Abort> {
        Err(Abort::Halted)
    }
}
